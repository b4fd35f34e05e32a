"""Estimates how long keys have been idle, for OBJECT IDLETIME and eviction, at no cost to reads and writes.

The storage engine estimates when each key was last written (`Reader.written_ms`). An idle time may be too short, but
never too long.

TOUCH and RESTORE IDLETIME are recorded per key, for up to `_NOTES_MAX` keys. Other uses are recorded separately
(`respkv.keyspace.usage`): under an LRU policy, and from the first request for an idle time on.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from respkv.storage.engine import Reader

_NOTES_MAX: Final = 10_000
_MARK_EVERY_MS: Final = 1000


class IdleTimes:
    """The last-use times of one shard's keys, in milliseconds on the clock that timestamps its Raft entries."""

    def __init__(self, engine: Reader) -> None:
        self._engine = engine
        self._notes: dict[bytes, tuple[int, int]] = {}  # key -> time of use, time of recording

    def observe(self) -> None:
        """Makes the storage engine record its current file offset with the timestamp of the last applied Raft entry. It
        estimates write times from these samples. Call this about once a second."""
        self._engine.mark_time()

    def note(self, key: bytes, used_ms: int, now_ms: int) -> None:
        """Records at time `now_ms` that `key` was last used at `used_ms`."""
        notes = self._notes
        if len(notes) >= _NOTES_MAX:
            for old in list(notes)[: _NOTES_MAX // 2]:
                del notes[old]
        notes.pop(key, None)
        notes[key] = (used_ms, now_ms)

    def forget(self, keys: Iterable[bytes]) -> None:
        """Drops the recorded uses of `keys`, which were written or deleted."""
        if self._notes:
            for key in keys:
                self._notes.pop(key, None)

    def clear(self) -> None:
        self._notes.clear()

    def used_ms(self, key: bytes) -> int:
        """When `key`, which must be stored, was last written or recorded as used."""
        return self.used_ms_of([key])[0]

    def noted_ms(self, key: bytes) -> int:
        """When the last use of `key` was recorded by `note`; 0 if it was not."""
        return self._notes.get(key, (0, 0))[1]

    def used_ms_of(self, keys: list[bytes]) -> list[int]:
        """The `used_ms` of each of `keys`. This is faster than one call per key."""
        written = self._engine.written_ms(keys)
        return list(map(self._with_note, keys, written)) if self._notes else written

    def _with_note(self, key: bytes, written_ms: int) -> int:
        used_ms, noted_ms = self._notes.get(key, (0, 0))
        return used_ms if written_ms <= noted_ms + _MARK_EVERY_MS else written_ms
