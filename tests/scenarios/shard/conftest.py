from __future__ import annotations

import pytest

from tests.sim.cluster import Sim


@pytest.fixture
def sim():
    """One shard, which node a leads and nodes b and c follow."""
    with Sim() as sim:
        yield sim
