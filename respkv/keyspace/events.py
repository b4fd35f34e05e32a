"""What commands do to keys, for keyspace notifications and client-side caching.

Classes and names of events are those of Redis's `notify-keyspace-events`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

GENERIC: Final = 1 << 2
STRING: Final = 1 << 3
LIST: Final = 1 << 4
SET: Final = 1 << 5
HASH: Final = 1 << 6
SORTED_SET: Final = 1 << 7
STREAM: Final = 1 << 10
EXPIRED: Final = 1 << 8
EVICTED: Final = 1 << 9
MISS: Final = 1 << 11
NEW: Final = 1 << 14

Event = tuple[int, bytes, bytes]
"""Class, name of the event, key."""
Observed = tuple[list[Event], dict[bytes, bytes], bool]
"""`events`, `writers` and `flushed` of an `Observer`."""


class ObservedKeys(Protocol):
    """The part of `Db` that an `Observer` reads to recognize new and expired keys."""

    def exists(self, key: bytes) -> bool: ...
    def has_record(self, key: bytes) -> bool: ...


class Observer:
    """Gathers what the commands of a run do to one shard's keys, and passes it on when their entry is applied.

    It is `Db.observer` while somebody wants to know.

    events   in order; only those whose class is in the mask `wanted`
    writers  written keys, each with the mark of the client that wrote it; empty if unknown or more than one
    flushed  whether the whole keyspace was emptied
    writer   the mark of the client whose command is being run, or empty
    """

    __slots__ = ("events", "flushed", "wanted", "writer", "writers")

    def __init__(self) -> None:
        self.wanted = 0
        self.clear()

    def committed(self, term: int) -> None:
        """An entry of `term` was applied: takes what was gathered, and clears."""
        raise NotImplementedError

    def missed(self, events: list[Event]) -> None:
        """A read outside of any entry has not found keys."""
        raise NotImplementedError

    def clear(self) -> None:
        self.events: list[Event] = []
        self.writers: dict[bytes, bytes] = {}
        self.flushed = False
        self.writer = b""

    def take(self) -> Observed:
        """Removes and returns what was gathered."""
        observed = self.events, self.writers, self.flushed
        self.clear()
        return observed

    def give(self, observed: Observed) -> None:
        """The inverse of `take`."""
        self.events, self.writers, self.flushed = observed

    def event(self, kind: int, name: bytes, key: bytes) -> None:
        if self.wanted & kind:
            self.events.append((kind, name, key))

    def writing(self, db: ObservedKeys, key: bytes, *, puts: bool) -> None:
        """`key` is about to get a value (`puts`) or to go."""
        writer = self.writer
        if self.writers.setdefault(key, writer) != writer:
            self.writers[key] = b""
        if self.wanted & (EXPIRED | NEW):
            live = db.exists(key)
            if not live and db.has_record(key):
                self.event(EXPIRED, b"expired", key)
            if puts and not live:
                self.event(NEW, b"new", key)

    def putting(self, db: ObservedKeys, keys: Iterable[bytes]) -> None:
        """Plain SETs, for which no function is called, are about to be applied."""
        if not self.wanted:
            self.writers.update(dict.fromkeys(keys, b""))
            return
        seen: set[bytes] = set()
        for key in keys:
            if key not in seen:  # a second put of it does not make it new
                seen.add(key)
                self.writing(db, key, puts=True)
            self.event(STRING, b"set", key)

    def applying(self, keys: Iterable[bytes], *, flushed: bool) -> None:
        """An entry that was run elsewhere writes `keys`."""
        self.flushed = self.flushed or flushed
        self.writers.update(dict.fromkeys(keys, b""))

    def flushing(self) -> None:
        """All keys are about to go."""
        self.flushed = True
        self.writers.clear()
