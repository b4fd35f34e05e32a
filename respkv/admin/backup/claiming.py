"""Decides where an archiver goes on in an archive, and refuses it if another archiver is writing there.

It resumes the cluster's own timeline if it can. Otherwise it begins a new one, and records which timelines that
continues. A copy of the cluster has the same history id, or descends from it, so only the logs and the nodes' addresses
tell them apart.

Before its first object, an archiver watches the timeline that it would resume, or all of them if it would begin one.
The timeline of a copy thus cannot keep the cluster's archiver from resuming.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Final

import structlog
from msgspec.structs import replace

from respkv.admin.backup.bases import Head
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.nodes import LogReader, Members, OtherHistory
from respkv.admin.backup.objects import Archive, ArchiveError, BadObject, Cursor, LogHeader, Retention
from respkv.admin.backup.run import Schedule
from respkv.admin.backup.sequencer import Gap, begins_at
from respkv.admin.backup.timelines import Timeline, read_timelines, wait_for_growth
from respkv.admin.backup.upkeep import next_retention
from respkv.admin.client import ClientError
from respkv.fileio.checksum import crc32
from respkv.system.clock import SYSTEM_CLOCK

log = structlog.get_logger()

_DEFAULT_RETENTION_US: Final = 7 * 86400 * 10**6
_UPKEEP_DELAY_US: Final = 600 * 10**6  # how late an archiver may delete or renew a base copy


class _Match(Enum):
    """Whether the cluster is at an address that a timeline records, and has its last entries."""

    NO = auto()
    PRESUMED = auto()  # its logs are trimmed beyond them
    YES = auto()


class Claim:
    """One attempt to take over `archive`. Methods raise `DestinationError` and ClientError if it should be repeated.

    Args:
        start: the header with which a new timeline would begin.
        histories: the cluster's history ids.
    """

    def __init__(
        self,
        archive: Archive,
        members: Members,
        reader: LogReader,
        start: LogHeader,
        histories: tuple[str, ...],
        schedule: Schedule,
    ) -> None:
        self._archive = archive
        self._members = members
        self._reader = reader
        self._start = start
        self._histories = histories
        self._schedule = schedule
        self._gap_reason = ""
        self._listing = Listing.of(archive)
        self._timelines = read_timelines(archive, self._listing)

    def take_over(self, sleep: Callable[[float], None]) -> Head:
        """Returns the head from which a starting archiver goes on. Raises `ArchiveError` if another one is writing."""
        continued: list[Timeline] = []
        head, watched = None, list(self._timelines.values())
        for timeline in reversed(self._timelines.values()):
            if any(timeline.number in each.continues for each in continued):
                continue
            match = self._match(timeline)
            if match is _Match.YES and (head := self._head_of(timeline)) is not None:
                watched = [timeline]
                break
            if match is not _Match.NO:
                continued.append(timeline)
        if patience_s := max((each.patience_s for each in watched), default=0):
            log.info("backup_waiting", reason="another archiver may be writing", seconds=round(patience_s))
        if (rival := wait_for_growth(self._archive, watched, sleep)) is not None:
            raise ArchiveError(
                f"another archiver is writing timeline {rival.number} of {self._archive.destination}; stop it, or "
                "choose another destination, which a copy of a cluster always needs"
            )
        if head is None and self._timelines:
            log.warning("backup_gap", reason=self._gap_reason or "the last timeline cannot be resumed")
        return head or self._new_timeline(continued)

    def after(self, head: Head, *, has_gap: bool) -> Head:
        """Returns the head from which the archiver goes on that has written up to `head`."""
        if not has_gap and head.header.history == self._start.history:
            return head
        continues = {**(head.header.continues or {}), head.timeline: head.number}
        number = max(self._listing.last_timeline, head.timeline) + 1
        return self._first_head(number, continues, head.header.retention)

    def _new_timeline(self, continued: list[Timeline]) -> Head:
        continues = {number: last for each in continued for number, last in each.continues.items()}
        continues |= {each.number: each.last.last for each in continued}
        retention = self._retention_after(continued[0] if continued else None)
        return self._first_head(self._listing.last_timeline + 1, continues, retention)

    def _first_head(self, number: int, continues: dict[int, int], retention: Retention | None) -> Head:
        continues = {each: last for each, last in continues.items() if each in self._timelines}
        return Head(number, 0, replace(self._start, continues=continues, retention=retention))

    def _match(self, timeline: Timeline) -> _Match:
        if timeline.header.history not in self._histories:
            return _Match.NO
        found = _Match.YES
        for shard, cursor in timeline.header.cursors.items():
            try:
                if not self._has_entries(shard, cursor):
                    self._gap_reason = self._gap_reason or f"the log of shard {shard} differs from what is archived"
                    return _Match.NO
            except OtherHistory as error:
                raise ClientError(str(error), "TRYAGAIN") from None
            except Gap as gap:
                found, self._gap_reason = _Match.PRESUMED, self._gap_reason or str(gap)
            except ClientError:
                if not cursor.owns_slots or self._members.has_removed(shard):
                    continue
                if shard in self._start.cursors or self._members.holds(shard):
                    raise
                return _Match.NO
        if (nodes := timeline.header.nodes) and set(nodes).isdisjoint(self._members.addresses):
            self._gap_reason = self._gap_reason or f"timeline {timeline.number} is from a cluster at {nodes[0]}"
            return _Match.NO
        return found

    def _has_entries(self, shard: int, cursor: Cursor) -> bool:
        """Compares the entries that `cursor` describes with the cluster's. Raises `Gap` if the last one is trimmed."""
        page = self._reader.read(shard, cursor.index, self._start.history)
        if not begins_at(page, cursor):
            return False
        index, checksum = cursor.written or (0, 0)
        if page.base_index < index < cursor.index:
            page = self._reader.read(shard, index, self._start.history)
            return index == page.base_index or [crc32(command) for command, _, _ in page.entries[:1]] == [checksum]
        return True

    def _head_of(self, timeline: Timeline) -> Head | None:
        """Returns the newest log object of `timeline`, unless that cannot be resumed."""
        number, last = timeline.number, timeline.last
        # If the first log object of a base copy is lost, its number must not be given to other entries.
        is_cut_short = any(base.timeline == number and base.first_log > last.last for base in self._listing.bases)
        is_continued = any(number in each.continues for each in self._timelines.values())  # this may be an old copy
        if timeline.header.history == self._start.history and not is_cut_short and not is_continued:
            with suppress(BadObject):
                header = self._archive.read_log(last.name)[0]
                retention = self._retention_after(timeline)
                return Head(number, last.last, replace(header, continues=timeline.continues, retention=retention))
        return None

    def _retention_after(self, timeline: Timeline | None) -> Retention:
        """Returns the retention of an archiver that resumes or continues `timeline`, or none of the timelines."""
        previous = None if timeline is None else timeline.header.retention or self._inferred_retention(timeline)
        if (period_s := self._schedule.retention_s) is not None:
            period_us = int(1e6 * period_s)
        else:  # after a move to other addresses, for example, no timeline is continued
            timelines = [timeline] if timeline else self._timelines.values()
            period_us = max(map(self._period_us_of, timelines), default=_DEFAULT_RETENTION_US)
        previous = None if self._schedule.shortens_now else previous
        return next_retention(previous, period_us, SYSTEM_CLOCK.unix_us())

    def _period_us_of(self, timeline: Timeline) -> int:
        if (recorded := timeline.header.retention) is not None:
            return recorded.period_us
        return max(_DEFAULT_RETENTION_US, self._inferred_retention(timeline).period_us)

    def _inferred_retention(self, timeline: Timeline) -> Retention:
        """Returns a lower bound of the retention of version 0.3.0, which does not record it.

        That version would have deleted the oldest base copy had the next been old enough, and renewed an only one.
        """
        numbers = {timeline.number, *timeline.continues}
        oldest = [each for each in self._listing.bases if each.is_finished and each.timeline in numbers][:2]
        for folder in oldest[-1:]:
            with suppress(BadObject):
                now_us = min(timeline.header.until_us, SYSTEM_CLOCK.unix_us())
                age_us = now_us - folder.read_index(self._archive).from_us
                return Retention(max(0, age_us - _UPKEEP_DELAY_US))
        return Retention(0)
