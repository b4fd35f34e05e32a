"""The adapter for the Raft library PySyncObj 0.3.17, and the only module that uses the library's private names.

The library keeps terms, votes, roles, the log and the followers' indexes. `PySyncObjAdapter` gives it respkv's
monotonic clock and Raft log, passes it the messages that `respkv.raft` has checked (`take`), and receives every message
that it wants to send (`outgoing`). The library's replication and apply loop are replaced by the modules `replication`
and `apply`. Its log compaction, dump file, threads and sockets are disabled.

Importing this module fails with any other release of the library, or if a private name that it uses is missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any

import pysyncobj.syncobj as library
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal as PySyncObjJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from respkv.raft.log import ShardLog, VoterStatus
from respkv.raft.timing import NEVER, Timing
from respkv.system.clock import Clock

RELEASE = "0.3.17"
MODULE_NAMES = ("VERSION", "createJournal", "monotonicTime", "_RAFT_STATE")
METHODS = (
    "_checkCommandsToApply",
    "_onTick",
    "_SyncObj__applyLogEntries",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__setCurrentTerm",
    "_SyncObj__setState",
    "_SyncObj__tryLogCompaction",
)
TRANSPORT_METHODS = ("_onMessageReceived", "_onNodeConnected", "_onNodeDisconnected")
FIELDS = (
    "_poller",
    "_SyncObj__connectedNodes",
    "_SyncObj__lastResponseTime",
    "_SyncObj__newAppendEntriesTime",
    "_SyncObj__noopIDx",
    "_SyncObj__otherNodes",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__raftCurrentTerm",
    "_SyncObj__raftElectionDeadline",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftLeader",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftState",
    "_SyncObj__readonlyNodes",
)
_HUGE = 1 << 60

Outgoing = Callable[[str, dict[str, Any]], None]


def _check(where: object, names: Iterable[str]) -> None:
    missing = [name for name in names if not hasattr(where, name)]
    if missing:
        raise RuntimeError(f"respkv needs pysyncobj {RELEASE}; this one lacks {', '.join(missing)}")


def check_library() -> None:
    """Raises RuntimeError if the library is not the release that this module was written against."""
    _check(library, MODULE_NAMES)
    if library.VERSION != RELEASE:
        raise RuntimeError(f"respkv needs pysyncobj {RELEASE}, found {library.VERSION}")
    _check(SyncObj, METHODS)
    _check(Transport, TRANSPORT_METHODS)


def _patch_library() -> None:
    """Makes the library accept a `Journal` object where it expects a file name."""
    create_journal = library.createJournal
    library.createJournal = lambda name: name if isinstance(name, PySyncObjJournal) else create_journal(name)


check_library()
_patch_library()


def _alias(name: str) -> Any:
    """Returns a property through which the library reads and writes the adapter's attribute `name`."""
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))


class _NoPoller:
    def poll(self, timeout: float) -> None: ...

    def subscribe(self, *args: object) -> None: ...

    def unsubscribe(self, *args: object) -> None: ...


class _Named(str, Node):  # type: ignore[misc]
    """A library node that hashes and compares as its id string.

    The library's own class does both in Python code, on every lookup in a table of followers.
    """

    __slots__ = ()

    id = property(attrgetter("_id"))


class _DurableMatch(dict[Node, int]):
    """The followers' match indexes, capped at the leader's durable index when the library's tick reads them.

    The library therefore commits no entry that is not durable on the leader.
    """

    def __init__(self, shard_log: ShardLog) -> None:
        super().__init__()
        self._log = shard_log

    def __getitem__(self, node: Node) -> int:
        return min(super().__getitem__(node), self._log.durable)


class _Outbox(Transport):  # type: ignore[misc]
    """The library's transport, which passes every outgoing message to `outgoing`."""

    def __init__(self, outgoing: Outgoing) -> None:
        super().__init__(None, None, None)
        self._outgoing = outgoing

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self._outgoing(node.id, message)
        return True


class PySyncObjAdapter(SyncObj):  # type: ignore[misc]
    """The PySyncObj instance of one shard, with its private state exposed under public names.

    The library reads the time through a global, `monotonicTime`, but the nodes of a simulation have different clocks.
    Its constructor, its tick and its message handler read it, so each call of those first sets it to `now`.

    Args:
        node: this node's id.
        shard_log: the shard's Raft log.
        applied: the last index that the state machine has stored; applying resumes after it.
        timing: the election timeout and the heartbeat interval.
        first_election_s: how long this replica waits for a leader before its first campaign.
        outgoing: called as `outgoing(node_id, message)` for each message that the library wants to send.
        heartbeat: called when the library wants a heartbeat sent to every follower.
        role_changed: called after leadership was gained or lost; `leader` says which.

    Attributes:
        now: reads the node's monotonic clock.
        nodes: the other members, by node id.
        other_voters: the voters among them. The rest are the library's read-only nodes.
        is_voter: whether the configuration in effect lists this replica as a voter.
        learners: the nodes that have reported that they may not vote yet.
        next: on a leader, the index of the next entry to send to each follower.
    """

    # Every entry reads these many times, so they are plain attributes, and the library's names are the properties.
    term: int
    commit: int
    applied: int
    next: dict[Node, int]
    connected_nodes: set[Node]
    _SyncObj__raftCurrentTerm = _alias("term")
    _SyncObj__raftCommitIndex = _alias("commit")
    _SyncObj__raftLastApplied = _alias("applied")
    _SyncObj__raftNextIndex = _alias("next")
    _SyncObj__connectedNodes = _alias("connected_nodes")

    _SyncObj__lastResponseTime: dict[Node, float]
    _SyncObj__noopIDx: int | None
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftLeader: Node | None

    def __init__(
        self,
        node: str,
        shard_log: ShardLog,
        applied: int,
        timing: Timing,
        first_election_s: float,
        *,
        clock: Clock,
        outgoing: Outgoing,
        heartbeat: Callable[[], None],
        role_changed: Callable[[], None],
    ) -> None:
        self.id = node
        self.log = shard_log
        self.now = clock.now
        self.timing = timing
        self.leader: bool = False
        self.nodes: dict[str, Node] = {}
        self.other_voters: tuple[str, ...] = ()
        self.is_voter = False
        self.learners: set[str] = set()
        self._heartbeat = heartbeat
        self._role_changed = role_changed
        self._outbox = _Outbox(outgoing)
        library.monotonicTime = self.now
        super().__init__(_Named(node), [], self._options(), transport=self._outbox, nodeClass=_Named)
        _check(self, FIELDS)
        self._poller = _NoPoller()
        match = _DurableMatch(shard_log)
        self._SyncObj__raftMatchIndex = match
        self._match: dict[Node, int] = match
        self.jump_to(max(1, applied))
        self.election_deadline = self.now() + first_election_s

    def _options(self) -> SyncObjConf:
        timing = self.timing
        return SyncObjConf(
            autoTick=False,
            journalFile=self.log,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=timing.heartbeat,
            appendEntriesBatchSizeBytes=_HUGE,
            raftMinTimeout=timing.election_min,
            raftMaxTimeout=timing.election_min * 2,
            connectionTimeout=timing.election_min * 8,
            leaderFallbackTimeout=timing.election_min,
            commandsWaitLeader=False,
            onStateChanged=self._state_changed,
        )

    # -- replacements for library methods

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802 - replaces the library's, which has no flow control
        self._heartbeat()

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802 - replaces the library's, which swallows exceptions
        return False

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Does nothing: the replica trims the log."""

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Does nothing: the library's command queue is unused, and polling it raises an exception on every tick."""

    def _state_changed(self, _old: int, new: int) -> None:
        leader = new == library._RAFT_STATE.LEADER
        if leader is not self.leader:
            self.leader = leader
            self._SyncObj__noopIDx = None
            self._role_changed()

    # -- the library's state

    @property
    def votes(self) -> bool:
        """Whether this replica may vote and campaign. False while it is new or is recovering lost data."""
        return self.log.voter_status is VoterStatus.VOTER

    @property
    def leader_id(self) -> str | None:
        """The node id of the leader, if this replica knows one."""
        node = self._SyncObj__raftLeader
        return str(node.id) if node is not None else None

    @property
    def readable(self) -> bool:
        """Whether this replica leads and has applied the first entry of its term.

        Its state then includes every write that was acknowledged by earlier leaders.
        """
        return self.leader and self._SyncObj__noopIDx is not None and self.applied >= self._SyncObj__noopIDx

    def matched(self, name: str) -> int:
        """On a leader, returns the highest index known to be durable on the follower on node `name`."""
        return self._match.get(name, 0)

    def raise_match(self, name: str, index: int) -> None:
        if index > self._match.get(name, 0):
            self._match[self.nodes[name]] = index

    def forget_match(self, name: str) -> None:
        """Resets the match index of the replica on node `name`, which may have lost entries that it acknowledged."""
        self._match[self.nodes[name]] = 0

    def note_response(self, name: str, now: float) -> None:
        """Records that the follower on node `name` responded at `now`, for the leader's step-down check."""
        self._SyncObj__lastResponseTime[name] = now

    def is_connected(self, name: str) -> bool:
        return name in self.connected_nodes

    def is_responsive(self, name: str) -> bool:
        """On a leader, returns whether the follower on node `name` has responded within the last election timeout."""
        return self._SyncObj__lastResponseTime.get(name, NEVER) > self.now() - self.timing.election_min

    @property
    def election_deadline(self) -> float:
        return self._SyncObj__raftElectionDeadline

    @election_deadline.setter
    def election_deadline(self, at: float) -> None:
        self._SyncObj__raftElectionDeadline = at

    # -- operations on the library

    def use_members(self, voters: Iterable[str], non_voters: Iterable[str]) -> None:
        """Replaces the members. The library counts only voters, for elections and for the leader's step-down check."""
        voters, before, responded_at = list(voters), self.nodes, self._SyncObj__lastResponseTime
        self.is_voter = self.id in voters
        self.other_voters = tuple(name for name in voters if name != self.id)
        self.nodes = {name: _Named(name) for name in (*voters, *non_voters) if name != self.id}
        for name in before.keys() - self.nodes.keys():
            for table in (self._match, self.next, responded_at):
                table.pop(name, None)
        for name, node in self.nodes.items():
            if name not in before:
                self._match[node], self.next[node], responded_at[node] = 0, self.log.last_index + 1, NEVER
        counted, read_only = self._SyncObj__otherNodes, self._SyncObj__readonlyNodes
        counted.clear()
        read_only.clear()
        for name, node in self.nodes.items():
            (counted if name in self.other_voters else read_only).add(node)
        self.end_campaign()

    def end_campaign(self) -> None:
        """Makes a candidate a follower, because the log or the voters for which it requested votes have changed."""
        if self._SyncObj__raftState == library._RAFT_STATE.CANDIDATE:
            self.resign()

    def take(self, name: str, message: dict[str, Any]) -> None:
        """Delivers a message to the library as if the replica on node `name` had sent it."""
        library.monotonicTime = self.now
        self._outbox._onMessageReceived(self.nodes.get(name) or _Named(name), message)

    def link_up(self, name: str) -> None:
        self._outbox._onNodeConnected(_Named(name))

    def link_down(self, name: str) -> None:
        self._outbox._onNodeDisconnected(_Named(name))

    def leader_tick(self) -> None:
        """Runs the library's tick on a leader, which sends heartbeats when they are due and steps down when no majority
        has responded for one election timeout."""
        commit = self.commit
        library.monotonicTime = self.now
        self._onTick(0.0)
        if not self.other_voters:  # the library has committed the whole log, durable or not
            self.commit = commit

    def begin_term(self) -> None:
        """Campaigns in the next term immediately."""
        self.election_deadline = NEVER
        library.monotonicTime = self.now
        self._onTick(0.0)
        # A single replica wins immediately, and the library then commits entries that are not durable yet.
        self.commit = min(self.commit, self.log.durable)

    def election_timeout_s(self) -> float:
        """Returns a random election timeout between the minimum and the maximum."""
        return float(self._SyncObj__generateRaftTimeout())

    def step_down(self, term: int) -> None:
        """Becomes a follower in the later term `term`, whose leader is not known yet."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(library._RAFT_STATE.FOLLOWER)
        self._SyncObj__raftLeader = None

    def resign(self) -> None:
        """Gives up leadership within the current term. The replica's vote for itself remains."""
        self._SyncObj__setState(library._RAFT_STATE.FOLLOWER)
        self._SyncObj__raftLeader = None

    def adopt_term(self, term: int) -> None:
        """Moves to `term` with the vote marked as cast, because this replica may already have voted in it."""
        self._SyncObj__setCurrentTerm(term, "?")

    def schedule_heartbeat(self, at: float) -> None:
        """Sets the time at which the library requests the next heartbeat."""
        self._SyncObj__newAppendEntriesTime = at

    def discount_stall(self, stalled_s: float) -> None:
        """Excludes a local stall of `stalled_s` from the time for which the followers count as unresponsive."""
        now = self.now()
        for node, at in self._SyncObj__lastResponseTime.items():
            self._SyncObj__lastResponseTime[node] = min(now, at + stalled_s)

    def move_commit(self) -> None:
        """On a leader, commits the entries that are durable on a majority of the voters, counting this replica.

        Replicas are counted only for entries of the leader's own term (Raft, figure 8).
        """
        shard_log = self.log
        if self.commit == shard_log[-1][1]:
            return
        index = shard_log.durable
        if self.other_voters:
            indexes = [index]
            indexes += map(self._match.get, self.other_voters)  # type: ignore[arg-type]  # each has a match index
            indexes.sort()
            index = indexes[len(self.other_voters) // 2]
        if index > self.commit and shard_log.term_at(index) == self.term:
            self.commit = index

    def jump_to(self, index: int) -> None:
        """Marks everything up to `index` as committed and applied, because the state machine already holds it."""
        self.applied = self.commit = index
