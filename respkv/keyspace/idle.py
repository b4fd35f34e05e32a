"""How long keys have been idle, for OBJECT IDLETIME and eviction, at no cost to reads and writes.

The place of a record tells when it was written: `observe` marks how long the newest data file is at what time. For a
file without marks, from before the start or merged, only the time of its last write is known. So an idle time may be
too short, never too long.

TOUCH and RESTORE IDLETIME are noted by key, up to `_NOTES_MAX`. Unlike in Redis, other reads do not count, and replicas
may differ.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from respkv.storage.engine import Engine

_NOTES_MAX: Final = 10_000
_MARK_EVERY_MS: Final = 1000


class IdleTimes:
    """For the keys of one `Bitcask`. Times are Unix times in milliseconds."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._notes: dict[bytes, tuple[int, int]] = {}  # key to when it was used, and when that was noted

    def observe(self) -> None:
        """To be called about once a second."""
        self._engine.mark_time()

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
        return self.used_ms_of([key])[0]

    def used_ms_of(self, keys: list[bytes]) -> list[int]:
        written = self._engine.written_ms(keys)
        return list(map(self._with_note, keys, written)) if self._notes else written

    def _with_note(self, key: bytes, written_ms: int) -> int:
        used_ms, noted_ms = self._notes.get(key, (0, 0))
        return used_ms if written_ms <= noted_ms + _MARK_EVERY_MS else written_ms
