"""The 19 known defects of PySyncObj 0.3.17. Each workaround has a test that fails without it.

`DEFECTS` lists what the library does as shipped, the scenario that shows that a group does not, and how to disable the
workaround. Every scenario runs twice: it must pass with the workaround and fail without it. If a defect has several
workarounds, each is disabled separately. Two defects (4 and 16) are in a feature that is switched off, which a separate
test checks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from respkv.raft import group as raft_group
from respkv.raft import replication as raft_sending
from respkv.raft.elections import Elections
from respkv.raft.follower import Follower
from respkv.raft.group import Group
from respkv.raft.log import ShardLog
from respkv.raft.messages import ACK
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter
from respkv.raft.replication import Replicator
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.inflight import InFlightBatches
from tests.support.raft_world import World
from tests.support.worlds import applied
from tests.unit.raft import test_group, test_group_elections, test_group_flow
from tests.unit.shard import test_handle

make = test_group.make

Make = Callable[..., World]
Patch = pytest.MonkeyPatch

# --- scenarios that no other test file has ---


def a_restarted_replica_applies_nothing_that_no_quorum_has_confirmed(make: Make) -> None:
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


def more_commands_than_a_pipe_holds_are_taken(make: Make) -> None:
    world = make(1)
    leader = world.leader()
    count = 66_000
    for _ in range(count // 1000):
        world.write(*[b""] * 1000, on=leader)
        world.run(0.01)
    world.settle()
    assert len(applied(leader)) == count


def an_entry_of_any_kind_is_applied_in_its_place(make: Make) -> None:
    world = make(3)
    leader = world.leader()
    for command in (b"\0one", b"\3\0\0\0\7", b"\2whatever", b"\0two"):
        leader.group.propose(command)
    leader.wake()
    world.settle()
    for node in world.nodes.values():
        assert [command for _, _, command in node.history][-4:] == [b"\0one", b"\3\0\0\0\7", b"\2whatever", b"\0two"]


def a_restart_has_the_members_of_the_map_whatever_is_in_the_journal(make: Make) -> None:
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
        self._windows[name].acknowledged(next_index - 1)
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


def lost_batches_are_not_resolved(patch: Patch) -> None:
    patch.setattr(InFlightBatches, "resolve_older", lambda self, term: None)
    patch.setattr(ShardHandle, "tick", lambda self: None)


def requests_never_time_out(patch: Patch) -> None:
    patch.setattr(ShardHandle, "tick", lambda self: None)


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
    patch.setattr(raft_sending, "WINDOW_BYTES", 1 << 60)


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
        test_group.test_entries_of_all_sizes_around_multiples_of_64_kib_replicate,
        library_sends,
        (2 << 16,),
    ),
    Defect(
        2,
        "a message without a log match moves the commit index over a conflicting log",
        test_group.test_the_commit_index_never_passes_what_was_verified_against_the_leader,
        everything_counts_as_verified,
    ),
    Defect(
        3,
        "a snapshot drops acknowledged entries after it",
        test_group_flow.test_installing_a_snapshot_keeps_the_matching_entries_after_it,
        a_snapshot_drops_the_log,
    ),
    Defect(
        5,
        "an acknowledgement of term 1 commits in term 3",
        test_group.test_an_acknowledgement_of_another_term_is_ignored,
        ack_terms_are_ignored,
    ),
    Defect(
        6,
        "a vote that arrives twice counts twice",
        test_group.test_a_vote_that_arrives_twice_counts_once,
        votes_are_not_deduplicated,
    ),
    Defect(
        7,
        "a late acknowledgement rewinds the next index and causes a retransmission",
        test_group.test_an_acknowledgement_of_the_first_of_two_messages_does_not_send_the_second_again,
        stale_acks_rewind,
    ),
    Defect(
        7,
        "a repeated append truncates acknowledged entries",
        test_group.test_an_append_that_is_old_or_repeated_truncates_nothing,
        duplicate_entries_reach_the_library,
    ),
    Defect(
        8,
        "an exception in apply is swallowed and the entry retried",
        test_group.test_an_exception_in_apply_escapes_the_pump_and_the_entry_is_not_counted_as_applied,
        exceptions_in_apply_are_swallowed,
    ),
    Defect(
        9,
        "a leader that steps down never answers pending requests",
        test_handle.test_a_proposal_without_a_majority_times_out_and_may_still_be_applied,
        lost_batches_are_not_resolved,
    ),
    Defect(
        10,
        "a forwarded command that is lost is never answered",
        test_handle.test_a_forwarded_batch_without_a_response_times_out,
        requests_never_time_out,
    ),
    Defect(
        11,
        "a stored commit index applies entries without a quorum",
        a_restarted_replica_applies_nothing_that_no_quorum_has_confirmed,
        the_commit_index_is_that_of_the_journal,
    ),
    Defect(
        12,
        "the notifying pipe is full after 65,536 commands",
        more_commands_than_a_pipe_holds_are_taken,
        commands_go_through_the_librarys_queue,
    ),
    Defect(
        13,
        "a restarted replica votes twice in a term",
        test_group.test_a_restarted_replica_votes_for_no_second_candidate_of_the_term,
        term_and_vote_are_not_written,
        (False,),
    ),
    Defect(
        14,
        "a replica that comes back deposes a healthy leader",
        test_group_elections.test_a_replica_that_was_cut_off_does_not_depose_the_leader_when_it_comes_back,
        no_prevote,
    ),
    Defect(
        14,
        "votes are granted while the leader is alive",
        test_group_elections.test_no_vote_is_given_while_a_leader_was_heard_within_the_minimum_election_timeout,
        votes_are_given_while_a_leader_is_heard,
    ),
    Defect(
        15,
        "the members after a restart depend on which entries are replayed",
        a_restart_has_the_members_of_the_map_whatever_is_in_the_journal,
        members_come_from_the_journal,
    ),
    Defect(
        17,
        "leadership is not transferred while anything is unacknowledged",
        test_group_elections.test_leadership_is_transferred_while_writes_arrive,
        the_library_transfers_leadership,
        (0,),
    ),
    Defect(
        18,
        "an entry that the library cannot apply misaligns all that follow",
        an_entry_of_any_kind_is_applied_in_its_place,
        the_library_applies,
    ),
    Defect(
        19,
        "a follower that lags is sent the whole tail at once",
        test_group_flow.test_the_bytes_in_flight_to_a_follower_are_bounded,
        no_flow_control,
    ),
]
SWITCHED_OFF = {4: "several membership changes can be in flight", 16: "a leader cannot remove itself"}
rows = pytest.mark.parametrize("defect", DEFECTS, ids=[f"{defect.number}-{defect.undo.__name__}" for defect in DEFECTS])


def test_the_table_has_all_19() -> None:
    assert sorted({defect.number for defect in DEFECTS} | SWITCHED_OFF.keys()) == list(range(1, 20))


@rows
def test_the_scenario_passes_with_the_workaround(make: Make, defect: Defect) -> None:
    defect.scenario(_for(defect, make), *defect.arguments)


@rows
def test_the_scenario_fails_without_the_workaround(make: Make, monkeypatch: Patch, defect: Defect) -> None:
    defect.undo(monkeypatch)
    with pytest.raises(BaseException) as failure:
        defect.scenario(_for(defect, make), *defect.arguments)
    assert not isinstance(failure.value, AttributeError | TypeError | NameError), "the patch does not fit the code"


def _for(defect: Defect, make: Make) -> Make:
    if defect.scenario.__module__ != test_handle.__name__:
        return make
    return lambda *args, **options: make(*args, handles=True, **options)


def test_the_librarys_membership_changes_are_disabled(make: Make) -> None:
    """Defects 4 and 16: the members always come from the topology."""
    leader = make(3).leader()
    for change in (leader.group.core.addNodeToCluster, leader.group.core.removeNodeFromCluster):
        with pytest.raises(Exception, match="dynamicMembershipChange is disabled"):
            change("b")
    assert {node.id for node in leader.group.core.otherNodes} == {"b", "c"}


__all__ = ["make"]
