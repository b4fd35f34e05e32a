"""Records what commands do to keys, for keyspace notifications and client-side caching.

Event classes and names are those of Redis's `notify-keyspace-events`.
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
MODULE: Final = 1 << 13
"""The class of the JSON commands, which belong to a module in Redis."""
NEW: Final = 1 << 14

Event = tuple[int, bytes, bytes]
"""An event's class, its name and the key."""
Observed = tuple[list[Event], dict[bytes, bytes], bool]
"""The `events`, `writers` and `flushed` attributes of an `Observer`."""


class ObservedKeys(Protocol):
    """The part of `Db` that an `Observer` reads to recognize new and expired keys."""

    def exists(self, key: bytes) -> bool: ...
    def has_record(self, key: bytes) -> bool: ...


class Observer:
    """Collects the effects of a write transaction on a shard's keys, and publishes them when its entry is applied.

    A shard has an observer only while a client needs these events.

    Attributes:
        event_mask: the mask of event classes to collect.
        reports_writes: whether clients' writes have effects. If not, only expiry, eviction or misses do.
        events: the collected events, in order.
        writers: each written key, with its writer's client mark; empty if that is unknown or ambiguous.
        flushed: whether a database was flushed.
        writer: the mark of the client whose command is being executed, or empty.
    """

    __slots__ = ("event_mask", "events", "flushed", "reports_writes", "writer", "writers")

    def __init__(self) -> None:
        self.event_mask = 0
        self.reports_writes = True
        self.clear()

    def committed(self, term: int) -> None:
        """Publishes and clears the collected effects, after a log entry of the Raft term `term` was applied."""
        raise NotImplementedError

    def missed(self, events: list[Event]) -> None:
        """Publishes the key-miss events of a read that was served without a log entry."""
        raise NotImplementedError

    def clear(self) -> None:
        self.events: list[Event] = []
        self.writers: dict[bytes, bytes] = {}
        self.flushed = False
        self.writer = b""

    def take(self) -> Observed:
        """Removes and returns the collected effects."""
        observed = self.events, self.writers, self.flushed
        self.clear()
        return observed

    def restore(self, observed: Observed) -> None:
        """Restores effects that `take` has returned."""
        self.events, self.writers, self.flushed = observed

    def event(self, kind: int, name: bytes, key: bytes) -> None:
        if self.event_mask & kind:
            self.events.append((kind, name, key))

    def writing(self, db: ObservedKeys, key: bytes, *, puts: bool) -> None:
        """Called before `key` is written. `puts` is true if it gets a value, and false if it is deleted or only its
        expiry changes."""
        writer = self.writer
        if self.writers.setdefault(key, writer) != writer:
            self.writers[key] = b""
        if self.event_mask & (EXPIRED | NEW):
            live = db.exists(key)
            if not live and db.has_record(key):
                self.event(EXPIRED, b"expired", key)
            if puts and not live:
                self.event(NEW, b"new", key)

    def before_encoded_puts(self, db: ObservedKeys, keys: Iterable[bytes]) -> None:
        """Records the effects of option-less SETs of `keys` that are written directly to storage, bypassing the SET
        command function. Call it before they are written."""
        if not self.event_mask:
            self.writers.update(dict.fromkeys(keys, b""))
            return
        seen: set[bytes] = set()
        for key in keys:
            if key not in seen:  # a second put of it does not make it new
                seen.add(key)
                self.writing(db, key, puts=True)
            self.event(STRING, b"set", key)

    def before_apply(self, keys: Iterable[bytes], *, flushed: bool) -> None:
        """Records the effects of a log entry whose execution was not observed, usually because another node executed
        it. The entry is about to be applied: it writes `keys` and, if `flushed`, flushes a database."""
        self.flushed = self.flushed or flushed
        self.writers.update(dict.fromkeys(keys, b""))
        if flushed:
            self.writers.pop(b"", None)  # the key of the flush's own record

    def flushing(self) -> None:
        """Called before one or all databases are flushed."""
        self.flushed = True
        self.writers.clear()
