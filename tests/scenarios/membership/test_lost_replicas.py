"""Replicas that are removed, or lose their data or their disk, never help a deposed leader."""

from __future__ import annotations

import pytest

from respkv.raft.messages import APPEND, DISMISSAL, INVITATION, PREVOTE, VOTED
from tests.sim.cluster import Sim
from tests.sim.faults.data_loss import wipe
from tests.sim.members import (
    SHARD,
    WAIT_S,
    add_non_voters,
    change_map,
    change_to,
    cluster,
    cut_off,
    drop,
    group,
    has_replica,
    heal,
    lose_data,
    set_target,
    wait_for_target,
    wait_for_voters,
    write,
)
from tests.sim.mutations import finds
from tests.sim.storage import edited

pytestmark = pytest.mark.slow

# -- removed replicas


@finds("dismissal_not_requested")
def test_a_replica_that_was_down_during_its_removal_is_dropped():
    with cluster(6) as sim:
        change_to(sim, "bcd")
        sim.kill("d")
        change_to(sim, "ef")
        sim.start("d")
        sim.run_until(lambda: not has_replica(sim, "d"), "d drops its replica", WAIT_S)


def test_a_node_that_lost_its_journal_deletes_the_directory_of_a_shard_that_was_removed_meanwhile():
    with Sim(nodes=3, shards=1) as sim:
        sim.operate("ADD-SHARD 1")
        with edited(sim, "c") as root:
            for segment in root.glob("journal/*.journal"):
                segment.unlink()
        sim.operate("REMOVE-SHARD 1")
        directory = sim["c"].disk.root / "shard-1"
        assert directory.exists()
        sim.start("c")
        sim.run_until(lambda: not directory.exists(), "c deletes the directory", WAIT_S)


@finds("old_dismissal_obeyed")
def test_a_dismissal_from_before_a_replica_was_added_again_is_ignored():
    """It arrives when the replica's second removal needs its vote."""
    with cluster(3) as sim:
        dismissals = sim.record(DISMISSAL, targets="c")
        for target in ("bc", "b", "bc"):
            change_to(sim, target)
        drop(sim, "b", "c", APPEND)
        change_map(sim, "b")
        sim.run(0.3)
        sim.deliver("b", "c", dismissals[0])
        sim.run(0.3)
        heal(sim)
        wait_for_voters(sim, "b")


def admit(sim, name):
    """Adds a non-voter, and returns the invitation that has admitted it."""
    invitations = sim.record(INVITATION, targets=name)
    add_non_voters(sim, name)
    heal(sim)
    return invitations[-1]


@finds("old_invitation_accepted")
def test_an_invitation_from_before_a_removal_creates_no_replica():
    with cluster(3) as sim:
        invitation = admit(sim, "c")
        change_to(sim, "b")
        sim.run(0.1)
        sim.deliver("b", "c", invitation)
        sim.run(0.1)
        assert not has_replica(sim, "c"), "c has a replica again"


def depose_a_paused_leader(sim):
    """Lets d, e and f elect e while b is paused and c is cut off with it. Returns the invitation that admitted d."""
    change_to(sim, "bc")
    invitation = admit(sim, "d")
    change_to(sim, "bcdef")
    sim["b"].pause()
    cut_off(sim, "bc")
    sim.elect("e", SHARD)
    return invitation


def resume_the_deposed_leader(sim, invitation=None):
    """Gives b the chance to form a majority of its configuration with c and d."""
    heal(sim)
    cut_off(sim, "bcd")
    drop(sim, "b", "d", INVITATION)
    drop(sim, "d", "bc", DISMISSAL)
    sim.disconnect("b", "ef")
    sim["b"].resume()
    for _ in range(10 if invitation else 0):  # a restarted d has to be vetted by b first
        sim.run(0.02)
        sim.deliver("b", "d", invitation)
    sim.run(3.0)


def remove_d(sim):
    set_target(sim, "ef")
    sim.run_until(lambda: not has_replica(sim, "d"), "d drops its replica", WAIT_S)
    sim.run(0.1)


@finds("no_tombstone")
def test_an_old_invitation_does_not_return_a_removed_replica_to_a_deposed_leader():
    with cluster(6) as sim:
        invitation = depose_a_paused_leader(sim)
        remove_d(sim)
        resume_the_deposed_leader(sim, invitation)


# -- lost disks and lost data


def wipe_d(sim):
    wipe(sim["d"])
    sim.start("d")
    sim.run_until(lambda: sim["d"].core.maps.current.has_changed, "d has the map", WAIT_S)


@finds("incarnation_not_checked", "stranger_asks_old_members")
def test_an_old_invitation_does_not_admit_a_wiped_voter():
    with cluster(6) as sim:
        invitation = depose_a_paused_leader(sim)
        cut_off(sim, "d")
        wipe_d(sim)
        resume_the_deposed_leader(sim, invitation)


@finds("admitted_in_old_term", "admitted_as_voter")
def test_a_wiped_replica_that_is_admitted_again_neither_follows_nor_elects_a_deposed_leader():
    with cluster(6) as sim:
        depose_a_paused_leader(sim)
        remove_d(sim)
        wipe_d(sim)
        drop(sim, "ef", "d", APPEND)
        set_target(sim, "efd")
        sim.run_until("replica_repairing", on="d")
        resume_the_deposed_leader(sim)


@finds("wiped_voter_kept")
def test_a_wiped_voter_is_removed_and_added_again():
    with cluster(4) as sim:
        change_to(sim, "bcd")
        sim.start_clients()
        wipe_d(sim)
        wait_for_target(sim)


@finds("campaign_not_ended")
def test_a_candidate_that_loses_its_data_is_not_elected_by_a_vote_in_flight():
    with cluster(4) as sim:
        change_to(sim, "bcd")
        cut_off(sim, "b")
        drop(sim, "d", "c", PREVOTE)
        votes = drop(sim, "d", "c", VOTED)
        sim.run_until(lambda: votes.messages)
        lose_data(sim, "c")
        votes.release()
        sim.run(0.1)
        assert not group(sim, "c").leader


@finds("unsynced_entries_reported")
def test_a_follower_that_loses_unsynced_entries_is_not_taken_for_an_old_copy():
    with cluster(4, appendfsync="no") as sim:
        change_to(sim, "bcd")
        write(sim)
        sim.run(2.0)
        sim.restart("d", power=True)
        sim.run(1.0)


def test_a_replica_that_waits_to_be_dropped_is_not_made_a_voter_again():
    with Sim(nodes=2, replicas=1) as sim:
        sim.call("a", "SET key value")
        sim["a"].server.may_drop = lambda _shard: False  # as while its clients await outcomes
        sim.operate("MOVE 0 a b")
        sim.run_until(lambda: sim.replica("a").is_removed)
        sim.operate("MOVE 0 b a", wait=False)
        sim.run(2)
        del sim["a"].server.may_drop
        sim.wait_for_change()
        sim.run(0.5)
        assert sim.call("b", "GET key") == b"value"
