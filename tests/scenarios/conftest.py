"""The default fixtures. A package or a file that needs another cluster overrides `sim`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Sim
from tests.sim.sockets import SimWire


@pytest.fixture
def sim() -> Iterator[Sim]:
    """One shard, which node `a` leads and nodes `b` and `c` follow."""
    with Sim() as sim:
        yield sim


@pytest.fixture
def wire(sim: Sim) -> SimWire:
    return sim.connect("a")
