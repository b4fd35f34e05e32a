"""What a replica remembers of strings that were changed in place, until anything else writes the key.

Each is kept with where the key's records lie: any other write moves those, but for another expiry, and so does a
merge.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from respkv.storage.engine import Engine

HELD_BYTES_MAX: Final = 128 << 20
_RAW_MAX: Final = 10_000


class HeldStrings:
    """Long strings in memory, up to `HELD_BYTES_MAX`: so SETBIT need not read all of one from disk."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._strings: dict[bytes, tuple[int | None, bytearray]] = {}  # the oldest first
        self._bytes = 0

    def take(self, key: bytes) -> bytearray | None:
        """Removes and returns the string that is stored under `key`, if it is here."""
        if key not in self._strings:
            return None
        stamp, string = self._strings.pop(key)
        self._bytes -= len(string)
        return string if stamp == self._engine.value_stamp(key) else None

    def hold(self, key: bytes, string: bytearray) -> None:
        """`string` is what is stored under `key`."""
        if len(string) > HELD_BYTES_MAX:
            return
        self.take(key)
        self._strings[key] = self._engine.value_stamp(key), string
        self._bytes += len(string)
        while self._bytes > HELD_BYTES_MAX:
            self.take(next(iter(self._strings)))


class RawStrings:
    """The keys of strings whose OBJECT ENCODING is `raw` although they are short, as in Redis after APPEND, SETRANGE,
    SETBIT, BITFIELD or BITOP. Others follow from the value (`respkv.commands.keys.introspect`)."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._entries: dict[
            bytes, Container[int]
        ] = {}  # where the records of the entry lie that has stored each of them

    def note(self, keys: Iterable[bytes]) -> None:
        """Such strings have just been stored under `keys`, by an entry whose records take so many bytes."""
        entries = self._entries
        entries.update(dict.fromkeys(keys, self._engine.appended_stamps()))
        if len(entries) > _RAW_MAX:
            for old in list(entries)[: -_RAW_MAX // 2]:  # many at once: each search for the oldest takes long
                del entries[old]

    def __contains__(self, key: bytes) -> bool:
        stamp = self._engine.value_stamp(key) if key in self._entries else None
        return stamp is not None and stamp in self._entries[key]
