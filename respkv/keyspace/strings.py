"""What a replica remembers of strings that were changed in place, until anything else writes the key.

Each is kept with where the key's records lie: any other write moves those, but for another expiry, and so does a
merge.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.chain import CHAIN_MIN, base_of
from respkv.storage.bitcask.keydir import locate
from respkv.storage.columns import OFFSET_SHIFT

HELD_BYTES_MAX: Final = 128 << 20
_RAW_MAX: Final = 10_000


def _place(engine: Bitcask, key: bytes) -> int:
    place = engine.buckets[engine.bucket_of(key)].get(key, -1)
    return place if place < CHAIN_MIN else base_of(place)


class HeldStrings:
    """Long strings in memory, up to `HELD_BYTES_MAX`: so SETBIT need not read all of one from disk."""

    def __init__(self, engine: Bitcask) -> None:
        self._engine = engine
        self._strings: dict[bytes, tuple[int, bytearray]] = {}  # the oldest first
        self._bytes = 0

    def take(self, key: bytes) -> bytearray | None:
        """Removes and returns the string that is stored under `key`, if it is here."""
        if key not in self._strings:
            return None
        place, string = self._strings.pop(key)
        self._bytes -= len(string)
        return string if place == _place(self._engine, key) else None

    def hold(self, key: bytes, string: bytearray) -> None:
        """`string` is what is stored under `key`."""
        if len(string) > HELD_BYTES_MAX:
            return
        self.take(key)
        self._strings[key] = _place(self._engine, key), string
        self._bytes += len(string)
        while self._bytes > HELD_BYTES_MAX:
            self.take(next(iter(self._strings)))


class RawStrings:
    """The keys of strings whose OBJECT ENCODING is `raw` although they are short, as in Redis after APPEND, SETRANGE,
    SETBIT, BITFIELD or BITOP. Others follow from the value (`respkv.commands.keys.introspect`)."""

    def __init__(self, engine: Bitcask) -> None:
        self._engine = engine
        self._entries: dict[bytes, range] = {}  # where the records of the entry lie that has stored each of them

    def note(self, keys: Iterable[bytes], entry_bytes: int) -> None:
        """Such strings have just been stored under `keys`, by an entry whose records take so many bytes."""
        entries, file = self._entries, self._engine.files[-1]
        end = locate(file.number, file.length, 0)
        entries.update(dict.fromkeys(keys, range(end - (entry_bytes << OFFSET_SHIFT), end)))
        if len(entries) > _RAW_MAX:
            for old in list(entries)[: -_RAW_MAX // 2]:  # many at once: each search for the oldest takes long
                del entries[old]

    def __contains__(self, key: bytes) -> bool:
        return key in self._entries and _place(self._engine, key) in self._entries[key]
