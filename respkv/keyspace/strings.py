"""In-memory state that a replica keeps about strings that were modified in place.

The state of a key is valid only for one record version of its stored value (`Reader.value_version`). Any later write to
the key invalidates that state, except a change of expiry, and so does a Bitcask merge that moves the value.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from respkv.storage.engine import Reader
from respkv.storage.overlay import WHOLE_BYTES_MAX

_RAW_MAX: Final = 10_000


class LargeStringCache:
    """Keeps large strings of up to `WHOLE_BYTES_MAX` in the read cache, for commands such as PFADD and SETBIT."""

    def __init__(self, engine: Reader) -> None:
        self._engine = engine

    def get(self, key: bytes) -> bytearray | None:
        """Returns the cached value of `key`; None if it is not cached or is out of date."""
        string = self._engine.cache.get_large(key, self._engine.value_version(key))
        return string if isinstance(string, bytearray) else None

    def take(self, key: bytes) -> bytearray | None:
        """Works like `get`, and removes the value so that the caller can change it."""
        if (string := self.get(key)) is not None:
            self._engine.cache.drop_large(key)
        return string

    def hold(self, key: bytes, string: bytearray) -> None:
        """Caches `string`, which must be the value of `key` as of the last applied Raft entry."""
        if len(string) <= WHOLE_BYTES_MAX and (version := self._engine.value_version(key)) is not None:
            self._engine.cache.add_large(key, version, string, string.__alloc__())


class RawStrings:
    """Tracks the short strings whose OBJECT ENCODING is `raw`, as in Redis after APPEND, SETRANGE, SETBIT, BITFIELD or
    BITOP. The encoding of other strings follows from their value."""

    def __init__(self, engine: Reader) -> None:
        self._engine = engine
        # The versions of the entry that stored each key. Only its hash is kept, because a key may have 64 KiB.
        self._entries: dict[int, Container[int]] = {}

    def note(self, keys: Iterable[bytes]) -> None:
        """Records that the log entry just applied has stored `raw` strings under `keys`."""
        entries = self._entries
        entries.update(dict.fromkeys(map(hash, keys), self._engine.appended_versions()))
        if len(entries) > _RAW_MAX:
            for old in list(entries)[: -_RAW_MAX // 2]:  # in bulk, because finding a dict's oldest key is slow
                del entries[old]

    def __contains__(self, key: bytes) -> bool:
        version = self._engine.value_version(key) if hash(key) in self._entries else None
        return version is not None and version in self._entries[hash(key)]
