"""Keeps an archive small and restorable: merges log objects, deletes old ones, and says when a base copy is due.

It changes only the archiver's own timeline and those that it continues. Any other may be the only backup of a cluster.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import wait
from functools import partial
from itertools import groupby
from typing import Final, TypeVar

import msgspec
import structlog

from respkv.admin.backup.catalog import Base
from respkv.admin.backup.destination import in_background
from respkv.admin.backup.listing import Listing, LogObject, consecutive, is_followed_by
from respkv.admin.backup.objects import Archive, BadObject, Retention, log_name
from respkv.admin.backup.timelines import last_numbers, read_timelines
from respkv.admin.backup.times import format_duration, format_time

log = structlog.get_logger()

GROUPS: Final = (64, 64 * 64)
"""Log objects are merged within aligned groups of this many numbers: about a minute, and later about an hour."""
MERGED_BYTES_MAX: Final = 16 << 20
LOG_BYTES_MIN: Final = 256 << 20
"""A base copy is due when the log after it is larger than it, and than this."""
SHORTENING_DELAY_US: Final = 86400 * 10**6
_RIVAL_S: Final = 90.0  # longer than any archiver's interval
_REQUESTS_IN_FLIGHT: Final = 8

T = TypeVar("T")


def next_retention(previous: Retention | None, period_us: int, now_us: int) -> Retention:
    """Returns the retention of an archiver that starts with `period_us`.

    A shorter period may be a mistake, so it takes effect only after `SHORTENING_DELAY_US`, or after the former period.
    """
    if previous is None:
        return Retention(period_us)
    if period_us == previous.period_us:
        return previous
    former_us = previous.former_period_us if now_us < previous.effective_us else previous.period_us
    if period_us >= former_us:
        return Retention(period_us)
    return Retention(period_us, former_us, now_us + min(SHORTENING_DELAY_US, former_us))


class Upkeep:
    """Maintains `archive` in passes, between which the base copies are taken. Methods raise `DestinationError`."""

    def __init__(self, archive: Archive, retention: Retention, *, base_every_us: int) -> None:
        self._archive = archive
        self._retention = retention
        self._base_every_us = base_every_us
        self._timeline = 0
        self._other_ends: dict[int, int] | None = None  # the last log object of each timeline that is left alone
        self._grown_at: dict[int, float] = {}  # when each of those was last seen to have grown
        self._bad: dict[str, BadObject] = {}
        self._listing = Listing([], [], [])
        self._bases: list[Base] = []
        self._verified = ""  # the index of the last current base copy that was read back
        self._covering = ""  # likewise of the one that replaces older ones, whose deletion may be refused

    def survey(self, timeline: int, number: int) -> None:
        """Begins a pass: lists the archive up to the given log object, and finds its usable base copies.

        Later objects are ignored, because a listing can skip one that is being created and yet include the next.
        """
        self._listing, self._bases = self._own_part(Listing.of(self._archive), timeline), []
        self._timeline = timeline
        self._listing.logs = [each for each in self._listing.logs if (each.timeline, each.first) <= (timeline, number)]
        for folder in self._listing.bases:
            try:
                if folder.is_finished and self._bad.keys().isdisjoint(folder.sizes):
                    self._bases.append(Base(folder, folder.read_index(self._archive)))
            except BadObject as bad:
                self._note(bad)

    def _own_part(self, listing: Listing, timeline: int) -> Listing:
        """Returns the objects of `timeline` and of those that it continues, and notes what the others do."""
        ends, own = last_numbers(listing), {timeline}
        timelines = read_timelines(self._archive, listing) if ends.keys() - own else {}
        if timeline in timelines:
            own |= timelines[timeline].continues.keys()
        # Of two timelines that continue the same one, either may be that of a copy.
        own -= {number for each in timelines.values() if each.number not in own for number in each.continues}
        own.add(timeline)
        before, self._other_ends = self._other_ends, {each: last for each, last in ends.items() if each not in own}
        for each in self._other_ends.keys() - (before or {}).keys():
            log.warning("backup_timeline_kept", timeline=each, reason="it may belong to another cluster")
        grown = (each for each, last in self._other_ends.items() if before and last > before.get(each, last))
        self._grown_at |= dict.fromkeys(grown, time.monotonic())
        return Listing(
            [each for each in listing.logs if each.timeline in own],
            [each for each in listing.superseded if each.timeline in own],
            [each for each in listing.bases if each.timeline in own],
        )

    @property
    def rivals(self) -> list[int]:
        """The timelines that other archivers have written recently."""
        return [each for each, at in self._grown_at.items() if time.monotonic() - at < _RIVAL_S]

    def _note(self, bad: BadObject) -> None:
        if bad.name not in self._bad:
            self._bad[bad.name] = bad
            log.error("backup_object_bad", problem=str(bad))

    def _series(self) -> list[list[LogObject]]:
        return consecutive([each for each in self._listing.logs if each.name not in self._bad])

    def current_base(self, timeline: int) -> Base | None:
        """Returns the newest base copy that the log follows without a break up to the newest object of `timeline`."""
        series = self._series()
        if not series or series[-1][0].timeline != timeline:
            return None
        return next((base for base in reversed(self._bases) if is_followed_by(base.folder, series[-1])), None)

    def verify_current_base(self, timeline: int) -> None:
        """Verifies the current base copy, unless that is done. If it is corrupt, the previous one becomes current."""
        while (base := self.current_base(timeline)) is not None and base.folder.index_name != self._verified:
            if self._has_intact_pieces(base):
                self._verified = base.folder.index_name

    def _has_intact_pieces(self, base: Base) -> bool:
        """Verifies the checksums of all pieces. A corrupt copy is not used again."""
        try:
            for name in base.folder.sizes:
                self._archive.read(name, object)
        except BadObject as bad:
            self._note(bad)
            self._bases.remove(base)
            return False
        return True

    def is_base_due(self, timeline: int, now_us: int) -> bool:
        base = self.current_base(timeline)
        if base is None:
            return True
        log_bytes = sum(each.size for each in self._series()[-1] if each.last >= base.folder.first_log)
        is_old = now_us - base.contents.from_us >= self._base_interval_us(now_us)
        return is_old or log_bytes > max(base.contents.stored_bytes, LOG_BYTES_MIN)

    def is_base_overdue(self, timeline: int, now_us: int) -> bool:
        """Whether there is no current base copy, or it is twice as old as the schedule allows."""
        base = self.current_base(timeline)
        return base is None or now_us - base.contents.from_us >= 2 * self._base_interval_us(now_us)

    def _base_interval_us(self, now_us: int) -> int:
        retention = self._retention
        return min(
            self._base_every_us, retention.period_us if now_us >= retention.effective_us else retention.former_period_us
        )

    def _oldest_needed(self, now_us: int) -> tuple[int, int]:
        """Returns the timeline and first log object of the newest verified base copy that covers the retention."""
        if now_us < self._retention.effective_us:
            return 0, 0
        series = self._series()
        oldest = next((folder for folder in self._listing.bases if folder.is_finished), None)
        for base in self._bases[::-1]:
            is_followed = any(is_followed_by(base.folder, each) for each in series)
            is_verified = all(copy.is_verified for copy in base.contents.shards.values())
            is_covering = is_followed and is_verified and base.contents.from_us <= now_us - self._retention.period_us
            is_known = base.folder is oldest or base.folder.index_name == self._covering  # the oldest replaces no other
            if is_covering and (is_known or self._has_intact_pieces(base)):
                self._covering = "" if base.folder is oldest else base.folder.index_name
                return base.folder.timeline, base.folder.first_log
        return 0, 0

    def delete_unneeded(self, now_us: int) -> None:
        """Deletes what interrupted work has left, and all before the newest base copy that covers the retention."""
        listing, kept_from = self._listing, self._oldest_needed(now_us)
        expired_bases = [each for each in listing.bases if (each.timeline, each.first_log) < kept_from]
        # The index goes first, so that an interruption leaves an unfinished copy and not a corrupt one.
        names = [name for each in expired_bases for name in sorted(each.sizes, key=each.index_name.__ne__)]
        names += [each.name for each in listing.logs if (each.timeline, each.last) < kept_from]
        # Recent objects go last, because a store may protect them for some time.
        names += [name for each in listing.bases[len(expired_bases) :] if not each.is_finished for name in each.sizes]
        names += [each.name for each in listing.superseded]
        listing.logs = [each for each in listing.logs if (each.timeline, each.last) >= kept_from]
        for name in names:
            self._archive.destination.delete(name)
        starts_us = {(base.folder.timeline, base.folder.first_log): base.contents.from_us for base in self._bases}
        if expired := [each for each in starts_us if each < kept_from]:
            log.info(
                "backup_expired",
                base_copies=len(expired),
                before=format_time(starts_us[kept_from]),
                retention=format_duration(self._retention.period_us),
            )

    def merge(self) -> None:
        """Replaces small log objects by larger ones. A reader finds either, because the parts are deleted last."""
        for parts in merges(self._series(), self._timeline):
            try:
                contents = _for_each(self._archive.read_log, parts)
            except BadObject as bad:
                self._note(bad)
                continue
            flushes = tuple(flush for header, _ in contents for flush in header.flushes)
            self._archive.write_log(
                log_name(parts[0].timeline, parts[0].first, parts[-1].last),
                msgspec.structs.replace(contents[-1][0], flushes=flushes),
                [block for _, blocks in contents for block in blocks],
            )
            _for_each(self._archive.destination.delete, parts)


def _for_each(request: Callable[[str], T], logs: list[LogObject]) -> list[T]:
    """Overlaps the requests. One by one, they would take longer than the archiver took to store the objects."""
    results: list[T] = []
    for start in range(0, len(logs), _REQUESTS_IN_FLIGHT):
        pending = [in_background(partial(request, each.name)) for each in logs[start : start + _REQUESTS_IN_FLIGHT]]
        wait(pending)
        results += [each.result() for each in pending]
    return results


def merges(all_series: list[list[LogObject]], current_timeline: int) -> Iterator[list[LogObject]]:
    """Yields lists of consecutive log objects to merge. A group is merged once no object can be added to it."""
    for series in all_series:
        is_open = series is all_series[-1] and series[0].timeline == current_timeline

        def group_of(each: LogObject, end: float = series[-1].last if is_open else float("inf")) -> tuple[int, int]:
            size = max((size for size in GROUPS if (each.first // size + 1) * size <= end), default=1)
            return size, each.first // size

        for _, group in groupby(series, group_of):
            yield from (parts for parts in _split_by_size(group) if len(parts) > 1)


def _split_by_size(logs: Iterable[LogObject]) -> Iterator[list[LogObject]]:
    parts: list[LogObject] = []
    size_bytes = 0
    for each in logs:
        if size_bytes + each.size > MERGED_BYTES_MAX:
            yield parts
            parts, size_bytes = [], 0
        parts.append(each)
        size_bytes += each.size
    yield parts
