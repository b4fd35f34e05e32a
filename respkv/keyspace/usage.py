"""Tracks how recently or how often keys are used. The data is kept only for `maxmemory-policy` or OBJECT IDLETIME.

`Recency` records reads; write times are estimated by the storage engine (`respkv.keyspace.idle`). `Frequency` counts
reads and writes like Redis's LFU: a logarithmic 8-bit counter that is decremented for every `lfu-decay-time` minutes
without use.

Both keep two generations of keys, of up to `GENERATION_MAX` each: when the newer one is full, it replaces the older
one. Keys in neither count as unused. Only a shard's leader tracks usage, and a new leader starts with no data.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any, Final

GENERATION_MAX: Final = 200_000
LFU_INIT: Final = 5
LFU_MAX: Final = 255
NEVER: Final = 1 << 62
_MINUTE_MS: Final = 60_000


class Usage:
    """The base of `Recency` and `Frequency`: one integer per recently used key, in two generations."""

    lfu = False
    complete_since_ms: int | None = None
    """From when on every use is recorded. None until an idle time is requested, and always for `Frequency`."""

    def __init__(self) -> None:
        self.now_ms = 0
        """The current time in milliseconds. The node calls `advance` periodically."""
        self._new: dict[bytes, int] = {}
        self._old: dict[bytes, int] = {}

    def __bool__(self) -> bool:
        """Whether any use has been recorded."""
        return bool(self._new or self._old)

    def note(self, key: bytes) -> None:
        """Records a use of `key` at the current time, `self.now_ms`."""
        raise NotImplementedError

    def note_all(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.note(key)

    def recording_uses(self, get: Callable[[int, bytes], Any]) -> Callable[[int, bytes], Any]:
        """Wraps the key lookup `get(slot, key)` so that each call records a use of `key`.

        A call that returns False records nothing. That result means that the read must be repeated as an ordinary GET
        command, which records the use itself.
        """

        def noted(slot: int, key: bytes) -> Any:
            value = get(slot, key)
            if value is not False:
                self.note(key)
            return value

        return noted

    def advance(self, now_ms: int) -> None:
        self.now_ms = now_ms

    def _rotate(self) -> None:
        self._old, self._new = self._new, {}

    def _lookup(self, key: bytes) -> int | None:
        value = self._new.get(key)
        return self._old.get(key) if value is None else value


class Recency(Usage):
    """Records when keys were last read, for the `*-lru` policies and for idle times."""

    def __init__(self) -> None:
        super().__init__()
        self._rotated_ms = 0
        self._lag_ms = 0  # the longest time for which `now_ms` has stood still while the record was complete

    def advance(self, now_ms: int) -> None:
        if self.complete_since_ms is not None:
            self._lag_ms = max(self._lag_ms, now_ms - self.now_ms)
        self.now_ms = now_ms

    def begin_complete(self, now_ms: int) -> None:
        """Declares that every use is recorded from now on, and that earlier ones may be missing."""
        self.complete_since_ms, self.now_ms, self._lag_ms = now_ms, now_ms, 0

    def forget(self, key: bytes) -> None:
        self._new.pop(key, None)
        self._old.pop(key, None)

    def last_possible_use_ms(self, key: bytes, now_ms: int, known_at_ms: int) -> int:
        """Returns the latest time at which `key` may have been read, or 0 if it has not been since `known_at_ms`."""
        if self.complete_since_ms is None:
            return now_ms
        used_ms = self.used_ms(key)
        if known_at_ms < self.complete_since_ms:
            used_ms = max(used_ms, self.complete_since_ms)
        return used_ms and used_ms + max(self._lag_ms, now_ms - self.now_ms)

    def _rotate(self) -> None:
        if self.complete_since_ms is not None:  # the uses in the older generation are lost
            self.complete_since_ms = max(self.complete_since_ms, self._rotated_ms)
        self._rotated_ms = self.now_ms
        super()._rotate()

    def note(self, key: bytes) -> None:
        if len(self._new) >= GENERATION_MAX:
            self._rotate()
        self._new[key] = self.now_ms

    def used_ms(self, key: bytes) -> int:
        """When `key` was last read, in milliseconds; 0 if that is unknown."""
        return self._lookup(key) or 0


class Frequency(Usage):
    """Counts uses, for the `*-lfu` policies. A key's integer is `minute_of_last_use << 8 | counter`."""

    lfu = True

    def __init__(self) -> None:
        super().__init__()
        self.log_factor = 10
        """Redis's `lfu-log-factor`: an increment takes about this many uses for each step that the counter is above
        `LFU_INIT`."""
        self.decay_minutes = 1
        """Redis's `lfu-decay-time`: the minutes without use per decrement. `NEVER` disables decay."""

    def note(self, key: bytes) -> None:
        count = self.count(key)
        above = max(0, count - LFU_INIT)
        if count < LFU_MAX and random.random() * (above * self.log_factor + 1) < 1:
            count += 1
        self.set_count(key, count)

    def set_count(self, key: bytes, count: int) -> None:
        """Sets the counter of `key`, as of `now_ms`."""
        if len(self._new) >= GENERATION_MAX:
            self._rotate()
        self._new[key] = self.now_ms // _MINUTE_MS << 8 | count

    def count(self, key: bytes) -> int:
        """The counter of `key` after decay; `LFU_INIT` for an unknown key."""
        value = self._lookup(key)
        if value is None:
            return LFU_INIT
        return max(0, (value & LFU_MAX) - (self.now_ms // _MINUTE_MS - (value >> 8)) // self.decay_minutes)
