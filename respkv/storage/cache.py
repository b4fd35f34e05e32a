"""The storage engine's read cache: string values whose checksums were verified, kept consistent with writes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from respkv.storage.record import STRING, Record

Held = bytes | tuple[int, bytes]
"""A cached string: its value, or (expire_ms, value). The garbage collector does not track such plain tuples."""

ENTRY_BYTES: Final = 180
"""The approximate memory overhead of a cache entry, beyond its key and value."""


class ReadCache:
    """A cache that is emptied whenever it reaches `limit_bytes`, which it may exceed by one entry. 0 disables it.

    Attributes:
        get_cached: returns the cached value of a key, or None.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._values: dict[bytes, Held] = {}
        self._free_bytes = limit_bytes
        self.get_cached: Callable[[bytes], Held | None] = self._values.get

    def __len__(self) -> int:
        return len(self._values)

    def add(self, key: bytes, value: Held) -> None:
        """Caches `value` as the current value of `key`, unless the cache is disabled."""
        if self.limit_bytes:
            if self._free_bytes <= 0:
                self.clear()
            self._values[key] = value
            self._free_bytes -= len(key) + len(value if isinstance(value, bytes) else value[1]) + ENTRY_BYTES

    def changed(self, keys: Iterable[bytes], written: Mapping[bytes, object]) -> None:
        """Updates the cache after `keys` were written. `written` maps keys to their new values, where known.

        A cached key is updated if its new value is a string, given as bytes or as a `Record` with an expiry. Otherwise
        it is evicted.
        """
        values, free_bytes = self._values, self._free_bytes
        for key in filter(values.__contains__, keys):
            new = written.get(key)
            if type(new) is bytes:
                old, values[key] = values[key], new
                free_bytes -= len(new)
            elif type(new) is Record and new.type == STRING and new.expire_ms > 0:
                old, values[key] = values[key], (new.expire_ms, new.value)
                free_bytes -= len(new.value)
            else:
                old = values.pop(key)
                free_bytes += len(key) + ENTRY_BYTES
            free_bytes += len(old if isinstance(old, bytes) else old[1])
        self._free_bytes = free_bytes

    def clear(self) -> None:
        self._values.clear()
        self._free_bytes = self.limit_bytes
