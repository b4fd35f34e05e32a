"""How long keys have been idle, for OBJECT IDLETIME and eviction, at no cost to reads and writes.

The place of a record tells when it was written: `observe` marks how long the newest data file is at what time. For a
file without marks, from before the start or merged, only the time of its last write is known. So an idle time may be
too short, never too long.

TOUCH and RESTORE IDLETIME are noted by key, up to `_NOTES_MAX`. Unlike in Redis, other reads do not count, and replicas
may differ.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.chain import newest
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, OFFSET_MASK
from respkv.storage.columns import OFFSET_SHIFT

_MARKS_MAX: Final = 4096  # for one file; then every second one is dropped
_NOTES_MAX: Final = 10_000
_MARK_EVERY_MS: Final = 1000

_Marks = tuple[list[int], list[int]]


class IdleTimes:
    """For the keys of one `Bitcask`. Times are Unix times in milliseconds."""

    def __init__(self, engine: Bitcask) -> None:
        self._engine = engine
        self._marks: dict[int, _Marks] = {}  # file number to lengths of the file, and the clock at each
        self._notes: dict[bytes, tuple[int, int]] = {}  # key to when it was used, and when that was noted

    def observe(self) -> None:
        """To be called about once a second."""
        engine = self._engine
        active = engine.files[-1]
        lengths, clocks = self._marks.setdefault(active.number, ([], []))
        if not lengths or lengths[-1] != active.length:
            lengths.append(active.length)
            clocks.append(engine.clock_ms)
        if len(lengths) > _MARKS_MAX:
            del lengths[::2], clocks[::2]
        if len(self._marks) > len(engine.files):
            kept = {file.number for file in engine.files}
            self._marks = {number: marks for number, marks in self._marks.items() if number in kept}

    def note(self, key: bytes, used_ms: int, now_ms: int) -> None:
        """`key` was last used at `used_ms`, as of now."""
        notes = self._notes
        if len(notes) >= _NOTES_MAX:
            for old in list(notes)[: _NOTES_MAX // 2]:
                del notes[old]
        notes.pop(key, None)
        notes[key] = (used_ms, now_ms)

    def forget(self, keys: Iterable[bytes]) -> None:
        """`keys` were written or are gone."""
        if self._notes:
            for key in keys:
                self._notes.pop(key, None)

    def clear(self) -> None:
        self._notes.clear()

    def used_ms(self, key: bytes) -> int:
        """When `key`, which is stored, was last written or noted to be used."""
        written_ms = self._written_ms(key)
        used_ms, noted_ms = self._notes.get(key, (0, 0))
        return used_ms if written_ms <= noted_ms + _MARK_EVERY_MS else written_ms

    def used_ms_of(self, keys: list[bytes]) -> list[int]:
        """`used_ms` of each of `keys`, faster for thousands."""
        if self._notes:
            return list(map(self.used_ms, keys))
        engine, found = self._engine, []
        buckets, bucket_of, marks = engine.buckets, engine.bucket_of, self._marks
        oldest = {file.number: file.clock_ms for file in engine.files}
        for key in keys:
            location = newest(buckets[bucket_of(key)][key])
            number = location >> NUMBER_SHIFT
            lengths, clocks = marks.get(number, ((), ()))
            position = bisect_right(lengths, location >> OFFSET_SHIFT & OFFSET_MASK)
            found.append(clocks[position] if position < len(lengths) else oldest.get(number, engine.clock_ms))
        return found

    def _written_ms(self, key: bytes) -> int:
        engine = self._engine
        location = newest(engine.buckets[engine.bucket_of(key)][key])
        number, offset = location >> NUMBER_SHIFT, location >> OFFSET_SHIFT & OFFSET_MASK
        lengths, clocks = self._marks.get(number, ((), ()))
        position = bisect_right(lengths, offset)
        if position < len(lengths):
            return clocks[position]
        return next((file.clock_ms for file in engine.files if file.number == number), engine.clock_ms)
