"""Tracks when the waiters in XREADGROUP with CLAIM may find an idle entry, which happens without a write.

A key's *claim time* is the earliest time at which that holds for one of its waiters. It is comparable with the delivery
times of pending entries. One that is too early costs an execution, but no log entry.
"""

from __future__ import annotations

from math import inf


class ClaimTimes:
    """The claim times of one shard's keys. Like the wait queues, they change during executions."""

    def __init__(self) -> None:
        self._times_ms: dict[bytes, int] = {}
        self._earliest_ms: float = inf  # a lower bound, so that a tick need not visit the keys
        self._undo_log: dict[bytes, int | None] = {}  # the times from before the last execution

    def get(self, key: bytes) -> int | None:
        return self._times_ms.get(key)

    def set(self, key: bytes, at_ms: int | None) -> None:
        """Replaces the claim time of `key`. None removes it."""
        if at_ms != (earlier_ms := self._times_ms.get(key)):
            self._undo_log.setdefault(key, earlier_ms)
            self._store(key, at_ms)

    def _store(self, key: bytes, at_ms: int | None) -> None:
        if at_ms is None:
            self._times_ms.pop(key, None)
        else:
            self._times_ms[key], self._earliest_ms = at_ms, min(at_ms, self._earliest_ms)

    def due(self, now_ms: int) -> list[bytes]:
        """Returns the keys whose claim time has come."""
        if self._earliest_ms > now_ms:
            return []
        self._earliest_ms = min(self._times_ms.values(), default=inf)
        return [key for key, at_ms in self._times_ms.items() if at_ms <= now_ms]

    def keep(self) -> None:
        """Makes the changes of the last execution final."""
        self._undo_log.clear()

    def roll_back(self) -> None:
        """Undoes the changes of the last execution, unless they were kept."""
        while self._undo_log:
            self._store(*self._undo_log.popitem())
