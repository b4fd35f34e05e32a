"""The default fixtures. A package or a file that needs another cluster overrides `sim`."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from tests.sim.cluster import Sim
from tests.sim.sockets import SimWire


@pytest.fixture(autouse=True)
def _collect_between_scenarios(_restore_garbage_collector: None) -> None:
    """Frees each cluster while its objects are young. Otherwise only full collections would, which scan all modules."""
    gc.collect(1)
    gc.set_threshold(500_000)


@pytest.fixture
def sim() -> Iterator[Sim]:
    """One shard, which node `a` leads and nodes `b` and `c` follow."""
    with Sim() as sim:
        yield sim


@pytest.fixture
def wire(sim: Sim) -> SimWire:
    return sim.connect("a")
