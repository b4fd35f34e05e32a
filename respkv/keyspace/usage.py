"""Tracks how recently or how often keys are used. The data is kept only for `maxmemory-policy` or OBJECT IDLETIME.

A *use* is a read or a write by a command that does more than inspect the key. `Recency` records the time of the last
one. `Frequency` counts them like Redis's LFU: a logarithmic 8-bit counter that is decremented for every
`lfu-decay-time` minutes without use.

Both keep two generations of keys, of up to `GENERATION_MAX` each: when the newer one is full, it replaces the older
one, whose records move to a `_CompactTable` if the shard has many keys. A key without a record counts as unused since
its last write (`respkv.keyspace.idle`). Uses are not replicated, as in Redis, so a new leader starts without records.
"""

from __future__ import annotations

import random
from array import array
from collections.abc import Callable, Iterable
from typing import Any, Final
from zlib import crc32

GENERATION_MAX: Final = 200_000
LFU_INIT: Final = 5
LFU_MAX: Final = 255
NEVER: Final = 1 << 62
_MINUTE_MS: Final = 60_000
_COMPACTED_MAX: Final = 10_000  # per call of `advance`
_VALUE_BITS: Final = 43
_VALUE_MASK: Final = (1 << _VALUE_BITS) - 1

CounterUpdate = tuple[bytes, int | None]
"""A key with its new LFU counter, or with None for one more use."""


class _CompactTable:
    """A lossy map from keys to positive integers, in 8 to 16 bytes per key of the shard.

    An entry has 21 bits of the key's hash and the value. A key has two positions, and displaces the lower value.
    """

    def __init__(self) -> None:
        self._entries = array("Q", (0, 0))

    def reserve(self, key_count: int) -> None:
        while len(self._entries) < key_count:
            self._entries *= 2  # one more bit of the hash then selects a half, and both have the entry

    def _locate(self, key: bytes) -> tuple[int, int]:
        """Returns the position that has the key or that it would take, and its entry without the value."""
        entries, checksum = self._entries, crc32(key)
        at, tag = checksum & len(entries) - 1, checksum >> 11
        first, second = entries[at], entries[at ^ 1]
        if first >> _VALUE_BITS != tag and (second >> _VALUE_BITS == tag or second & _VALUE_MASK < first & _VALUE_MASK):
            at ^= 1
        return at, tag << _VALUE_BITS

    def put(self, key: bytes, value: int) -> None:
        at, tag = self._locate(key)
        self._entries[at] = tag | value & _VALUE_MASK

    def get(self, key: bytes) -> int | None:
        at, tag = self._locate(key)
        value = self._entries[at] ^ tag
        return value if 0 < value <= _VALUE_MASK else None


class Usage:
    """The base of `Recency` and `Frequency`: one integer per recently used key."""

    complete_since_ms: int | None = None
    """From when on every use is recorded. None until an idle time is requested, and always for `Frequency`."""

    def __init__(self) -> None:
        self.now_ms = 0
        """The current time in milliseconds. The node calls `advance` periodically."""
        self._new: dict[bytes, int] = {}
        self._old: dict[bytes, int] = {}
        self._retired: dict[bytes, int] = {}  # the generation that is being compacted
        self._compact: _CompactTable | None = None

    def __bool__(self) -> bool:
        """Whether any use has been recorded."""
        return bool(self._new or self._old)

    def note(self, key: bytes) -> None:
        """Records a use of `key` at the current time, `self.now_ms`."""
        raise NotImplementedError

    def note_all(self, keys: Iterable[bytes], exists: Callable[[bytes], bool]) -> None:
        """Records that a command uses `keys`. `exists` returns whether a key existed before the command."""
        raise NotImplementedError

    def note_unseen_writes(self, keys: Iterable[bytes]) -> None:
        """Records that `keys` were written by commands that this replica has not executed."""

    def recording_uses(self, get: Callable[[int, bytes], Any]) -> Callable[[int, bytes], Any]:
        """Wraps the key lookup `get(slot, key)` so that each call records a use of `key`, if it finds the key.

        False means that the read must be repeated as an ordinary GET command, which records the use itself.
        """

        def noted(slot: int, key: bytes) -> Any:
            value = get(slot, key)
            if value is not False and value is not None:
                self.note(key)
            return value

        return noted

    def recording_hits(self, get_cached: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
        """Works like `recording_uses` for a lookup in the read cache."""

        def noted(key: bytes) -> Any:
            value = get_cached(key)
            if value is not None:
                self.note(key)
            return value

        return noted

    def advance(self, now_ms: int) -> None:
        self.now_ms = now_ms

    def compact(self, key_count: int) -> None:
        """Moves some retired records to the compact table. Call it periodically, with the shard's number of keys."""
        retired = self._retired
        if self._compact is None and key_count < GENERATION_MAX // 2:  # nearly all retired keys are gone
            retired.clear()
        if retired:
            table = self._compact = self._compact or _CompactTable()
            table.reserve(key_count)
            for _ in range(min(len(retired), _COMPACTED_MAX)):
                key, value = retired.popitem()
                if key not in self._old:
                    table.put(key, value)
            if not retired:
                retired.clear()  # releases its memory

    def _rotate(self) -> None:
        self._retired, self._old, self._new = self._old, self._new, {}

    def _lookup(self, key: bytes) -> int | None:
        for generation in (self._new, self._old, self._retired):
            if (value := generation.get(key)) is not None:
                return value
        return None if self._compact is None else self._compact.get(key)


class Recency(Usage):
    """Records when keys were last used, for the `*-lru` policies and for idle times."""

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
        self._retired.pop(key, None)
        if self._compact is not None and self._compact.get(key):
            self._compact.put(key, 0)

    def note_unseen_writes(self, keys: Iterable[bytes]) -> None:
        if self:  # the time of the write is later than the record
            for key in keys:
                self.forget(key)

    def last_possible_use_ms(self, key: bytes, now_ms: int, known_at_ms: int) -> int:
        """Returns the latest time at which `key` may have been used, or 0 if it has not been since `known_at_ms`."""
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

    def note_all(self, keys: Iterable[bytes], exists: Callable[[bytes], bool]) -> None:
        for key in keys:
            self.note(key)

    def used_ms(self, key: bytes) -> int:
        """When `key` was last used, in milliseconds; 0 if that is unknown."""
        return self._lookup(key) or 0


class Frequency(Usage):
    """Counts uses, for the `*-lfu` policies. A key's integer is `minute_of_last_use << 8 | counter`."""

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

    def note_all(self, keys: Iterable[bytes], exists: Callable[[bytes], bool]) -> None:
        self.update(self.updates_of(keys, exists))

    @staticmethod
    def updates_of(keys: Iterable[bytes], exists: Callable[[bytes], bool]) -> list[CounterUpdate]:
        """As in Redis, creating a key does not increment its counter, and it inherits nothing from a deleted one."""
        return [(key, None if exists(key) else LFU_INIT) for key in keys]

    def update(self, updates: Iterable[CounterUpdate]) -> None:
        for key, count in updates:
            if count is None:
                self.note(key)
            else:
                self.set_count(key, count)

    def set_count(self, key: bytes, count: int) -> None:
        """Sets the counter of `key`, as of `now_ms`."""
        if len(self._new) >= GENERATION_MAX:
            self._rotate()
        self._new[key] = self.now_ms // _MINUTE_MS << 8 | count

    def count(self, key: bytes, written_ms: int | None = None) -> int:
        """The counter of `key` after decay. Without a record, it was `LFU_INIT` at `written_ms`, by default now."""
        value = self._lookup(key)
        if value is None:
            if written_ms is None:
                return LFU_INIT
            value = written_ms // _MINUTE_MS << 8 | LFU_INIT
        return max(0, (value & LFU_MAX) - max(0, self.now_ms // _MINUTE_MS - (value >> 8)) // self.decay_minutes)
