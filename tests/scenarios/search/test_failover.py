"""Which replica leads while some are building an index."""

from __future__ import annotations

import pytest

from respkv.raft.messages import TIMEOUT_NOW
from tests.scenarios.search.support import CREATE, RED, SMALL_STEPS, add_red, found, stall_indexing
from tests.sim.cluster import Sim
from tests.sim.mutations import finds


def create_index(sim: Sim, stalled: str) -> list[str]:
    """Creates an index that the nodes `stalled` do not finish building, and returns its keys."""
    keys = add_red(sim, 60)
    for name in stalled:
        stall_indexing(sim, name)
    sim.call("a", CREATE)
    sim.run(0.5)
    return keys


@finds("building_leader_stays")
def test_a_replica_that_is_elected_during_its_build_hands_over():
    with Sim(tunables=SMALL_STEPS) as sim:
        keys = create_index(sim, stalled="b")
        sim.kill("a")
        waiting = [sim.send(name, RED) for name in "bc"]
        sim.elect("b")
        sim.run(1)
        assert sim.leaders == "c"
        assert [found(each.reply()) for each in waiting] == [keys, keys]


@finds("building_successor_chosen")
def test_a_building_leader_stays_while_no_replica_is_ready():
    with Sim(tunables=SMALL_STEPS) as sim:
        create_index(sim, stalled="bc")
        sim.kill("a")
        sim.elect("b")
        sim.run(2)
        assert (sim.leaders, sim.call("c", "SET k v")) == ("b", b"OK")
        assert not sim.events("leadership_follows_index")


@finds("every_build_moves_leader")
def test_a_leader_stays_if_its_followers_build_a_new_index_sooner():
    with Sim(tunables=SMALL_STEPS) as sim:
        sim.run(0.5)
        create_index(sim, stalled="a")
        sim.run(1)
        assert sim.leaders == "a"


@pytest.mark.slow
def test_a_leader_hands_over_if_its_followers_build_a_new_index_much_sooner():
    with Sim(tunables=SMALL_STEPS) as sim:
        sim.run(0.5)
        keys = create_index(sim, stalled="a")
        sim.wait_for_leaders("b")
        assert found(sim.call("a", RED)) == keys


@pytest.mark.slow
def test_writes_continue_after_a_failed_transfer():
    with Sim(tunables=SMALL_STEPS) as sim:
        create_index(sim, stalled="b")
        sim.kill("a")
        lost = sim.hold(TIMEOUT_NOW)
        sim.elect("b")
        sim.run(5)
        assert (sim.leaders, sim.call("c", "SET k v")) == ("b", b"OK")
        assert len(sim.events("leadership_follows_index")) == 1
        lost.discard()
        sim.wait_for_leaders("c")


@pytest.mark.parametrize(("building", "ready"), ["bc", "cb"])
def test_a_stopping_leader_chooses_the_replica_that_is_ready(building: str, ready: str):
    with Sim(tunables=SMALL_STEPS) as sim:
        create_index(sim, stalled=building)
        sim.replica("a").transfers.prepare_shutdown()
        assert sim.replica("a").group.transferring == ready
