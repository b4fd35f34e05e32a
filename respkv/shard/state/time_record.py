"""The *time record*, which carries the time of a shard that is ahead across restarts.

The log's time (`respkv.shard.state.clock`) is kept in memory, so a restarted replica would continue from its last
entry. While the shard is ahead and has expiries, its leader therefore stores the shard time and the time of day in a
system record. A new leader adds the time of day that has passed since then.

That may also be a correction of the wall clocks while the nodes were down, which must expire no key. So the record is
ignored once the time of day has reached its shard time, and at most `_ELAPSED_MS_MAX` is added.

| bytes | field    | encoding           |
| ----- | -------- | ------------------ |
| 8     | shard_ms | i64, little endian |
| 8     | unix_ms  | i64, little endian |
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

from respkv.shard.state.clock import SLEW

NAME: Final = b"shard-time"
_FORMAT: Final = Struct("<qq")
_ELAPSED_MS_MAX: Final = 3_600_000
_DRIFT_MS_MAX: Final = 200
_RENEWAL_MS_MIN: Final = 5000  # the key of a system record takes 64 KiB


class TimeRecord(NamedTuple):
    """The shard time `shard_ms` at the time of day `unix_ms`."""

    shard_ms: int = 0
    unix_ms: int = 0

    @classmethod
    def from_bytes(cls, content: bytes) -> TimeRecord:
        return cls(*_FORMAT.unpack(content)) if content else cls()

    def to_bytes(self) -> bytes:
        return _FORMAT.pack(*self)

    def shard_ms_at(self, unix_ms: int) -> int:
        """Returns the time that the shard has reached at the time of day `unix_ms`, or 0 if that is unknown."""
        if not self.unix_ms <= unix_ms < self.shard_ms:
            return 0
        return self.shard_ms + int(min(unix_ms - self.unix_ms, _ELAPSED_MS_MAX) * (1 - SLEW))

    def is_outdated_by(self, current: TimeRecord) -> bool:
        """Whether the record mispredicts the `current` times, or a tenth of the period that it covers has passed."""
        covered_ms = min(self.shard_ms - self.unix_ms, _ELAPSED_MS_MAX)
        elapsed_ms = current.unix_ms - self.unix_ms
        drift_ms = current.shard_ms - self.shard_ms - elapsed_ms * (1 - SLEW)
        return abs(drift_ms) > _DRIFT_MS_MAX or elapsed_ms > max(covered_ms // 10, _RENEWAL_MS_MIN)
