"""Reads the log objects of a timeline in order, while the archiver adds and merges them.

The name of the next object is known, so the archive is listed only if that object is overdue.

A slow destination takes as long to return an object as the archiver takes to store one, and the archive's id must be
checked after each read. So the objects of a *read batch* are requested concurrently, and share one check.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError, Missing, in_background
from respkv.admin.backup.listing import LogObject, consecutive
from respkv.admin.backup.objects import LABEL, Archive, ArchiveError, BadObject, Block, Label, LogHeader, log_name
from respkv.admin.backup.points import Point, point_at
from respkv.admin.backup.times import format_time
from respkv.system.clock import SYSTEM_CLOCK, Clock

POLL_S: Final = 0.2
"""The pause before a reader asks again for an object that does not exist yet."""
_OVERDUE_S: Final = 7.0  # above the heartbeat of an idle archiver
_BATCH_OBJECTS_MAX: Final = 16
_BATCH_BYTES: Final = 64 << 20  # estimated from the previous batch, because unlisted objects have no known size


class Discontinued(ArchiveError):
    """The archive will never have the next log object. The message says why."""


def archive_id(archive: Archive) -> str:
    """Raises `ArchiveError` and `DestinationError`."""
    try:
        return archive.read(LABEL, Label)[0].id
    except Missing:
        raise BadObject(LABEL, "is missing; a running archiver writes it again within a minute") from None


class Tail:
    """Reads a timeline from the first log object that may have entries from the restorable time `from_us` on.

    Stops at any newer timeline; with `is_timeline_chosen`, only at a continuation. Every method may raise
    `ArchiveError` and `DestinationError`.
    """

    def __init__(
        self, catalog: Catalog, timeline: int, from_us: int, *, is_timeline_chosen: bool, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self.archive_id = archive_id(catalog.archive)
        self._archive = catalog.archive
        self._catalog = catalog
        self._timeline = timeline
        self._is_timeline_chosen = is_timeline_chosen
        self._now = clock.now
        self._listed = deque(catalog.query(lambda: _logs_from(point_at(catalog, from_us, timeline))))
        self._next = self._listed[0].first  # the number of the first object that has not been read
        self._until_us = from_us
        self._list_at = 0.0
        self._batch_objects = 1
        self._batch: deque[tuple[LogHeader, list[Block]] | None] = deque()  # the next results of `read`

    def read(self) -> tuple[LogHeader, list[Block]] | None:
        """Returns the next log object, or None if there is none yet. A merged object repeats those that it replaces."""
        for may_list in (True, False):
            if self._batch:
                break
            try:
                self._read_batch()
            except Missing:
                if not (may_list and (self._listed or self._now() >= self._list_at) and self.has_more()):
                    break
        return self._batch.popleft() if self._batch else None

    def _read_batch(self) -> None:
        """Reads the next objects up to the first that fails. Only a failure of the first one is raised."""
        count, self._batch_objects = self._batch_objects, 1
        spans = [(log.first, log.last) for log in islice(self._listed, count)]
        spans = spans or [(number, number) for number in range(self._next, self._next + count)]
        first, *later = (partial(self._archive.read_log, log_name(self._timeline, *span)) for span in spans)
        pending = list(map(in_background, later))
        try:
            found = [first()]
        except BadObject as bad:
            self._catalog.bad[bad.name] = bad  # so that its periods show the gap
            raise Discontinued(f"the log has a gap after {format_time(self._until_us)}, because {bad}") from None
        with suppress(ArchiveError, DestinationError):  # the next batch begins with that object
            for each in pending:
                found.append(each.result())
        self._check_id()  # another archive has objects with the same names
        self._batch.extend(found)
        if self._listed:
            for _ in found:
                self._listed.popleft()
            self._list_at = 0.0  # the listing may be old
        else:
            self._list_at = self._now() + _OVERDUE_S
            if len(found) < len(spans):
                self._batch.append(None)  # lets the caller finish its work before the next slow request
        self._next = spans[len(found) - 1][1] + 1
        self._until_us = max(self._until_us, *(header.until_us for header, _ in found))
        largest_bytes = max(sum(len(block.data) for block in blocks) for _, blocks in found)
        self._batch_objects = max(1, min(2 * len(found), _BATCH_OBJECTS_MAX, _BATCH_BYTES // max(1, largest_bytes)))

    def has_more(self) -> bool:
        """Returns whether there is a next log object. Unless that has been read already, it lists the archive."""
        if any(self._batch):
            return True
        self._batch.clear()
        catalog = Catalog(self._archive)
        self._check_id()
        self._list_at = self._now() + _OVERDUE_S
        logs = [log for log in catalog.listing.logs if log.timeline == self._timeline and log.last >= self._next - 1]
        unread = [log for log in logs if log.last >= self._next]
        if not logs or (unread and unread[0].first > self._next):
            raise Discontinued(f"the log has a gap after {format_time(self._until_us)}, because objects are missing")
        self._listed = deque(consecutive(unread)[0] if unread else ())
        if not unread:
            self.check_successors(catalog)
        return bool(unread)

    def _check_id(self) -> None:
        with suppress(BadObject):
            if archive_id(self._archive) != self.archive_id:
                raise Discontinued(f"{self._archive.destination} now holds another archive")

    def check_successors(self, catalog: Catalog) -> None:
        """Raises `Discontinued` if a newer timeline has ended this one."""
        timelines = catalog.timelines() if catalog.listing.last_timeline > self._timeline else {}
        for each in timelines.values():
            if self._timeline in each.continues:
                raise Discontinued(
                    f"timeline {self._timeline} ends at {format_time(self._until_us)}, and timeline {each.number} has "
                    "begun after a gap"
                )
        if not self._is_timeline_chosen and (newest := max(timelines, default=0)) > self._timeline:
            raise Discontinued(
                f"timeline {newest} has begun, and does not continue timeline {self._timeline} (if it belongs to a "
                f"copy of the cluster, add --timeline {self._timeline})"
            )


def _logs_from(point: Point) -> list[LogObject]:
    logs, time_us = point.period.logs, point.time_us
    first = bisect_left(logs, time_us, key=lambda each: each[1].until_us)
    while first and any(cursor.time_us >= time_us for cursor in logs[first - 1][1].cursors.values()):
        first -= 1  # a shard can be ahead of `until_us`
    return point.period.log_objects[first:]
