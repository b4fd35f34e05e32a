"""The cluster map changes by durable compare-and-set, and the coordinator ends no change before it is safe."""

from __future__ import annotations

from functools import partial

import pytest

from respkv.cluster.map import NEWEST_VERSION
from respkv.raft.messages import APPEND
from respkv.raft.rejoin import is_voting
from tests.sim.cluster import Sim
from tests.sim.faults.data_loss import wipe
from tests.sim.members import SHARD, WAIT_S, change_to, cluster, cut_off, drop, group, has_replica, write
from tests.sim.mutations import finds
from tests.sim.node import address_of

pytestmark = pytest.mark.slow

# -- the map


def new_address(name):
    return f"ADDRESS {name} new-{name} 1 2 3"


def hosts(sim, names):
    return [sim.world.cluster_map.topology.node(name).host for name in names]


@finds("upgrade_without_marks")
def test_the_version_is_raised_only_after_every_directory_is_marked():
    with Sim(start=False) as sim:
        sim.start("abc")
        sim.run_until("map_proposed")
        assert [sim[name].core.maps.marked_version for name in "abc"] == [NEWEST_VERSION] * 3


@finds("map_written_without_compare")
def test_two_requests_that_are_planned_from_the_same_revision_both_take_effect():
    with cluster(4) as sim:
        for client in [sim.send(name, f"CLUSTER CHANGE {new_address(name)}") for name in "cd"]:
            client.reply()
        assert hosts(sim, "cd") == ["new-c", "new-d"]


@finds("map_published_before_sync")
def test_a_map_that_only_the_coordinator_has_adopted_survives_a_power_failure():
    with Sim(replicas=1, appendfsync="no") as sim:
        sim.operate("REPLICAS 3")
        sim.run(2)
        sim.send("a", f"CLUSTER CHANGE {new_address('b')}")
        sim.run_until(lambda: hosts(sim, "b") == ["new-b"], "a adopts the map")
        sim.kill("abc", power=True)
        sim.start("bc")
        sim.run(3)
        sim.operate(new_address("c"))
        assert hosts(sim, "bc") == ["new-b", "new-c"]


@finds("map_not_stored")
def test_all_nodes_restart_with_the_changed_map():
    with cluster(4) as sim:
        change_to(sim, "cd")
        sim.restart("abcd")
        sim.run_until(lambda: sim["a"].accepts_clients)
        write(sim)


# -- the coordinator


@finds("step_not_awaited", "removed_node_keeps_running", "removed_id_reused")
def test_a_removed_node_exits_for_good_once_its_only_replica_is_copied():
    with cluster(3) as sim:
        write(sim)
        entries = drop(sim, "b", "", APPEND)
        sim.operate("REMOVE b", wait=False)
        sim.run(2)
        assert sim.running == "abc"
        entries.discard()
        sim.run_until(lambda: sim.running == "ac", "b exits", WAIT_S)
        outcomes = []
        sim.act("a", partial(sim["a"].server.changes.join, address_of("b"), "", outcomes.append))
        assert "ids are never reused" in str(sim.run_until(lambda: outcomes))


@finds("two_changes_at_once")
def test_a_second_change_is_refused_while_the_first_runs():
    with cluster(4) as sim:
        entries = drop(sim, "b", "", APPEND)
        sim.operate("REMOVE b", wait=False)
        assert "another change is running" in str(sim.call("a", "CLUSTER CHANGE MOVE 0 a d"))
        entries.discard()
        sim.run_until(lambda: "b" in sim.world.cluster_map.removed, "the first change completes")


@finds("cancelled_step_not_rolled_back")
def test_a_cancelled_step_does_not_wait_for_a_new_replica_that_is_down():
    with cluster(3) as sim:
        cut_off(sim, "c")
        sim.operate("MOVE 1 b c", wait=False)
        sim.run_until(lambda: sim.world.cluster_map.placement[SHARD] == ("c",), "the step has begun")
        sim.kill("c")
        sim.operate("CANCEL", wait=False)
        sim.run_until(lambda: sim.world.cluster_map.change is None, "the change has ended", WAIT_S)


@finds("completes_during_refill", "ready_during_refill")
def test_neither_a_change_nor_readiness_reports_success_while_a_wiped_voter_is_refilled():
    """A rolling restart would then stop the next voter, and the shard would lose its majority."""
    with cluster(5) as sim:
        change_to(sim, "bcd")
        entries = drop(sim, "", "d", APPEND)
        wipe(sim["d"])
        sim.start("d")
        sim.run_until(lambda: has_replica(sim, "d"), "d is invited")
        sim.operate("MOVE 0 a e", wait=False)
        sim.run(3)
        assert sim.world.cluster_map.change is not None
        assert "is being refilled" in str(sim["d"].server.readiness.problem())
        entries.discard()
        sim.wait_for_change()
        assert is_voting(group(sim, "d"))
        sim.run_until(lambda: sim["d"].server.readiness.problem() is None, "d is ready")


@finds("zones_ignored")
def test_a_shard_that_has_grown_survives_the_failure_of_a_zone():
    zones = {"a": "east", "b": "west", "c": "west", "d": "north"}
    with Sim(nodes=4, shards=2, replicas=1, start=False) as sim:
        for name, zone in zones.items():
            sim[name].options["zone"] = zone
        sim.start("abcd")
        sim.run_until(lambda: sim.world.cluster_map.zones == zones, "the map has the zones")
        sim.operate("REPLICAS 3")
        sim.kill("bc")
        write(sim, "d")
