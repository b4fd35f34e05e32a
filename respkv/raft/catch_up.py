"""Paces the log entries that a leader sends to a new replica, which lacks all writes since its snapshot.

Sent at full speed, that backlog would block the receiver's event loop for hundreds of milliseconds at a time, and take
a whole core and much of the disk from the clients. No commit waits for a non-voter, so the leader spreads the backlog
over a few seconds instead.

The leader does not limit the rate. It keeps the replica a number of entries behind the end of the log, and shrinks that
number to zero, so the replica catches up however fast new entries are appended.
"""

from __future__ import annotations

from typing import Final

from respkv.raft.log import ShardLog

ENTRIES_PER_S: Final = 5000
BYTES_PER_S: Final = 32 << 20
DURATION_MAX_S: Final = 10.0
STEP_S: Final = 0.01  # entries are released in batches, because the receiver syncs its log after each message


class CatchUp:
    """The schedule on which one non-voter receives the entries from `next_index` on."""

    def __init__(self, shard_log: ShardLog, next_index: int, now: float) -> None:
        self._backlog = shard_log.last_index + 1 - next_index
        backlog_bytes = shard_log.bytes * self._backlog / len(shard_log)  # an estimate
        self._duration_s = min(self._backlog / ENTRIES_PER_S + backlog_bytes / BYTES_PER_S, DURATION_MAX_S)
        self._ends_at = now + self._duration_s
        self._step_at = now + STEP_S
        self._limit = next_index - 1

    def limit(self, last_index: int, now: float) -> int:
        """Returns the highest index that may be sent at `now`, when the log ends at `last_index`."""
        if self._duration_s <= STEP_S or now >= self._ends_at:
            return last_index
        if now >= self._step_at:
            self._step_at = now + STEP_S
            self._limit = last_index - int(self._backlog * (self._ends_at - now) / self._duration_s)
        return self._limit
