"""A Raft group on a virtual clock, network and disk.

`test_pysyncobj_workarounds.py` has the cases that PySyncObj alone gets wrong.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from respkv.raft.apply import APPLY_BYTES
from respkv.raft.follower import LogDivergence
from respkv.raft.messages import ACK, APPEND, PREVOTE, PREVOTED, VOTE, VOTED, Ack, Append, Vote, Voted
from respkv.raft.timing import Timing
from tests.unit.raft.world import World, append, applied, last_ack

MIN = Timing().election_min


# --- normal operation ---


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_proposals_are_applied_in_order_on_every_replica(make: Callable[..., World], size: int) -> None:
    world = make(size)
    commands = [b"%d" % n for n in range(50)]
    for command in commands:
        world.write(command)
        world.run(0.001)
    world.settle()
    assert all(applied(node) == commands for node in world.nodes.values())


def test_the_preferred_replica_leads_first_and_its_first_entry_makes_it_readable(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    assert leader.name == "a"
    assert world.now < 1000 + 1.5 * MIN
    assert leader.group.term == 1


def test_an_entry_of_three_megabytes_replicates_between_small_ones(make: Callable[..., World]) -> None:
    world = make()
    commands = [b"small", b"y" * 3_000_000, b"small again"]
    world.write(*commands)
    world.settle()
    assert all(applied(node) == commands for node in world.nodes.values())


# --- durability ---


def test_the_leader_counts_itself_only_when_its_own_disk_has_the_entry(make: Callable[..., World]) -> None:
    world = make(2)
    leader = world.leader()
    world.settle(0.5)
    leader.syncs = False
    index = world.write(b"x")
    world.settle(0.2)
    follower = world.followers()[0]
    assert follower.group.log.durable == index
    assert leader.group.commit < index
    leader.syncs = True
    world.write(b"y")
    world.settle(0.2)
    assert leader.group.commit == index + 1


def test_a_majority_of_followers_commits_without_the_leaders_disk(world, leader) -> None:
    world.settle(0.5)
    leader.syncs = False
    index = world.write(b"x")
    world.run_until(lambda: leader.group.commit == index)
    assert leader.group.log.durable < index


def test_one_durable_copy_of_three_commits_nothing(world, leader) -> None:
    world.settle(0.5)
    for node in world.nodes.values():
        if node is not leader:
            node.syncs = False
    index = world.write(b"x")
    world.settle(0.4)
    assert leader.group.log.durable == index
    assert all(node.group.log.last_index == index for node in world.nodes.values())
    assert leader.group.commit < index


def test_a_single_replica_applies_only_durable_entries(make: Callable[..., World]) -> None:
    world = make(1)
    node = world.leader()
    node.syncs = False
    index = world.write(b"x")
    world.settle()
    assert node.group.commit == node.group.applied == index - 1
    node.syncs = True
    world.write(b"y")
    world.settle()
    assert applied(node) == [b"x", b"y"]


def test_a_restarted_single_replica_commits_only_durable_entries(
    make: Callable[..., World],
) -> None:
    world = make(1)
    node = world.leader()
    world.write(b"x")
    world.settle()
    node.crash()
    node.start()
    node.syncs = False
    world.settle(0.2)
    assert node.group.leader
    assert node.group.commit <= node.group.log.durable < node.group.log.last_index


def test_an_acknowledgement_is_sent_after_the_sync_and_covers_only_durable_entries(make: Callable[..., World]) -> None:
    world = make(3, seed=3)
    world.sync_s = (0.02, 0.2)
    world.leader()

    def checked(source: str, target: str, message: Any) -> bool:
        if message[0] == ACK and message[4]:
            shard_log = world.nodes[source].group.log
            assert message[3] - 1 <= shard_log.durable, "an entry was acknowledged that is not durable"
            assert shard_log.state_durable, "a term was acknowledged that is not durable"
        return True

    world.intercept = checked
    for n in range(200):
        world.write(b"%d" % n)
        world.run(0.004)
    world.settle()
    assert all(len(applied(node)) == 200 for node in world.nodes.values())


def test_acknowledgements_continue_while_entries_arrive_faster_than_the_disk_syncs(
    world,
    leader,
) -> None:
    world.settle(0.2)
    world.sync_s = (0.03, 0.03)
    before = leader.group.commit
    for n in range(50):
        world.write(b"%d" % n, on=leader)
        world.run(0.003)
    assert leader.group.commit > before + 10


def test_no_vote_is_sent_before_term_and_vote_are_durable(make: Callable[..., World]) -> None:
    world = make(5, seed=2)
    world.sync_s = (0.01, 0.1)
    checked = []

    def check(source: str, target: str, message: Any) -> bool:
        if message[0] in {VOTE, VOTED}:
            shard_log = world.nodes[source].group.log
            assert shard_log.state_durable
            assert message[2] <= shard_log.term
            checked.append(message[0])
        return True

    world.intercept = check
    for _ in range(4):
        world.leader()
        world.isolate(world.leader().name)
        world.settle(2)
        world.heal()
    assert checked.count(VOTED) >= 8


def test_a_vote_held_back_for_the_disk_is_dropped_when_the_term_has_passed(world) -> None:
    world.leader()
    world.settle(0.5)
    voter = world.nodes["c"]
    world.intercept = lambda source, target, message: False
    world.run(MIN)
    voter.syncs = False
    last, term = voter.group.log[-1], voter.group.term
    world.record = True
    voter.group.receive("a", Vote(VOTE, 0, term + 5, last[1], last[2], False))
    voter.group.receive("b", Vote(VOTE, 0, term + 6, last[1], last[2], False))
    voter.syncs = True
    world.run(0.05)
    votes = [(target, message[2]) for source, target, message in world.sent if message[0] == VOTED]
    assert votes == [("b", term + 6)]


# --- acks, commits ---


def test_an_acknowledgement_beyond_the_log_is_dropped(world, leader) -> None:
    leader.group.receive("b", Ack(ACK, 0, leader.group.term, 1000, True, False, world.now))
    world.write(b"x")
    world.settle()
    assert all(applied(node) == [b"x"] for node in world.nodes.values())


def test_a_rejection_of_an_old_term_does_not_confirm_leadership(world, leader) -> None:
    world.intercept = lambda source, target, message: False
    world.settle(0.2)
    before = leader.group.confirmed
    leader.group.receive("b", Ack(ACK, 0, leader.group.term, 0, False, False, world.now))
    assert leader.group.confirmed == before


def test_entries_of_an_earlier_term_are_not_committed_by_counting_their_copies(world) -> None:
    """Raft, figure 8: only an entry of the leader's own term commits directly, and it commits its predecessors."""
    world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != ACK
    index = world.write(b"of the first term")
    world.run(0.05)
    world.nodes["a"].crash()
    world.run_until(lambda: bool(world.leaders_now()))
    new = world.leaders_now()[0]
    other = "b" if new.name == "c" else "c"
    assert new.group.term > 1
    assert new.group.log.term_at(index) == 1
    new.group.receive(other, Ack(ACK, 0, new.group.term, index + 1, True, False, world.now))
    world.run(0.05)
    assert new.group.commit < index
    new.group.tick()
    assert new.group.commit < index
    new.group.receive(other, Ack(ACK, 0, new.group.term, index + 2, True, False, world.now))
    world.run(0.05)
    assert new.group.commit == index + 1


def test_a_follower_acknowledges_only_entries_verified_against_the_new_leader(world, leader) -> None:
    world.write(*[b"%d" % n for n in range(9)])
    world.settle(0.3)
    follower, other = world.followers()
    log = follower.group.log
    world.record = True
    world.intercept = lambda source, target, message: False
    early = log[4]
    follower.group.receive(other.name, Append(APPEND, 0, leader.group.term + 1, 0, *early[1:], world.now, []))
    world.run(0.05)
    assert last_ack(world, follower.name)[3] == early[1] + 1


def test_a_vote_of_an_earlier_term_does_not_count(world) -> None:
    world.intercept = lambda source, target, message: message[0] in {PREVOTE, PREVOTED, VOTE}
    candidate = world.nodes["a"]
    world.run_until(lambda: candidate.group.term == 2)
    candidate.group.receive("b", Voted(VOTED, 0, 1))
    assert not candidate.group.leader


def test_a_late_or_duplicate_acknowledgement_does_not_rewind_replication(world, leader) -> None:
    world.settle(0.2)
    index = world.write(*[b"%d" % n for n in range(20)])
    world.settle(0.2)
    world.record = True
    for old in (2, index - 5, index + 1):
        leader.group.receive("b", Ack(ACK, 0, leader.group.term, old, True, False, world.now))
    leader.wake()
    world.run(0.05)
    assert list(world.appends()) == []
    assert leader.group.lag() == {"b": 0, "c": 0}


def test_overlapping_appends_add_only_what_is_missing(world, leader) -> None:
    world.write(b"1", b"2", b"3")
    world.settle(0.2)
    follower = world.followers()[0]
    known = list(follower.group.log)
    more = [*known[-2:], (b"\0new", known[-1][1] + 1, leader.group.term)]
    follower.group.receive(leader.name, append(world, leader, known[-3][1:], [list(entry) for entry in more]))
    assert list(follower.group.log) == [*known[:-2], *[tuple(entry) for entry in more]]


def test_an_append_that_starts_before_the_base_is_accepted_from_the_base_on(world, leader) -> None:
    world.write(*[b"%d" % n for n in range(20)])
    world.settle(0.3)
    follower = world.followers()[0]
    before = list(follower.group.log)
    follower.group.log.trim(15)
    term = leader.group.term
    new = (b"\0new", before[-1][1] + 1, term)
    entries = [list(entry) for entry in [*before[5:], new]]
    follower.group.receive(leader.name, append(world, leader, before[4][1:], entries))
    assert follower.group.log[-1] == new
    assert follower.group.log.base_index == 15
    follower.group.receive(leader.name, append(world, leader, before[4][1:], [list(e) for e in before[5:8]]))
    assert follower.group.log[-1] == new


def test_a_leader_announces_its_commit_index_regardless_of_earlier_terms(make: Callable[..., World]) -> None:
    """It may have lost its log since it last led, so the index may be lower now."""
    leader = make(3).leader()
    replicator = leader.group.replicator
    replicator._announced = replicator.promised = 1 << 40
    leader.group.core.step_down(leader.group.term + 1)
    assert (replicator._announced, replicator.promised) == (0, 0)


def test_followers_learn_of_the_last_commit_long_before_the_next_heartbeat(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.record = True
    world.write(b"last")
    world.run_until(lambda: applied(leader)[-1:] == [b"last"])
    world.run(0.02)
    assert all(applied(node)[-1] == b"last" for node in world.nodes.values())
    appends = [target for source, target, message in world.sent if message[0] == APPEND]
    assert len(appends) <= 6  # per follower at most: the entry, the commit index and one due heartbeat


def test_back_to_back_commits_are_announced_by_the_next_entry_and_the_last_one_soon(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.record = True
    for number in range(20):
        world.write(b"%d" % number)
        world.run_until(lambda number=number: applied(leader)[-1:] == [b"%d" % number])  # type: ignore[misc]
    appends = [target for source, target, message in world.sent if message[0] == APPEND]
    assert len(appends) <= 2 * 20 + 2 + 2 * 4  # the entries, the first commit index, and ticks and heartbeats
    world.run(0.03)
    assert all(applied(node)[-1] == b"19" for node in world.nodes.values())


def test_followers_learn_of_a_commit_only_when_the_leader_has_applied_it(make: Callable[..., World]) -> None:
    entry_bytes = APPLY_BYTES // 6
    world = make(3, seed=5, log_chunk_bytes=APPLY_BYTES, replication_window_bytes=2 * APPLY_BYTES)
    world.latency = (0.001, 0.001)  # all entries arrive together, and so are committed together
    leader = world.leader()
    world.settle(0.3)
    said = []

    def check(source: str, target: str, message: Any) -> bool:
        if message[0] == APPEND:
            said.append(message[3])
            assert message[3] <= world.nodes[source].group.applied
        return True

    world.intercept = check
    before = leader.group.applied
    world.write(*[b"z" * entry_bytes] * 8)  # more than one pump applies
    world.run_until(lambda: before < leader.group.applied < leader.group.commit)
    leader.group.confirm()
    world.settle()  # World.check_lease runs after every event
    assert all(len(applied(node)) == 8 for node in world.nodes.values())
    assert leader.group.leader
    assert max(said) == leader.group.applied


# --- divergence and repair ---


def test_a_divergent_tail_is_replaced_by_the_leaders_log(make: Callable[..., World]) -> None:
    world = make(5, seed=4)
    world.write(b"shared")
    world.settle(0.3)
    for round_number in range(4):
        old = world.leader()
        world.isolate(old.name)
        world.write(*[b"lost %d %d" % (round_number, n) for n in range(7)], on=old)
        world.run(3 * MIN)
        world.write(*[b"kept %d %d" % (round_number, n) for n in range(3)])
        world.run(0.3)
        world.heal()
        world.run(1.0)
    world.settle()
    logs = [applied(node) for node in world.nodes.values()]
    assert all(log == logs[0] for log in logs)
    assert [command for command in logs[0] if command.startswith(b"kept")] == [
        b"kept %d %d" % (r, n) for r in range(4) for n in range(3)
    ]


def test_a_leader_that_contradicts_an_applied_entry_raises_log_divergence(world, leader) -> None:
    index = world.write(b"x", b"y")
    world.settle(0.3)
    follower = world.followers()[0]
    other = [b"\0other", index, leader.group.term + 1]
    log = follower.group.log
    message = append(world, leader, (index - 1, log.term_at(index - 1)), [other])
    with pytest.raises(LogDivergence, match=str(index)):
        follower.group.receive(leader.name, message._replace(term=message.term + 1))
    message = append(world, leader, (index, leader.group.term + 1), [])
    with pytest.raises(LogDivergence, match=str(index)):
        follower.group.receive(leader.name, message._replace(term=message.term + 1))


def test_an_acknowledgement_that_completes_no_majority_does_not_wake_the_leader(
    world, leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.settle(0.3)
    late: list[Any] = []
    slow = world.followers()[1]

    def keep_acks(source: str, target: str, message: Any) -> bool:
        if message[0] == ACK and source == slow.name:
            late.append(message)
            return False
        return True

    world.intercept = keep_acks
    index = world.write(b"x", on=leader)
    world.run_until(lambda: leader.group.applied >= index, 1.0)
    woken: list[None] = []
    monkeypatch.setattr(leader.group, "_wake", lambda: woken.append(None))
    [ack] = [message for message in late if message[3] == index + 1][:1]
    leader.group.receive(slow.name, Ack(*ack)._replace(next_index=index, success=False, reset=True))
    assert woken, "it lacks an entry"
    woken.clear()
    leader.group.receive(slow.name, Ack(*ack))
    assert not woken, "the entry is applied"
    assert leader.group.matched(slow.name) == index, "but it counts"


def test_messages_from_outside_the_group_are_dropped(leader) -> None:
    leader.group.receive("z", Ack(ACK, 0, 99, 1, True, False, 0.0))
    assert leader.group.leader


def test_several_rejections_cause_only_one_retransmission(make: Callable[..., World]) -> None:
    world = make(replication_message_bytes=1)
    world.latency = (0.001, 0.001)
    deposed = world.leader()
    world.settle(0.5)
    world.isolate(deposed.name)
    world.write(b"never committed", on=deposed)
    world.run_until(lambda: not deposed.group.leader)
    world.write(*(b"%d" % n for n in range(20)))
    world.settle(0.5)
    world.record = True
    world.heal()
    world.settle(0.5)
    assert deposed.group.applied == world.leader().group.applied
    assert sum(target == deposed.name for _, target, _ in world.appends()) <= 2 * 21
