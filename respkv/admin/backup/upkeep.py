"""Keeps an archive small and restorable: merges log objects, deletes old ones, and says when a base copy is due."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

import msgspec
import structlog

from respkv.admin.backup.catalog import Base
from respkv.admin.backup.listing import Listing, LogObject, consecutive, is_followed_by
from respkv.admin.backup.objects import Archive, BadObject, log_name

log = structlog.get_logger()

GROUPS: Final = (64, 64 * 64)
"""Log objects are merged within aligned groups of this many numbers: about a minute, and later about an hour."""
MERGED_BYTES_MAX: Final = 16 << 20
LOG_BYTES_MIN: Final = 256 << 20
"""A base copy is due when the log after it is larger than it, and than this."""


class Upkeep:
    """Maintains `archive` in passes, between which the base copies are taken. Methods raise `DestinationError`."""

    def __init__(self, archive: Archive, *, retention_us: int, base_every_us: int) -> None:
        self._archive = archive
        self._retention_us = retention_us
        self._base_every_us = min(base_every_us, retention_us)
        self._bad: dict[str, BadObject] = {}
        self._listing = Listing([], [], [])
        self._bases: list[Base] = []
        self._verified = ""  # the index of the last current base copy that was read back

    def survey(self, timeline: int, number: int) -> None:
        """Begins a pass: lists the archive up to the given log object, and finds its intact base copies.

        Later objects are ignored, because a listing can skip one that is being created and yet include the next.
        """
        self._listing, self._bases = Listing.of(self._archive), []
        self._listing.logs = [each for each in self._listing.logs if (each.timeline, each.first) <= (timeline, number)]
        for folder in self._listing.bases:
            try:
                if folder.is_finished and self._bad.keys().isdisjoint(folder.sizes):
                    self._bases.append(Base(folder, folder.read_index(self._archive)))
            except BadObject as bad:
                self._note(bad)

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
            if self._is_intact(base):
                self._verified = base.folder.index_name

    def _is_intact(self, base: Base) -> bool:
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
        is_old = now_us - base.contents.from_us >= self._base_every_us
        return is_old or log_bytes > max(base.contents.stored_bytes, LOG_BYTES_MIN)

    def is_base_overdue(self, timeline: int, now_us: int) -> bool:
        """Whether there is no current base copy, or it is twice as old as the schedule allows."""
        base = self.current_base(timeline)
        return base is None or now_us - base.contents.from_us >= 2 * self._base_every_us

    def _oldest_needed(self, now_us: int) -> tuple[int, int]:
        """Returns the timeline and first log object of the newest intact base copy that covers the retention."""
        series = self._series()
        oldest = next((folder for folder in self._listing.bases if folder.is_finished), None)
        for base in self._bases[::-1]:
            is_followed = any(is_followed_by(base.folder, each) for each in series)
            is_covering = is_followed and base.contents.from_us <= now_us - self._retention_us
            if is_covering and (base.folder is oldest or self._is_intact(base)):  # the oldest replaces no other
                return base.folder.timeline, base.folder.first_log
        return 0, 0

    def delete_unneeded(self, now_us: int) -> None:
        """Deletes what interrupted work has left, and all before the newest base copy that covers the retention."""
        listing, kept_from = self._listing, self._oldest_needed(now_us)
        names = []
        for folder in listing.bases:
            if not folder.is_finished or (folder.timeline, folder.first_log) < kept_from:
                # The index goes first, so that an interruption leaves an unfinished copy and not a corrupt one.
                names += sorted(folder.sizes, key=lambda name: name != folder.index_name)
        names += [each.name for each in listing.superseded]
        names += [each.name for each in listing.logs if (each.timeline, each.last) < kept_from]
        listing.logs = [each for each in listing.logs if (each.timeline, each.last) >= kept_from]
        for name in names:
            self._archive.destination.delete(name)

    def merge(self) -> None:
        """Replaces small log objects by larger ones. A reader finds either, because the parts are deleted last."""
        for parts in merges(self._series(), self._listing.last_timeline):
            try:
                contents = [self._archive.read_log(part.name) for part in parts]
            except BadObject as bad:
                self._note(bad)
                continue
            flushes = tuple(flush for header, _ in contents for flush in header.flushes)
            self._archive.write_log(
                log_name(parts[0].timeline, parts[0].first, parts[-1].last),
                msgspec.structs.replace(contents[-1][0], flushes=flushes),
                [block for _, blocks in contents for block in blocks],
            )
            for part in parts:
                self._archive.destination.delete(part.name)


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
