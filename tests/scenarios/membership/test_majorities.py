"""The majorities of successive configurations overlap."""

from __future__ import annotations

import pytest

from respkv.raft.messages import ACK, APPEND, PREVOTE
from tests.sim.members import (
    SHARD,
    WAIT_S,
    begin_change,
    change_map,
    change_to,
    cluster,
    cut_off,
    drop,
    filled_non_voters,
    group,
    heal,
    without_steps,
)
from tests.sim.mutations import finds

pytestmark = pytest.mark.slow


@finds("several_voters_per_entry", "previous_entry_uncommitted", "configuration_not_reverted")
def test_a_leader_that_is_cut_off_cannot_shrink_to_itself():
    """The other voters elect a leader, which overwrites the uncommitted removal."""
    with cluster(4) as sim:
        change_to(sim, "bcd")
        begin_change(sim, "b")
        cut_off(sim, "b")
        sim.elect("c", SHARD)


@finds("changes_before_first_entry")
def test_a_leader_changes_voters_only_after_it_has_committed_in_its_term():
    """Only b has its removal of e. If e removed b with the help of c alone, b could still win with d."""
    with cluster(5) as sim:
        change_to(sim, "bcde")
        leader = group(sim, "b")
        change_map(sim, "cd")
        sim.run_until(lambda: leader.configuration.epoch == sim.world.cluster_map.topology.epoch)
        with without_steps(sim):
            sim.wait_caught_up()  # an uncommitted entry for the new epoch would also stop e
        sim.run_until(lambda: "e" not in leader.configuration.voters)
        cut_off(sim, "b")
        drop(sim, "cd", "", PREVOTE)
        drop(sim, "e", "d", APPEND)
        sim.run_until(lambda: group(sim, "e").leader)
        sim.run(0.4)
        heal(sim)
        cut_off(sim, "bd")
        sim.elect("b", SHARD)


def lose_power_after_growing(sim):
    """The only voter has appended its promotion of two others. It loses power, and returns without reaching them."""
    drop(sim, "", "b", ACK)  # b would store a committed configuration outside its log
    sim.run(0.1)
    sim.kill("b", power=True)
    sim.repair_disk("b")
    cut_off(sim, "b")
    sim.start("b")
    sim.run(2.0)


@finds("promotion_sent_before_sync")
def test_an_only_voter_syncs_a_promotion_before_it_sends_it():
    with cluster(4) as sim:
        begin_change(sim, "bcd")
        sim.slow_disk("b", 1.0)
        lose_power_after_growing(sim)


@finds("change_not_synced")
def test_a_promotion_is_synced_whatever_appendfsync_says():
    with cluster(4, appendfsync="no") as sim:
        with filled_non_voters(sim, "cd"):
            sim.act("b", sim["b"].core.journal_sync.request)  # so that b can lose only the promotion
            sim.run(0.1)
        sim.run_until(lambda: group(sim, "b").is_replicated)
        lose_power_after_growing(sim)


@finds("unlimited_lease_kept", "effective_when_committed")
def test_two_new_voters_replace_a_leader_that_never_hears_from_them():
    with cluster(4) as sim:
        begin_change(sim, "bcd")
        drop(sim, "", "b", ACK)
        sim.run(0.2)
        sim["b"].pause()
        sim.run_until(lambda: group(sim, "c").leader or group(sim, "d").leader, "c or d leads", WAIT_S)
