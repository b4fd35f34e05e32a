"""How a follower handles a leader's `APPEND`, and when it responds.

By itself, PySyncObj would truncate a log that matches, accept a commit index beyond the entries that were compared, and
respond before anything is durable. It is therefore given only the entries that the log lacks, following an entry that
is known to match. Its responses are held here until the entries and the term that they reflect are durable.

A follower also commits the durable entries that its leader has *vouched* for. It counts the two copies that the leader
would count. Both were stored in the leader's term, so before either replica voted in a later one.

A follower with missing entries (`respkv.raft.salvage`) asks for the log from the first of them on.

A follower that is catching up may store entries faster than it can apply them, and its log is in memory. So while many
are waiting, it acknowledges only the applied ones, which stops its leader at the end of the replication window.

A halted follower (`respkv.shard.replica.space`) stores no entries, and uses only the ordinary responses:

- It responds to every `APPEND` with success, for the entries that it already has. The leader stays in office and keeps
  its lease. It sends one replication window and then only heartbeats, whereas each rejection would make it resend.
- The entries that it lacks may never fit, although a later one deletes their data. So after `halted_snapshot_after_s`
  it asks for the log from its start, which makes the leader offer snapshots. A leader rewinds that far only for a
  learner, and so a halted replica reports itself as one (`respkv.raft.rejoin`).
- When it resumes, it asks for the entries after its last one.
"""

from __future__ import annotations

from collections.abc import Callable

from respkv.constants.tunables import Tunables
from respkv.raft.log import Entry
from respkv.raft.messages import ACK, Ack, Append, Message
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter

UNAPPLIED_WINDOWS_MAX = 4  # the committed entries that may wait to be applied, in replication windows


class LogDivergence(Exception):
    """A leader contradicts an entry that was already applied. The local state cannot be trusted, and the node must
    stop."""


class Follower:
    """Reconciles a follower's log with its leader's and acknowledges entries once they are durable.

    Args:
        on_entries: called with newly appended entries, which replace any that the log had from their first index on.
        is_apply_paused: returns whether committed entries are only stored for now.

    Attributes:
        verified: the index up to which the log is known to match the current leader's.
        vouched: the term and the index of the latest vouch.
        is_halted: it stores no entries.
        is_behind: it is halted, or has not caught up since it was or since it had no space for a snapshot.
        wants_snapshot: it is halted, and has asked for a snapshot.
        may_apply: false while the state machine cannot store entries. The commit index then does not advance.
    """

    def __init__(
        self,
        shard: int,
        core: PySyncObjAdapter,
        send: Callable[[str, Message], object],
        on_entries: Callable[[list[Entry]], None],
        tunables: Tunables,
        is_apply_paused: Callable[[], bool],
    ) -> None:
        self.verified = 0
        self.vouched = 0, 0
        self.is_halted = self.is_behind = self.wants_snapshot = False
        self.may_apply = True
        self._snapshot_after_s = tunables.halted_snapshot_after_s
        self._ask_at = 0.0  # when a halted follower next asks for a snapshot
        self._must_rewind = False  # the leader has sent entries that were not stored
        self._unapplied_bytes_max = UNAPPLIED_WINDOWS_MAX * tunables.replication_window_bytes
        self._is_apply_paused = is_apply_paused
        self._is_throttled = False  # it acknowledges only applied entries
        self._shard = shard
        self._core = core
        self._send = send
        self._on_entries = on_entries
        self._held: dict[str, tuple[int, int, float]] = {}
        self._echo = 0.0
        self._reject: int | None = None

    def on_append(self, name: str, message: Append) -> None:
        """Handles an `APPEND` from the leader of the current term or a later one.

        Raises:
            LogDivergence: it contradicts an applied entry; the node must stop.
        """
        core, shard_log = self._core, self._core.log
        term, commit, entries = message.term, message.commit, message.entries
        prev, prev_term = message.prev_index, message.prev_term
        if term > core.term or core.leader_id != name:
            self.verified = 0
        self._echo = message.sent
        base, last = shard_log[0][1], shard_log[-1][1]
        if prev < base:  # trimmed entries are committed, so they match
            skip = base - prev
            prev, prev_term, entries = base, shard_log[0][2], entries[skip:]
        self._reject = None
        if self.is_halted:
            entries, commit = [], commit if self.may_apply else 0
        if shard_log.missing and shard_log.lacks_any_to(prev):
            self._reject = min(shard_log.missing)
            entries, commit = [], 0
        elif prev > last or shard_log[prev - base][2] != prev_term:
            self._reject = self._where_to_resume(prev)
            entries, commit = [], 0
        else:
            if shard_log.missing:  # each one among `entries` is restored here, or conflicts and is truncated
                self.restore(entries)
            self.verified = max(self.verified, prev + len(entries))
            commit = min(commit, self.verified)
            entries = self._new_entries(entries)
        self._is_throttled = message.commit > self.verified and self._has_apply_backlog
        if self.is_behind:
            self._choose_response(message.commit)
        previous = shard_log[entries[0][1] - 1 - base if entries else -1]
        core.take(
            name,
            {
                "type": "append_entries",
                "term": term,
                "commit_index": commit,
                "prevLogIdx": previous[1],
                "prevLogTerm": previous[2],
                "entries": entries,
            },
        )
        if entries:
            self._on_entries(entries)

    @property
    def _has_apply_backlog(self) -> bool:
        core = self._core
        unapplied_bytes = core.log.memory_bytes * (core.commit - core.applied) / len(core.log)  # an estimate
        return unapplied_bytes > self._unapplied_bytes_max and not self._is_apply_paused()

    def _choose_response(self, leader_commit: int) -> None:
        """Decides whether a follower that is behind rejects the current `APPEND`, and notes if it has caught up."""
        core = self._core
        if self.is_halted:
            self._reject = None
            if leader_commit > core.applied and core.now() >= self._ask_at:
                self._reject, self._ask_at, self.wants_snapshot = 1, core.now() + self._snapshot_after_s, True
        elif self._must_rewind:
            self._reject, self._must_rewind = self._reject or self.verified + 1, not core.log.state_durable
        elif self._reject is None and self.verified >= leader_commit:
            self.is_behind = False

    @property
    def is_halted_or_resuming(self) -> bool:
        """Whether it is halted, or has yet to tell its leader where its log ends, and so that it needs no snapshot."""
        return self.is_behind and self._must_rewind

    def halt(self) -> None:
        """Stops storing entries."""
        self.is_halted = self.is_behind = self._must_rewind = True
        self._ask_at = self._core.now() + self._snapshot_after_s

    def resume(self) -> None:
        """Stores entries again."""
        self.is_halted = self.wants_snapshot = False
        self.is_behind = not self._core.leader

    def refuse(self, name: str, sent: float) -> None:
        """Rejects an `APPEND` of an earlier term, which tells its sender that a later term exists."""
        self._send(name, Ack(ACK, self._shard, self._core.term, 0, False, False, sent))

    def restore(self, entries: list[Entry]) -> None:
        """Restores the log's missing entries that are among `entries`."""
        shard_log = self._core.log
        if restored := [entry[1] for entry in entries if shard_log.restore(*entry)]:
            self._on_entries(shard_log[min(restored) - shard_log.base_index :])  # one may be a configuration

    def _new_entries(self, entries: list[Entry]) -> list[Entry]:
        """Returns the suffix of `entries` that the log lacks. PySyncObj truncates the log at its first element."""
        shard_log = self._core.log
        base, last = shard_log[0][1], shard_log[-1][1]
        for position, entry in enumerate(entries):
            index = entry[1]
            if index > last:
                return entries[position:]
            if shard_log[index - base][2] != entry[2]:
                self._check_not_applied(index)
                return entries[position:]
        return []

    def _where_to_resume(self, prev: int) -> int:
        """Returns the index from which the leader should resend, after its previous entry `prev` did not match.

        That is the end of the log, or the start of the conflicting term.
        """
        shard_log, applied = self._core.log, self._core.applied
        base, last = shard_log[0][1], shard_log[-1][1]
        if prev > last:
            return last + 1
        self._check_not_applied(prev)
        term = shard_log[prev - base][2]
        while prev > base + 1 and shard_log[prev - 1 - base][2] == term and prev - 1 > applied:
            prev -= 1
        return prev

    def _check_not_applied(self, index: int) -> None:
        if index <= self._core.applied:
            raise LogDivergence(f"shard {self._shard}: the leader's entry {index} contradicts an applied one")

    # -- responses

    def acknowledge(self, name: str, next_index: int) -> None:
        """Responds to the last `APPEND` from leader `name`: rejects it, or acknowledges entries below `next_index`.

        The acknowledgement covers only entries known to match the leader's (`verified`), and is held until they are
        durable.
        """
        log, term, sent = self._core.log, self._core.term, self._echo
        if self._reject is not None:
            if log.state_durable:
                self._send(name, Ack(ACK, self._shard, term, self._reject, False, True, sent))
            return
        # A higher index would make the leader withdraw its offer of a snapshot.
        next_index = 1 if self.wants_snapshot else min(next_index, self.verified + 1)
        if self._is_throttled:
            next_index = min(next_index, self._core.applied + 1)
        if log.state_durable and next_index - 1 <= log.durable:
            self._held.pop(name, None)
            self._send(name, Ack(ACK, self._shard, term, next_index, True, False, sent))
            return
        held = self._held.get(name)
        self._held[name] = (next_index, term, sent)
        if held is not None and held[0] == next_index and log.state_durable:
            # This is a heartbeat while the disk is slow: show that the replica is alive, and report its durable index.
            self._send(name, Ack(ACK, self._shard, term, min(log.durable, self.verified) + 1, True, False, sent))

    def durable_advanced(self) -> None:
        """Sends the held acknowledgements after more of the log, or the term, became durable."""
        if not self._held:
            return
        log, current = self._core.log, self._core.term
        for name, (next_index, term, sent) in list(self._held.items()):
            if term != current:
                del self._held[name]
            elif log.state_durable:
                durable_next = min(log.durable, self.verified) + 1
                if durable_next >= next_index:
                    del self._held[name]
                self._send(name, Ack(ACK, self._shard, term, min(durable_next, next_index), True, False, sent))

    # -- vouches

    def on_vouch(self, name: str, term: int, index: int) -> bool:
        """Notes that the log of leader `name` is durable up to `index`. Returns whether the commit index has advanced.

        Until an `APPEND` of that term has named the leader, `verified` describes the log of an earlier one.
        """
        if term != self._core.term or name != self._core.leader_id:
            return False
        self.vouched = term, index
        return self.commit_vouched()

    def commit_vouched(self) -> bool:
        """Commits the vouched entries that this replica may acknowledge, and returns whether there were any."""
        core, (term, index) = self._core, self.vouched
        if index <= core.commit or term != core.term:
            return False
        index = min(index, core.log.durable, self.verified)
        if index <= core.commit or self.is_behind or not (core.votes and core.log.state_durable):
            return False
        core.commit = index
        return True

    def is_vouched(self, index: int, term: int) -> bool:
        """Whether the leader that has proposed the entry `index` in `term` has vouched for it."""
        return term == self.vouched[0] and index <= self.vouched[1]

    def start_over(self) -> None:
        """Resets the follower's state after its log was lost."""
        self.verified = 0
        self._reject = None
        self._held.clear()

    def link_down(self, name: str) -> None:
        self._held.pop(name, None)
