from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from tests.scenarios.cluster.rounds import Node
from tests.sim.cluster import Sim


@pytest.fixture
def tunables() -> Tunables:
    """Those of `node`. A test can override them with a parameter of this name."""
    return DEFAULT_TUNABLES


@pytest.fixture
def node(tunables: Tunables) -> Iterator[Node]:
    """One node with three shards. The test must leave no round behind."""
    with Sim(nodes=1, shards=3, tunables=tunables) as sim:
        yield (node := Node(sim))
        node.wait_settled()
