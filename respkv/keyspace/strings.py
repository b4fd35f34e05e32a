"""In-memory state that a replica keeps about strings that were modified in place.

The state of a key is valid only for one record version of its stored value (`Reader.value_version`). Any later write to
the key invalidates that state, except a change of expiry, and so does a Bitcask merge that moves the value.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from respkv.storage.engine import Reader

_RAW_MAX: Final = 10_000


class LargeStringCache:
    """Caches large strings, so that SETBIT need not read a whole string from disk."""

    def __init__(self, engine: Reader) -> None:
        self._engine = engine
        self._strings: dict[bytes, tuple[int | None, bytearray]] = {}  # the oldest first
        self._bytes = 0
        self._bytes_max = engine.tunables.large_string_cache_bytes

    def take(self, key: bytes) -> bytearray | None:
        """Removes and returns the cached value of `key`; None if it is not cached or is out of date."""
        if key not in self._strings:
            return None
        version, string = self._strings.pop(key)
        self._bytes -= len(string)
        return string if version == self._engine.value_version(key) else None

    def hold(self, key: bytes, string: bytearray) -> None:
        """Caches `string`, which must be the value of `key` as of the last applied Raft entry, and evicts the oldest
        strings if necessary."""
        if len(string) > self._bytes_max:
            return
        self.take(key)
        self._strings[key] = self._engine.value_version(key), string
        self._bytes += len(string)
        while self._bytes > self._bytes_max:
            self.take(next(iter(self._strings)))


class RawStrings:
    """Tracks the short strings whose OBJECT ENCODING is `raw`, as in Redis after APPEND, SETRANGE, SETBIT, BITFIELD or
    BITOP. The encoding of other strings follows from their value."""

    def __init__(self, engine: Reader) -> None:
        self._engine = engine
        self._entries: dict[bytes, Container[int]] = {}  # key -> the versions of the entry that stored it

    def note(self, keys: Iterable[bytes]) -> None:
        """Records that the log entry just applied has stored `raw` strings under `keys`."""
        entries = self._entries
        entries.update(dict.fromkeys(keys, self._engine.appended_versions()))
        if len(entries) > _RAW_MAX:
            for old in list(entries)[: -_RAW_MAX // 2]:  # in bulk, because finding a dict's oldest key is slow
                del entries[old]

    def __contains__(self, key: bytes) -> bool:
        version = self._engine.value_version(key) if key in self._entries else None
        return version is not None and version in self._entries[key]
