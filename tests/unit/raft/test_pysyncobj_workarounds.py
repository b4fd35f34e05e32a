"""The 19 known defects of PySyncObj 0.3.17. Each workaround has a test that fails without it.

`DEFECTS` lists what the library does as shipped, the scenario that shows that a group does not, and how to disable the
workaround. Every scenario is a test, and runs again without the workaround, when it must fail. If a defect has several
workarounds, each is disabled separately. Two defects (4 and 16) are in a feature that is switched off, which a separate
test checks. Two others (9 and 10) concern client requests, which the shard handle tracks; see `tests/scenarios`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from respkv.raft import group as raft_group
from respkv.raft.configuration import UNKNOWN
from respkv.raft.elections import Elections
from respkv.raft.follower import Follower
from respkv.raft.group import Group
from respkv.raft.log import ShardLog
from respkv.raft.messages import ACK, APPEND, PREVOTE, PREVOTED, VOTE, VOTED, Ack, Vote, Voted
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter
from respkv.raft.replication import Replicator
from respkv.raft.timing import Timing
from tests.unit.raft.world import World, append, applied

MIN = Timing().election_min
Make = Callable[..., World]
Patch = pytest.MonkeyPatch

# --- the scenarios ---


@pytest.mark.parametrize("around", [1 << 16, 2 << 16, 3 << 16, 16 << 16])
def test_entries_of_all_sizes_around_multiples_of_64_kib_replicate(make: Make, around: int) -> None:
    world = make()
    sizes = [around + extra for extra in (-200, -60, -17, -2, -1, 0, 1, 2, 17, 60)]
    for size in sizes:
        world.write(b"x" * (size - 1))
    world.settle()
    assert all([len(command) + 1 for command in applied(node)] == sizes for node in world.nodes.values())


def test_the_commit_index_never_passes_what_was_verified_against_the_leader(make: Make) -> None:
    world = make(3)
    old = world.leader()
    world.write(b"shared")
    world.settle(0.3)
    world.isolate(old.name)
    world.write(*[b"never %d" % n for n in range(5)], on=old)
    world.run(0.05)
    world.run_until(lambda: any(node.group.readable for node in world.nodes.values() if node is not old))
    new = world.leader()
    index = world.write(*[b"kept %d" % n for n in range(8)], on=new)
    world.settle(0.3)
    # The heartbeat names an early entry and a late commit index, and the tail after that entry is not the leader's.
    before = old.group.commit
    old.group.receive(new.name, append(world, new, (before, 1), [], commit=index))
    assert old.group.commit <= before
    old.group.receive(new.name, append(world, new, new.group.log[-1][1:], [], commit=index))
    assert old.group.commit <= before
    world.heal()
    world.settle()
    assert all(applied(node) == applied(new) for node in world.nodes.values())
    assert b"never 0" not in applied(new)


def test_installing_a_snapshot_keeps_the_matching_entries_after_it(make: Make) -> None:
    world = make(3)
    world.leader()
    world.write(*[b"%d" % n for n in range(9)])
    world.settle(0.3)
    follower = world.followers()[0]
    log = follower.group.log
    index = log.last_index - 4
    follower.group.core.jump_to(2)
    base, durable, last = log.base_index, log.durable, log.last_index
    follower.group.installed(index, log.term_at(index) or 0, UNKNOWN)
    assert (log.base_index, log.last_index, log.durable) == (base, last, durable)
    assert follower.group.applied == index


def test_an_acknowledgement_of_another_term_is_ignored(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    world.settle(0.2)
    world.intercept = lambda source, target, message: False
    index = world.write(b"x")
    world.run(0.05)
    for term in range(leader.group.term):
        leader.group.receive("b", Ack(ACK, 0, term, index + 1, True, False, world.now))
        leader.group.receive("c", Ack(ACK, 0, term, index + 1, True, False, world.now))
    world.run(0.05)
    assert leader.group.commit < index
    assert leader.group.confirmed < world.now - 0.05


def test_a_vote_that_arrives_twice_counts_once(make: Make) -> None:
    world = make(5)
    world.intercept = lambda source, target, message: message[0] in {PREVOTE, PREVOTED, VOTE}
    candidate = world.nodes["a"]
    world.run_until(lambda: candidate.group.term == 1)
    for _ in range(10):
        candidate.group.receive("b", Voted(VOTED, 0, 1))
    assert not candidate.group.leader
    candidate.group.receive("c", Voted(VOTED, 0, 1))
    assert candidate.group.leader


def test_an_acknowledgement_of_the_first_of_two_messages_does_not_send_the_second_again(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    world.settle(0.2)
    world.intercept = lambda source, target, message: message[0] != ACK
    first = world.write(b"1")
    world.run(0.005)
    world.write(b"2")
    world.run(0.005)
    world.record = True
    leader.group.receive("b", Ack(ACK, 0, leader.group.term, first + 1, True, False, world.now))
    world.run(0.005)
    assert list(world.appends()) == []


def test_an_append_that_is_old_or_repeated_truncates_nothing(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    index = world.write(*[b"%d" % n for n in range(20)])
    world.settle(0.2)
    follower = world.followers()[0]
    before = list(follower.group.log)
    durable = follower.group.log.durable
    for first in (2, 5, index - 1):
        entries = [list(entry) for entry in before[first - 1 : first + 3]]
        follower.group.receive(leader.name, append(world, leader, (first - 1, before[first - 2][2]), entries))
    assert list(follower.group.log) == before
    assert follower.group.log.durable == durable


def test_an_exception_in_apply_escapes_the_pump_and_the_entry_is_not_counted_as_applied(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    world.settle(0.2)
    before = leader.group.applied

    def fail(index: int, term: int, command: bytes) -> None:
        raise ZeroDivisionError

    leader.group._apply_loop._apply = fail
    world.write(b"x")
    with pytest.raises(ZeroDivisionError):
        world.settle(0.5)
    assert leader.group.applied == before


@pytest.mark.parametrize("power_cut", [False, True])
def test_a_restarted_replica_votes_for_no_second_candidate_of_the_term(make: Make, power_cut: bool) -> None:
    world = make(3)
    world.leader()
    world.settle(0.5)
    world.record = True
    world.intercept = lambda source, target, message: target == "c" and source == "test"
    voter = world.nodes["c"]
    world.run(2 * MIN)
    last = voter.group.log[-1]
    term = voter.group.term + 5
    voter.group.receive("a", Vote(VOTE, 0, term, last[1], last[2], False))
    if power_cut:
        voter.disk.drop_unsynced_writes()  # nothing was flushed, so nothing may have been sent
    else:
        world.run(0.1)
    said = [message for source, _, message in world.sent if source == "c" and message[0] == VOTED]
    assert bool(said) is not power_cut
    voter.crash()
    voter.start()
    world.run(1.1 * MIN)
    world.sent.clear()
    voter.group.receive("b", Vote(VOTE, 0, term, last[1] + 9, last[2], False))
    world.run(0.1)
    said = [message for source, _, message in world.sent if source == "c" and message[0] == VOTED]
    assert bool(said) is power_cut


def test_a_replica_that_was_cut_off_does_not_depose_the_leader_when_it_comes_back(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    term = leader.group.term
    for notice in (True, False):
        world.isolate("c", notice=notice)
        world.run(20 * MIN)
        world.heal()
        world.run(5 * MIN)
        assert leader.group.leader
        assert all(node.group.term == term for node in world.nodes.values())


def test_no_vote_is_given_while_a_leader_was_heard_within_the_minimum_election_timeout(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    world.settle(0.35)
    world.intercept = lambda source, target, message: source == "test"
    follower = world.followers()[0]
    contact = follower.group.elections.last_leader_contact
    request = Vote(VOTE, 0, leader.group.term + 1, 99, 99, False)
    world.now = contact + MIN - 0.001
    follower.group.receive("c" if follower.name == "b" else "b", request)
    assert follower.group.term == leader.group.term
    world.now = contact + MIN + 0.001
    follower.group.receive("c" if follower.name == "b" else "b", request)
    assert follower.group.term == leader.group.term + 1


@pytest.mark.parametrize("seed", range(4))
def test_leadership_is_transferred_while_writes_arrive(make: Make, seed: int) -> None:
    world = make(3, seed=seed)
    leader = world.leader()
    for n in range(20):
        world.write(b"%d" % n, on=leader)
        world.run(0.002)
    leader.group.transfer("c")
    started = world.now
    world.run_until(lambda: world.nodes["c"].group.readable, 1.0)
    assert world.now - started < MIN / 2
    world.settle(0.5)
    assert applied(world.nodes["c"]) == [b"%d" % n for n in range(20)]
    assert not leader.group.leader


def test_the_bytes_in_flight_to_a_follower_are_bounded(make: Make) -> None:
    world = make(3, replication_window_bytes=8000, replication_message_bytes=1000)
    leader = world.leader()
    world.isolate("c")
    for _ in range(60):
        world.write(b"x" * 500, on=leader)
        world.run(0.01)
    world.run(0.3)
    under_way = most = 0

    def count(source: str, target: str, message: Any) -> bool:
        nonlocal under_way, most
        if target == "c" and message[0] == APPEND:
            under_way += sum(len(entry[0]) for entry in message[7])
            assert sum(len(entry[0]) for entry in message[7]) < 2000
            most = max(most, under_way)
        if source == "c" and message[0] == ACK and message[4]:
            under_way = sum(
                len(entry[0]) for entry in leader.group.log if message[3] <= entry[1] < leader.group.core.next["c"]
            )
        return True

    world.intercept = count
    world.heal()
    world.settle()
    assert len(applied(world.nodes["c"])) == 60
    assert most <= 8000 + 2000


def test_a_restarted_replica_applies_nothing_that_no_quorum_has_confirmed(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    world.write(b"committed")
    world.settle(0.5)
    world.isolate(leader.name)
    world.write(b"never committed", on=leader)
    world.run(0.1)
    for node in world.nodes.values():
        node.crash()
    leader.saved = []
    leader.start()
    world.run(3.0)
    assert applied(leader) == []


@pytest.mark.slow
def test_more_commands_than_a_pipe_holds_are_taken(make: Make) -> None:
    world = make(1)
    leader = world.leader()
    count = 66_000
    for _ in range(count // 1000):
        world.write(*[b""] * 1000, on=leader)
        world.run(0.01)
    world.settle()
    assert len(applied(leader)) == count


def test_an_entry_of_any_kind_is_applied_in_its_place(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    for command in (b"\0one", b"\3\0\0\0\7", b"\2whatever", b"\0two"):
        leader.group.propose(command)
    leader.wake()
    world.settle()
    for node in world.nodes.values():
        assert [command for _, _, command in node.history][-4:] == [b"\0one", b"\3\0\0\0\7", b"\2whatever", b"\0two"]


def test_a_restart_has_the_members_of_the_map_whatever_is_in_the_journal(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    leader.group.propose(b"\2" + b"add d")
    leader.wake()
    world.settle()
    for node in world.nodes.values():
        node.trim()
        node.crash()
        node.start()
    assert all(set(node.group.nodes) == set("abc") - {node.name} for node in world.nodes.values())
    assert all(
        {other.id for other in node.group.core.otherNodes} == set(node.group.nodes) for node in world.nodes.values()
    )
    world.leader()


# --- disabling the workarounds ---


def library_sends(patch: Patch) -> None:
    patch.delattr(PySyncObjAdapter, "_SyncObj__sendAppendEntries")
    patch.setattr(Replicator, "feed", lambda self: self._core._SyncObj__sendAppendEntries())


def everything_counts_as_verified(patch: Patch) -> None:
    patch.setattr(Follower, "verified", property(lambda self: 1 << 60, lambda self, value: None), raising=False)


def a_snapshot_drops_the_log(patch: Patch) -> None:
    def installed(self: Group, index: int, term: int, _committed: object) -> None:
        self.log.reset(index, term)
        self.core.jump_to(index)

    patch.setattr(Group, "installed", installed)


def ack_terms_are_ignored(patch: Patch) -> None:
    def on_ack(self: Group, name: str, message: Any) -> None:
        Group._on_ack(self, name, message._replace(term=self.term))

    patch.setitem(raft_group._RECEIVERS, ACK, on_ack)


def votes_are_not_deduplicated(patch: Patch) -> None:
    def on_voted(self: Elections, name: str, message: Any) -> None:
        self._core.take(name, {"type": "response_vote", "term": message.term})

    patch.setattr(Elections, "on_voted", on_voted)


def duplicate_entries_reach_the_library(patch: Patch) -> None:
    patch.setattr(Follower, "_new_entries", lambda self, entries: entries)


def stale_acks_rewind(patch: Patch) -> None:
    def acknowledged(self: Replicator, name: str, next_index: int, sent: float, *, success: bool, reset: bool) -> None:
        self._windows[name].acknowledged(next_index - 1, self._core.now())
        self._core.take(
            name, {"type": "next_node_idx", "next_node_idx": next_index, "success": success, "reset": reset}
        )

    patch.setattr(Replicator, "acknowledged", acknowledged)


def exceptions_in_apply_are_swallowed(patch: Patch) -> None:
    apply_committed = Group.apply_committed

    def swallow(self: Group) -> None:
        try:
            apply_committed(self)
        except Exception:  # noqa: BLE001 - as the library does
            pass

    patch.setattr(Group, "apply_committed", swallow)


def the_commit_index_is_that_of_the_journal(patch: Patch) -> None:
    def jump_to(self: PySyncObjAdapter, index: int) -> None:
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = self.log.last_index

    patch.setattr(PySyncObjAdapter, "jump_to", jump_to)


def commands_go_through_the_librarys_queue(patch: Patch) -> None:
    configuration = PySyncObjAdapter._options

    def without_batches(self: PySyncObjAdapter) -> Any:
        conf = configuration(self)
        conf.appendEntriesUseBatch = False
        return conf

    patch.setattr(PySyncObjAdapter, "_options", without_batches)

    def propose(self: Group, command: bytes) -> int:
        self.core._applyCommand(command[1:], None)
        return self.log.last_index + 1

    patch.setattr(Group, "propose", propose)


def term_and_vote_are_not_written(patch: Patch) -> None:
    def set_current_term(self: ShardLog, term: int, voted_for: str | None) -> None:
        self.term, self.voted_for = term, voted_for

    patch.setattr(ShardLog, "setCurrentTerm", set_current_term)


def no_prevote(patch: Patch) -> None:
    def tick(self: Elections, now: float) -> None:
        if self._core.election_deadline <= now:
            self._campaign()

    patch.setattr(Elections, "tick", tick)


def votes_are_given_while_a_leader_is_heard(patch: Patch) -> None:
    patch.setattr(Elections, "_sticky", property(lambda self: False))


def the_library_transfers_leadership(patch: Patch) -> None:
    def transfer(self: Group, target: str) -> None:
        self.core.transferLeadership(self.nodes[target])

    patch.setattr(Group, "transfer", transfer)


def the_library_applies(patch: Patch) -> None:
    patch.delattr(PySyncObjAdapter, "_SyncObj__applyLogEntries")
    patch.setattr(Group, "apply_committed", lambda self: self.core._SyncObj__applyLogEntries())


def members_come_from_the_journal(patch: Patch) -> None:
    start = PySyncObjAdapter.__init__

    def init(self: PySyncObjAdapter, *args: Any, **callbacks: Any) -> None:
        start(self, *args, **callbacks)
        if any(command[:1] == b"\2" for command, _, _ in self.log[1:]):
            self.nodes["d"] = next(iter(self.nodes.values()))

    patch.setattr(PySyncObjAdapter, "__init__", init)


def no_flow_control(patch: Patch) -> None:
    patch.setattr(Replicator, "_window_bytes", property(lambda self: 1 << 60, lambda self, value: None), raising=False)


@dataclass(frozen=True)
class Defect:
    """One defect of the library, the scenario that must hold despite it, and how to disable its workaround."""

    number: int
    what: str
    scenario: Callable[..., None]
    undo: Callable[[Patch], None]
    arguments: tuple[Any, ...] = ()


DEFECTS = [
    Defect(
        1,
        "commands of 108 sizes near multiples of 64 KiB never replicate",
        test_entries_of_all_sizes_around_multiples_of_64_kib_replicate,
        library_sends,
        (2 << 16,),
    ),
    Defect(
        2,
        "a message without a log match moves the commit index over a conflicting log",
        test_the_commit_index_never_passes_what_was_verified_against_the_leader,
        everything_counts_as_verified,
    ),
    Defect(
        3,
        "a snapshot drops acknowledged entries after it",
        test_installing_a_snapshot_keeps_the_matching_entries_after_it,
        a_snapshot_drops_the_log,
    ),
    Defect(
        5,
        "an acknowledgement of term 1 commits in term 3",
        test_an_acknowledgement_of_another_term_is_ignored,
        ack_terms_are_ignored,
    ),
    Defect(
        6,
        "a vote that arrives twice counts twice",
        test_a_vote_that_arrives_twice_counts_once,
        votes_are_not_deduplicated,
    ),
    Defect(
        7,
        "a late acknowledgement rewinds the next index and causes a retransmission",
        test_an_acknowledgement_of_the_first_of_two_messages_does_not_send_the_second_again,
        stale_acks_rewind,
    ),
    Defect(
        7,
        "a repeated append truncates acknowledged entries",
        test_an_append_that_is_old_or_repeated_truncates_nothing,
        duplicate_entries_reach_the_library,
    ),
    Defect(
        8,
        "an exception in apply is swallowed and the entry retried",
        test_an_exception_in_apply_escapes_the_pump_and_the_entry_is_not_counted_as_applied,
        exceptions_in_apply_are_swallowed,
    ),
    Defect(
        11,
        "a stored commit index applies entries without a quorum",
        test_a_restarted_replica_applies_nothing_that_no_quorum_has_confirmed,
        the_commit_index_is_that_of_the_journal,
    ),
    Defect(
        12,
        "the notifying pipe is full after 65,536 commands",
        test_more_commands_than_a_pipe_holds_are_taken,
        commands_go_through_the_librarys_queue,
    ),
    Defect(
        13,
        "a restarted replica votes twice in a term",
        test_a_restarted_replica_votes_for_no_second_candidate_of_the_term,
        term_and_vote_are_not_written,
        (False,),
    ),
    Defect(
        14,
        "a replica that comes back deposes a healthy leader",
        test_a_replica_that_was_cut_off_does_not_depose_the_leader_when_it_comes_back,
        no_prevote,
    ),
    Defect(
        14,
        "votes are granted while the leader is alive",
        test_no_vote_is_given_while_a_leader_was_heard_within_the_minimum_election_timeout,
        votes_are_given_while_a_leader_is_heard,
    ),
    Defect(
        15,
        "the members after a restart depend on which entries are replayed",
        test_a_restart_has_the_members_of_the_map_whatever_is_in_the_journal,
        members_come_from_the_journal,
    ),
    Defect(
        17,
        "leadership is not transferred while anything is unacknowledged",
        test_leadership_is_transferred_while_writes_arrive,
        the_library_transfers_leadership,
        (0,),
    ),
    Defect(
        18,
        "an entry that the library cannot apply misaligns all that follow",
        test_an_entry_of_any_kind_is_applied_in_its_place,
        the_library_applies,
    ),
    Defect(
        19,
        "a follower that lags is sent the whole tail at once",
        test_the_bytes_in_flight_to_a_follower_are_bounded,
        no_flow_control,
    ),
]
SWITCHED_OFF = {4: "several membership changes can be in flight", 16: "a leader cannot remove itself"}
IN_THE_SHARD_HANDLE = {
    9: "a leader that steps down never answers pending requests",
    10: "a forwarded command that is lost is never answered",
}


def test_the_table_has_all_19() -> None:
    assert {*(defect.number for defect in DEFECTS), *SWITCHED_OFF, *IN_THE_SHARD_HANDLE} == set(range(1, 20))


@pytest.mark.parametrize("defect", DEFECTS, ids=lambda defect: f"{defect.number}-{defect.undo.__name__}")
def test_the_scenario_fails_without_the_workaround(make: Make, monkeypatch: Patch, defect: Defect) -> None:
    defect.undo(monkeypatch)
    with pytest.raises(BaseException) as failure:
        defect.scenario(make, *defect.arguments)
    assert not isinstance(failure.value, AttributeError | TypeError | NameError), "the patch does not fit the code"


def test_the_librarys_membership_changes_are_disabled(make: Make) -> None:
    """Defects 4 and 16: the members always come from the topology."""
    leader = make(3).leader()
    for change in (leader.group.core.addNodeToCluster, leader.group.core.removeNodeFromCluster):
        with pytest.raises(Exception, match="dynamicMembershipChange is disabled"):
            change("b")
    assert {node.id for node in leader.group.core.otherNodes} == {"b", "c"}
