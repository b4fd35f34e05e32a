"""A leader that is being removed waits for a successor that has built its search indexes, but not at any cost."""

from __future__ import annotations

import pytest

from respkv.shard.replica import leader_transfer
from tests.scenarios.search.support import CREATE, SMALL_STEPS, add_red, stall_indexing
from tests.sim.cluster import Sim


@pytest.fixture
def sim(monkeypatch):
    """Node c leads and is being removed, a and b never finish their builds, and d has no replica."""
    monkeypatch.setattr(leader_transfer, "SUCCESSOR_BUILD_WAIT_S", 5.0)
    with Sim(nodes=4, tunables=SMALL_STEPS) as sim:
        sim.transfer(0, "c")
        add_red(sim, 60)
        for name in "ab":
            stall_indexing(sim, name)
        sim.call("c", CREATE)
        sim.run(0.5)
        sim.operate("REPLICAS 2", wait=False)
        sim.run_until(lambda: sim.replica("c").membership.must_leave, "c must leave")
        yield sim


def test_a_pause_of_the_removal_does_not_restart_the_wait(sim):
    sim.run(3)
    sim.disconnect("c", "a")
    sim.run(0.3)
    sim.reconnect("c", "a")
    assert sim.leaders == "c"
    sim.run(2.5)
    assert sim.leaders != "c"


def test_a_cut_link_ends_the_wait(sim):
    sim.disconnect("c", "d")
    sim.run(3)
    assert sim.leaders != "c"
