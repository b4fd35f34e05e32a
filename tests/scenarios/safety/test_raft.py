"""Replication, elections and leases."""

from __future__ import annotations

from respkv.raft.messages import ACK, APPEND, PREVOTE, VOTED
from respkv.raft.timing import NEVER
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.network import raft
from tests.sim.storage import trim_logs

ELECTION_S = 0.5


def terms(sim):
    return [sim.replica(name).group.term for name in sim.running]


# -- replication


@finds("ack_before_sync", "own_vote_before_sync")
def test_an_entry_commits_only_when_a_majority_has_synced_it():
    with Sim() as sim:
        sim.kill("c")
        for slow in "ab":
            sim.slow_disk(slow, 0.2)
            began = sim.world.now
            assert sim.call("a", "SET key value") == b"OK"
            assert sim.world.now - began >= 0.2
            sim.repair_disk(slow)


@finds("acks_of_any_term")
def test_an_acknowledgement_from_an_earlier_term_does_not_count():
    with Sim(nodes=5, replicas=5) as sim:
        acks = sim.hold(ACK, sources="b", targets="a")
        lost = sim.hold(sources="ab", targets="cde", where=raft), sim.hold(sources="cde", targets="ab", where=raft)
        sim.connect("a").send("SET key overwritten")
        sim.run(0.05)
        assert sim.replica("b").group.log.durable > sim.replica("c").group.log.last_index
        sim.hold(targets="b", where=raft), sim.hold(sources="b", targets="cde", where=raft)
        sim.elect("c")
        for hold in lost:
            hold.discard()
        sim.transfer(0, "a")
        acks.release()
        sim.run(0.05)
        assert sim.replica("a").group.matched("b") < sim.replica("b").group.log.last_index


@finds("truncates_a_matching_tail")
def test_a_repeated_append_keeps_the_later_entries():
    with Sim() as sim:
        appends = sim.hold(APPEND, sources="a", targets="b")
        sim.call("a", "INCR key")
        old = appends.messages
        appends.release()
        sim.call("a", "INCR key")
        sim.wait_caught_up()
        last_index = sim.replica("b").group.log.last_index
        for _, _, message in old:
            sim.deliver("a", "b", message)
        assert sim.replica("b").group.log.last_index == last_index


def depose_with_an_uncommitted_entry(sim):
    """Leaves `a` with an entry that the new leader `b` overwrites. Returns the hold of the messages to `a`."""
    lost, late = sim.hold(sources="a", where=raft), sim.hold(targets="a", where=raft)
    sim.connect("a").send("SET key overwritten")
    sim.elect("b")
    sim.call("b", "SET other value")
    sim.run(0.2)
    lost.discard()
    return late


@finds("commit_by_unverified_append")
def test_an_append_that_does_not_match_commits_nothing():
    with Sim() as sim:
        late, group = depose_with_an_uncommitted_entry(sim), sim.replica("a").group
        applied = group.applied
        sim.deliver(*late.messages[-1])
        assert (group.leader_id, group.applied) == ("b", applied)


@finds("acks_of_unverified_entries")
def test_a_heartbeat_does_not_acknowledge_the_entries_after_it():
    with Sim() as sim:
        late = depose_with_an_uncommitted_entry(sim)
        first = next(message for _, _, message in late.messages if message[0] == APPEND)
        sim.deliver("b", "a", [*first[:-1], []])
        sim.run(0.05)
        assert sim.replica("b").group.matched("a") == sim.replica("a").group.log.last_index - 1


@finds("stale_rejections")
def test_rejections_from_before_a_retransmission_do_not_repeat_it():
    with Sim() as sim:
        lost = sim.hold(APPEND, sources="a", targets="b")
        sim.call("a", "SET key value")
        lost.discard()
        rejections = sim.hold(ACK, sources="b", targets="a")
        sim.run_until(lambda: len(rejections.messages) == 2)
        resent = sim.hold(APPEND, sources="a", targets="b", where=lambda message: message[-1])
        for rejection in rejections.messages[:2]:
            sim.deliver(*rejection)
            sim.run(0.005)
        assert len(resent.messages) == 1


@finds("log_not_reset")
def test_a_replica_continues_its_log_after_a_snapshot():
    with Sim(journal_keep_bytes=0, journal_segment_bytes=4096) as sim:
        sim.kill("c")
        trim_logs(sim, "a")
        sim.start("c")
        sim.run_until("snapshot_installed", on="c")
        sim.call("a", "SET key value")
        sim.assert_replicas_equal()
        assert len(sim.events("snapshot_installed")) == 1


@finds("chunks_of_unmatched_append")
def test_a_follower_that_missed_a_chunk_does_not_take_the_next_for_corrupt():
    with Sim() as sim:
        client, value = sim.connect("a"), bytes(3 << 20)
        lost = sim.hold(APPEND, sources="a", targets="b")
        client.send([b"SET", b"key", value])
        sim.run_until(lambda: any(message[-1] for _, _, message in lost.messages))
        lost.discard()
        assert client.reply() == b"OK"
        sim.assert_replicas_equal()


# -- elections


@finds("state_not_synced")
def test_a_vote_survives_a_power_failure():
    with Sim() as sim:
        sim.slow_disk("c", 0.2)
        votes = sim.hold(VOTED, sources="c", targets="b")
        sim.hold(PREVOTE, sources="c")
        sim.kill("a")
        sim.run_until(lambda: votes.messages)
        term = sim.replica("c").group.term
        sim.restart("c", power=True)
        assert sim.replica("c").group.term == term


@finds("no_prevote", "no_stickiness")
def test_a_follower_that_does_not_hear_the_leader_does_not_depose_it():
    with Sim() as sim:
        before, lost = terms(sim), sim.hold(sources="a", targets="c", where=raft)
        sim.run(6 * ELECTION_S)
        lost.discard()
        sim.run(ELECTION_S)
        assert terms(sim) == before


@finds("votes_count_twice")
def test_a_duplicated_vote_counts_once():
    with Sim(nodes=5, replicas=5) as sim:
        sim.hold(PREVOTE, sources="cde")
        votes = sim.hold(VOTED, targets="b")
        sim.kill("a")
        sim.run_until(lambda: len(votes.messages) == 3)
        for _ in range(3):
            sim.deliver(*votes.messages[0])
        assert not sim.replica("b").group.leader
        sim.deliver(*votes.messages[1])
        assert sim.replica("b").group.leader


# -- leases. The simulation checks that none is valid while another node leads.


@finds("lease_too_long", "lease_without_margin", "lease_from_receive_time")
def test_a_lease_ends_before_the_earliest_election_despite_drift_and_late_acknowledgements():
    with Sim(read_mode="lease") as sim:
        for name, rate in zip("abc", (0.96, 1.04, 1.04), strict=True):
            sim[name].set_clock_rate(rate)
        sim.run(ELECTION_S)
        acks = sim.hold(ACK, sources="bc", targets="a")
        sim.run_until(lambda: len(acks.messages) == 2)
        votes_at = sim.world.now + ELECTION_S / 1.04
        sim.hold(sources="a", targets="bc", where=raft)
        sim.run(0.2)
        acks.release()
        sim.run(0.01)
        sim["a"].pause(5)
        sim.run(votes_at - sim.world.now)
        sim.replica("b").group.core.election_deadline = NEVER
        sim.act("b", sim.replica("b").tick)
        sim.run_until("leader_elected", seconds=0.03, on="b")


@finds("lease_kept_in_transfer")
def test_a_leader_gives_up_its_lease_when_it_transfers_leadership():
    with Sim(read_mode="lease") as sim:
        sim.hold(targets="a", where=lambda message: raft(message) and message[0] != ACK)
        sim.begin_transfer("a", "b")
        sim.run_until("leader_elected", seconds=0.1, on="b")
        assert sim.replica("a").group.leader
