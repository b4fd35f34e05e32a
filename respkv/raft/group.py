"""One replica of a shard's Raft group: PySyncObj's algorithm, driven by respkv's event loop and hardened around it.

The library (`pysyncobj_adapter`) keeps terms, votes, roles, the log and the followers' indexes. The modules around it
decide which messages it sees and when its responses leave the node. They enforce these rules:

1. An acknowledgement or a vote is sent only after the entries, term and vote that it reflects are durable. The leader's
   own entries likewise count towards the commit index only once they are durable (`follower`, `elections`,
   `pysyncobj_adapter`).
2. Every acknowledgement carries its term, and one from another term is dropped. A higher term makes a leader step down.
3. An `APPEND` whose entries are already in the log never truncates it. Only a conflicting entry does, and never at or
   below the applied index. The commit index never passes the index verified against the leader's log (`follower`).
4. Elections start with a PreVote (Ongaro's thesis, 9.6). A replica grants no vote within the minimum election timeout
   of hearing from a leader or of starting (`elections`). A leader steps down if no majority responds for one election
   timeout.
5. The lease starts at the send time of the newest `APPEND` that a majority acknowledged (thesis, 6.4.1). It runs on
   `CLOCK_BOOTTIME` and is shortened by `DRIFT`. No read is served before the leader's own first entry is applied
   (`lease`).
6. Replication is flow controlled: each follower has at most `WINDOW_BYTES` in flight, in messages of about
   `MESSAGE_BYTES` (`replication`).
7. `apply` receives committed entries one at a time and in order. An exception that escapes it is fatal to the node.
8. A large command is appended, sent and applied in chunks (`chunking`), so that it does not block other work.

Storage is in `journal`, snapshot transfer in `snapshot`, connections in `respkv.cluster`, and the tracking of client
requests in `respkv.shard`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from respkv.raft.chunking import LAST, PIECE, PIECE_BYTES, Body, ChunkedAppend, collect
from respkv.raft.clock import DEFAULT_TIMING, DRIFT, NEVER, Clock, Timing
from respkv.raft.elections import Elections, Transfer
from respkv.raft.follower import Follower, LogDivergence
from respkv.raft.lease import Lease
from respkv.raft.log import ShardLog, VoterStatus
from respkv.raft.messages import (
    ACK,
    APPEND,
    EXTEND_TIMEOUT,
    PREVOTE,
    PREVOTED,
    STOPPING,
    TIMEOUT_NOW,
    VOTE,
    VOTED,
    Ack,
    Append,
    GroupMessage,
    Message,
)
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter
from respkv.raft.replication import MESSAGE_BYTES, WINDOW_BYTES, Replicator

__all__ = ["DRIFT", "MESSAGE_BYTES", "WINDOW_BYTES", "Clock", "Group", "LogDivergence", "Timing"]

APPLY_BYTES = 8 << 20  # the limit per `pump`, so that catching up does not block the event loop

ApplyChunked = Callable[[int, int, bytes, list[memoryview]], bool]


class Group(PySyncObjAdapter):
    """This node's member of one shard's Raft group.

    Args:
        shard: the shard's number, sent with every message.
        node: this node's id.
        others: the node ids of the other replicas.
        shard_log: the shard's log from the node's journal.
        applied: the last index that the state machine has stored; applying resumes after it.
        apply: called as `apply(index, term, command)` for each committed entry.
        apply_chunked: called as `apply_chunked(index, term, head, body)` for each committed large command, in every
        `pump` until it returns True. It requests those pumps itself. send: called as `send(node_id, message)`; may drop
        the message. wake: requests a `pump` in this loop iteration. role_changed: called after leadership was gained or
        lost. eager: campaign before the other replicas do; set on the shard's preferred leader. lease: whether to trust
        the lease. If false, `lease_until` stays in the past and reads wait for `confirmed`.

    Attributes:
        lease_until: on a leader, the time until which reads may be served locally.
        confirmed: the latest time at which a majority is known to have followed this leader.
    """

    def __init__(
        self,
        shard: int,
        node: str,
        others: Iterable[str],
        shard_log: ShardLog,
        applied: int,
        *,
        apply: Callable[[int, int, bytes], None],
        apply_chunked: ApplyChunked | None = None,
        send: Callable[[str, Message], None],
        wake: Callable[[], None],
        role_changed: Callable[[], None] = lambda: None,
        timing: Timing = DEFAULT_TIMING,
        eager: bool = True,
        lease: bool = True,
    ) -> None:
        others = list(others)
        self.shard = shard
        self.lease_until = NEVER
        self.confirmed = NEVER
        self._apply = apply
        self._apply_chunked = apply_chunked
        self._appending: ChunkedAppend | None = None
        self._wake = wake
        self._role_changed = role_changed
        self._ticked_at = Clock.now()
        # The components must exist first, because the library's constructor evaluates every property of the object.
        self.replicator = Replicator(shard, self, others, send)
        self.follower = Follower(shard, self, send)
        self.elections = Elections(shard, self, others, send)
        self.lease = Lease(others, timing.election_min, used=lease)
        self._transfer = Transfer(shard, self, send)
        first_election_s = timing.election_min * (1.05 if eager else 2.0) if others else 0.0
        super().__init__(node, others, shard_log, applied, timing, first_election_s)

    # -- queries

    @property
    def transferring(self) -> str | None:
        """The target of the leadership transfer in progress, if any. Nothing should be proposed during a transfer."""
        return self._transfer.target

    @property
    def snapshot_wanted(self) -> set[str]:
        """On a leader, the followers that need entries which have been trimmed from the log."""
        return self.replicator.snapshot_wanted

    @property
    def verified(self) -> int:
        """The index up to which the log is known to match the log of this term's leader."""
        return self.follower.verified

    def lag(self) -> dict[str, int]:
        """On a leader, returns the number of entries that each follower has not acknowledged."""
        last = self.log[-1][1]
        return {name: last - self.matched(name) for name in self.nodes} if self.leader else {}

    def may_lead(self, name: str) -> bool:
        """On a leader, returns whether the replica on node `name` could take over once it has the whole log."""
        return self.is_connected(name) and name not in self.learners and name not in self.elections.stopping_peers

    # -- operations

    def propose(self, command: bytes) -> int:
        """Appends an entry to the leader's log and returns its index.

        `apply` is later called with this entry, or with another term's entry at the same index, or not at all.
        """
        if len(command) > PIECE_BYTES:
            return self.propose_large(Body([len(command)], [command]), b"")
        if self._appending is not None:
            self._finish_appending()
        index = self.log[-1][1] + 1
        self.log.add(command, index, self.term)
        return index

    def propose_large(self, body: Body, head: bytes) -> int:
        """Starts appending a large command and returns the index that its last entry will have.

        Nothing else should be proposed while `appending` is true: that appends all remaining chunks at once and blocks
        the event loop.
        """
        if self._appending is not None:
            self._finish_appending()
        self._appending = ChunkedAppend(body, head)
        self._wake()
        return self._appending.last_index_after(self.log[-1][1])

    def _finish_appending(self) -> None:
        assert self._appending is not None
        self._appending.finish(self.log, self.term)
        self._appending = None

    @property
    def appending(self) -> bool:
        """Whether a large command is only partly in the log."""
        return self._appending is not None

    def confirm(self) -> None:
        """Sends a heartbeat now to confirm leadership. `confirmed` advances once a majority has responded."""
        if self.leader:
            self.replicator.heartbeat()

    def transfer(self, target: str) -> None:
        """Transfers leadership as soon as `target` has the whole log. Nothing should be proposed until then."""
        if self._transfer.begin(target):
            self._wake()

    def connected(self, name: str) -> None:
        self.replicator.link_up(name)
        self.link_up(name)

    def disconnected(self, name: str) -> None:
        self.replicator.link_down(name)
        self.follower.link_down(name)
        self.elections.link_down(name)
        self.link_down(name)

    def installed(self, index: int, term: int) -> None:
        """Adjusts the log after the state machine was replaced by a snapshot that ends at `index`.

        If the log contains that entry, the entries after it are kept, because they may have been acknowledged.
        Otherwise the log is discarded (Raft, figure 13, step 6).
        """
        if self.log.term_at(index) == term:
            self.log.trim(index)
            self.log.durable = max(self.log.durable, index)
        else:
            self.log.reset(index, term)
            self.follower.verified = index
        self.jump_to(index)
        self._wake()

    def start_over(self) -> None:
        """Empties the log after the state machine lost its data. The replica rejoins as a learner (see `rejoin`)."""
        if self.leader:
            candidates = [name for name in self.nodes if self.may_lead(name)]
            if candidates:
                self.elections.name_transferee(max(candidates, key=self.matched))
            self.resign()
        self.log.lose()
        if self.votes:
            self.log.set_voter_status(VoterStatus.LEARNER)
        self.jump_to(1)
        self.follower.start_over()
        self.elections.prevotes = None
        self._wake()

    # -- timers

    def tick(self) -> None:
        """Drives elections, heartbeats and timeouts. Call it every few tens of milliseconds."""
        now = Clock.now()
        stalled_s, self._ticked_at = now - self._ticked_at, now
        if stalled_s > self.timing.election_min / 2:
            self._recover_from_stall(stalled_s)
            return
        if not self.leader:
            self.elections.tick(now)
            return
        if self.nodes:
            self.leader_tick()
            self.replicator.announce_commit()
        if self._transfer.expired(now):
            self._wake()

    def _recover_from_stall(self, stalled_s: float) -> None:
        """Postpones campaigning and stepping down after this process stalled (a very large entry, a paused machine).

        Messages that arrived during the stall have not been read yet. The lease is not extended.
        """
        self.election_deadline = max(self.election_deadline, Clock.now() + self.timing.election_min / 2)
        self.discount_stall(stalled_s)

    # -- the pump, which runs once in every loop iteration in which the replica has work

    def pump(self) -> None:
        """Runs `advance` and then `feed`.

        Raises:
            Exception: whatever escaped `apply`; the node must stop.
        """
        self.advance()
        self.feed()

    def advance(self) -> None:
        """Advances the commit index and applies committed entries. Propagates exceptions from `apply`."""
        if self.leader:
            self.move_commit()
        self.apply_committed()

    def promise(self, index: int) -> None:
        """Declares that committed entries up to `index` are acknowledged to clients before they are applied here.

        The lease is suspended until they are applied, which makes it safe for followers to apply them.
        """
        self.lease_until = NEVER
        self.replicator.promised = index

    def feed(self) -> None:
        """On a leader, sends the followers the entries that they lack."""
        if self.leader:
            if self._appending is not None and self._transfer.target is None:
                self._append_chunks(self._appending)
            self.replicator.feed()
            if self._transfer.target is not None and self._transfer.is_due:
                self._give_up_lease()
                self._transfer.send_timeout_now()

    def _append_chunks(self, chunked: ChunkedAppend) -> None:
        over, more = chunked.advance(self.log, self.term, self.commit)
        if over:
            self._appending = None
        if over or more:
            self._wake()

    def apply_committed(self) -> None:
        """Applies committed entries, up to about `APPLY_BYTES`. Propagates exceptions from `apply`."""
        if self.commit == self.applied:
            return
        shard_log, apply, budget = self.log, self._apply, APPLY_BYTES
        index, commit, base = self.applied, self.commit, shard_log[0][1]
        while index < commit:
            if budget <= 0:
                self._wake()
                break
            command, _, term = shard_log[index + 1 - base]
            if command[0] < PIECE:
                apply(index + 1, term, command)
            elif command[0] == LAST and not self._apply_large_slice(index + 1, term):
                break  # the work that it waits for wakes this replica
            index += 1
            self.applied = index
            budget -= len(command)
        if self.leader and self.lease_until == NEVER:
            self._refresh_lease()

    def _apply_large_slice(self, index: int, term: int) -> bool:
        """Applies one slice of a large command and returns whether the command is complete."""
        head, body = collect(self.log, index)
        if not head:
            self._apply(index, term, b"".join(body))
            return True
        assert self._apply_chunked is not None
        return self._apply_chunked(index, term, head, body)

    def durable_advanced(self) -> None:
        """Sends the messages that were waiting for log entries, or the term and vote, to become durable."""
        self.elections.durable_advanced()
        self.follower.durable_advanced()
        if self.leader and self._has_work():
            self._wake()

    # -- the lease

    def _refresh_lease(self) -> None:
        self.confirmed = self.lease.confirmed()
        if self.readable:
            until = self.lease.until(self.term, self.confirmed)
            self.lease_until = self.lease_until if until is None else until

    def _give_up_lease(self) -> None:
        self.lease.give_up(self.term)
        self.lease_until = NEVER

    # -- callbacks from the library

    def outgoing(self, name: str, message: dict[str, Any]) -> None:
        """Translates a message of the library into respkv's, which is held until the state it reflects is durable."""
        kind = message["type"]
        if kind == "next_node_idx":
            self.follower.acknowledge(name, message["next_node_idx"])
        elif kind == "request_vote":
            self.elections.ask(name, message["term"], message["last_log_index"], message["last_log_term"])
        elif kind == "response_vote":
            self.elections.vote(name, message["term"])

    def heartbeat(self) -> None:
        self.replicator.heartbeat()

    def on_role_change(self) -> None:
        self.lease_until = self.confirmed = NEVER
        self.lease.start_over()
        self._transfer.target = None
        self._appending = None
        self.replicator.start_over()
        self._role_changed()
        self._wake()

    # -- messages from other replicas

    def receive(self, name: str, message: GroupMessage) -> None:
        """Handles a message from the replica on node `name`. Messages from nodes outside the group are dropped.

        Raises:
            LogDivergence: the sender contradicts an applied entry; the node must stop.
        """
        if name in self.nodes and self.log.voter_status <= VoterStatus.LEARNER:
            _RECEIVERS[message.kind](self, name, message)
            if message.kind != ACK or not self.leader:  # `_on_ack` wakes a leader only if it has work
                self._wake()

    def _on_append(self, name: str, message: Append) -> None:
        if message.term < self.term:
            self.follower.refuse(name, message.sent)
            return
        self.elections.leader_heard()
        self.follower.on_append(name, message)

    def _on_ack(self, name: str, message: Ack) -> None:
        term, next_index, sent = message.term, message.next_index, message.sent
        success, reset = message.success, message.reset
        if term > self.term:
            self.step_down(term)
            return
        if term != self.term or not self.leader or next_index > self.log[-1][1] + 1 or not (success or reset):
            return
        self.replicator.acknowledged(name, next_index, sent, success=success, reset=reset)
        has_lease = self.lease_until > Clock.now()
        if self.lease.record_ack(name, sent):
            self._refresh_lease()
        if self._has_work() or self.next[self.nodes[name]] <= self.log[-1][1] or not has_lease:
            self._wake()

    def _on_stopping(self, name: str) -> None:
        self.elections.stopping_peers.add(name)
        self._transfer.give_up(name)

    def _has_work(self) -> bool:
        """On a leader, advances the commit index after more entries became durable, and returns whether a `pump` is
        needed.

        An acknowledgement that completes no majority does not need one.
        """
        self.move_commit()
        return self.commit > self.applied or self._appending is not None or self._transfer.target is not None


_RECEIVERS: dict[int, Callable[[Group, str, Any], None]] = {
    APPEND: Group._on_append,
    ACK: Group._on_ack,
    VOTE: lambda group, name, message: group.elections.on_vote(name, message),
    VOTED: lambda group, name, message: group.elections.on_voted(name, message),
    PREVOTE: lambda group, name, message: group.elections.on_prevote(name, message),
    PREVOTED: lambda group, name, message: group.elections.on_prevoted(name, message),
    TIMEOUT_NOW: lambda group, name, message: group.elections.on_timeout_now(name, message),
    STOPPING: lambda group, name, _: group._on_stopping(name),
    EXTEND_TIMEOUT: lambda group, name, message: group.elections.on_extend_timeout(name, message),
}
