"""Lists the keys that each moment of an archive changes. It keeps no keys or values.

A migration writes and deletes keys too, so the reader must know the hidden slots and the intents at its start. It gets
them from a base copy, unless a feed cursor says how far back in the log they were written.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.fetching import fetched
from respkv.admin.backup.moments import Moment, Moments, ShardState
from respkv.admin.backup.objects import Block, LogHeader
from respkv.admin.backup.points import Point, Warn, point_at
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.sequencer import flushed_databases
from respkv.admin.backup.tail import Tail
from respkv.commands.core.glob import key_matcher
from respkv.keyspace.system import client_key
from respkv.storage.record import TOMBSTONE_FIELD

_CURSOR: Final = re.compile(r"(\w+)-(\d{1,6})-(\d{1,17})-(\d{1,12})-(\d{1,17})", re.ASCII)
_LAST_ORDINAL: Final = 10**12 - 1


class FeedCursor(NamedTuple):
    """Identifies the event with the number `ordinal` in a moment, whatever the selection. See `Moment.origin_us`."""

    archive_id: str
    timeline: int
    time_us: int
    ordinal: int
    origin_us: int

    def __str__(self) -> str:
        return f"{self.archive_id}-{self.timeline}-{self.time_us}-{self.ordinal}-{self.time_us - self.origin_us}"

    @classmethod
    def parse(cls, text: str) -> FeedCursor:
        """Raises ValueError."""
        if not (found := _CURSOR.fullmatch(text)):
            raise ValueError(f"{text!r} is not a cursor of `respkv backup changes`")
        timeline, time_us, ordinal, back_us = map(int, found.groups()[1:])
        return cls(found[1], timeline, time_us, ordinal, time_us - back_us)


class Event(NamedTuple):
    """A changed key, or a flush, which has no key.

    The `database` of a FLUSHALL is None. `shard` is set if a flush has deleted only the keys of that shard.
    """

    kind: Literal["written", "deleted", "flushed"]
    database: int | None
    key: bytes | None = None
    shard: int | None = None


class Feed:
    """Reads the events in `scope` from the point `start` on, or those `after` a cursor, which has the time of `start`.

    The constructor raises `ArchiveError` and `DestinationError`.

    Attributes:
        tail: supplies the log objects for `events`.
    """

    def __init__(
        self,
        catalog: Catalog,
        start: Point,
        after: FeedCursor | None,
        scope: RestoreScope,
        warn: Warn,
        *,
        is_timeline_chosen: bool,
    ) -> None:
        self._timeline = start.period.timeline
        self._after = (start.time_us, -1 if after is None else after.ordinal)
        self._database, self._matches = scope.database, key_matcher(scope.pattern or b"*")
        states: dict[int, ShardState] = {}
        if after is not None and after.origin_us in start.period:
            origin_us = after.origin_us
        else:
            origin_us = start.period.base_for(start.time_us).contents.from_us
            with fetched(catalog, point_at(catalog, origin_us, self._timeline), warn) as replay:
                deque(replay.shards(), maxlen=0)
                states = replay.states
        self._moments = Moments(states)
        self.tail = Tail(catalog, self._timeline, origin_us, is_timeline_chosen=is_timeline_chosen)

    def events(self, header: LogHeader, blocks: list[Block]) -> Iterator[tuple[FeedCursor, Event]]:
        """Yields the events that the next log object completes."""
        for moment in self._moments.add(header, blocks):
            if moment.time_us < self._after[0]:
                continue
            for ordinal, event in enumerate(_events_of(moment)):
                if (moment.time_us, ordinal) > self._after and self._is_selected(event):
                    cursor = self.tail.archive_id, self._timeline, moment.time_us, ordinal, moment.origin_us
                    yield FeedCursor(*cursor), event

    def cursor_after(self, header: LogHeader) -> FeedCursor | None:
        """Returns the cursor behind all `events` of the last log object, or None if that ends before the start."""
        time_us = header.until_us - 1
        if time_us < self._after[0]:
            return None
        return FeedCursor(
            self.tail.archive_id, self._timeline, time_us, _LAST_ORDINAL, self._moments.origin_us(time_us)
        )

    def _is_selected(self, event: Event) -> bool:
        is_in_database = event.database is None or self._database in (None, event.database)
        return is_in_database and (event.key is None or bool(self._matches(event.key)))


def _flushes_of(moment: Moment) -> Iterator[Event]:
    """Several shards can flush in one moment by chance, so only a cross-shard transaction covers them all."""
    flushes = [each for each in moment.writes if each.cleared]
    is_whole = moment.shard_count == 1 or any(each.is_intent for each in flushes)
    databases: dict[int | None, set[int]] = {}
    for each in flushes:  # up to 0.9.0, several FLUSHDB that empty a shard look like a FLUSHALL, so databases prevail
        databases.setdefault(None if is_whole else each.shard, set()).update(flushed_databases(each.columns) or ())
    for shard, numbers in databases.items():
        yield from (Event("flushed", each, shard=shard) for each in (sorted(numbers) if numbers else (None,)))


def _events_of(moment: Moment) -> Iterator[Event]:
    """Yields the flushes, and then the last event of each key."""
    yield from _flushes_of(moment)
    for writes in moment.writes:
        columns, first = writes.columns, len(writes.cleared)
        fields = columns.fields or [0] * len(columns.keys)
        for key, field in dict(zip(columns.keys[first:], fields[first:], strict=True)).items():
            database, name = client_key(key)
            if database >= 0 and writes.is_visible(key):
                yield Event("deleted" if field == TOMBSTONE_FIELD else "written", database, name)
