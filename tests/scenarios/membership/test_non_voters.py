"""Non-voters count for no majority, and never lead."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import APPEND
from tests.sim.members import (
    SHARD,
    WAIT_S,
    add_non_voters,
    begin_change,
    change_map,
    change_to,
    cluster,
    cut_off,
    drop,
    filled_non_voters,
    group,
    wait_for_voters,
    write,
)
from tests.sim.mutations import finds

pytestmark = pytest.mark.slow


@finds("non_voters_commit", "non_voters_extend_lease", "non_voters_keep_leader")
def test_a_leader_that_reaches_only_non_voters_commits_nothing_and_steps_down():
    with cluster(6) as sim:
        change_to(sim, "bcd")
        add_non_voters(sim, "ef")
        cut_off(sim, "bef")
        leader = group(sim, "b")
        confirmed = leader.confirmed
        sim.invoke("b", f"INCR {sim.keys_of_shard(SHARD)[0]}")
        sim.run(0.3)
        assert leader.confirmed <= confirmed, "non-voters have confirmed the leader"
        sim.run_until(lambda: not leader.leader, "b steps down", WAIT_S)


@finds("only_voter_commits_unsynced")
def test_an_only_voter_with_a_non_voter_commits_only_what_it_has_synced():
    with cluster(3) as sim:
        add_non_voters(sim, "c")
        sim.slow_disk("b", 0.2)
        write(sim)


@finds("non_voters_elect")
def test_non_voters_cannot_elect_a_voter():
    with cluster(6) as sim:
        change_to(sim, "bcd")
        with filled_non_voters(sim, "ef"):
            cut_off(sim, "cef")
            assert not sim.world.step_until(lambda: group(sim, "c").leader, 2.5), "c is elected"


@finds("non_voters_campaign")
def test_a_non_voter_does_not_campaign():
    """Its own vote and that of c would be a majority."""
    with cluster(4) as sim:
        change_to(sim, "bc")
        with filled_non_voters(sim, "d"):
            cut_off(sim, "b")
            assert not sim.world.step_until(lambda: group(sim, "d").leader, 2.5), "d is elected"


@finds("non_voters_do_not_vote")
def test_a_replica_votes_although_it_has_missed_its_promotion():
    with cluster(4) as sim:
        change_to(sim, "bc")
        begin_change(sim, "bcd")
        drop(sim, "b", "d")
        wait_for_voters(sim, "bcd")
        cut_off(sim, "b")
        sim.run_until(lambda: group(sim, "c").leader, "c is elected with the vote of d", WAIT_S)


@finds("wait_counts_non_voters")
def test_wait_does_not_count_a_non_voter():
    with cluster(5) as sim:
        change_to(sim, "bcd")
        add_non_voters(sim, "e")
        drop(sim, "b", "d", APPEND)
        write(sim, "b")
        sim.run(0.1)
        # The command itself would return 0, the count of shard 0.
        count = sim["b"].loop.create_task(sim["b"].server.acks.followers([SHARD], 2, lambda: True))
        sim.run_until(count.done)
        assert count.result() == 1


@finds("transfer_to_non_voter")
def test_leadership_is_not_transferred_to_a_preferred_non_voter():
    """It would not campaign, so the transfer would only block writes."""
    eager = Tunables(placement_sample_every_s=0.1, placement_lasting_s=0.1, placement_tenure_min_s=0.1)
    with cluster(3, tunables=eager) as sim, filled_non_voters(sim, "c"):
        change_map(sim, "cb")
        assert not sim.world.step_until(lambda: group(sim, "b").transferring, 1.0), "b begins a transfer"
