"""Finds the restorable periods of an archive, from the headers of its objects."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

from respkv.admin.backup.destination import Missing
from respkv.admin.backup.listing import BaseFolder, Listing, LogObject, consecutive, is_followed_by
from respkv.admin.backup.objects import (
    LABEL,
    Archive,
    ArchiveError,
    BadObject,
    BaseIndex,
    Flush,
    Label,
    LogHeader,
    index_name,
    log_name,
)

_READS_IN_FLIGHT: Final = 16
_LISTINGS_MAX: Final = 3


class Base(NamedTuple):
    """An intact base copy."""

    folder: BaseFolder
    contents: BaseIndex


@dataclass(frozen=True)
class Period:
    """A restorable period, which includes both of its ends.

    Attributes:
        bases, logs: the objects that it consists of, oldest first.
        flushes: those that a restore in this period can precede.
    """

    timeline: int
    history: str
    from_us: int
    until_us: int
    bases: list[Base]
    logs: list[tuple[LogObject, LogHeader]]
    flushes: list[Flush]

    def __contains__(self, time_us: int) -> bool:
        return self.from_us <= time_us <= self.until_us

    def base_for(self, time_us: int) -> Base:
        """Returns the newest base copy from which `time_us` can be restored."""
        return next(base for base in reversed(self.bases) if base.contents.from_us <= time_us)


@dataclass
class Catalog:
    """The headers of an archive's objects.

    Attributes:
        bad: the missing and corrupt objects by name. Add to it what reading a body finds: `periods` avoids them all.
    """

    listing: Listing
    headers: dict[LogObject, LogHeader] = field(default_factory=dict)
    bases: list[Base] = field(default_factory=list)
    bad: dict[str, BadObject] = field(default_factory=dict)

    @classmethod
    def read(cls, archive: Archive) -> Catalog:
        """Raises `DestinationError`, and `ArchiveError` if there is no archive or it has a newer format."""
        for _ in range(_LISTINGS_MAX - 1):
            with suppress(Missing):  # a running archiver merges and deletes objects
                if not (catalog := cls._read(archive)).bad:
                    return catalog
        return cls._read(archive)

    @classmethod
    def _read(cls, archive: Archive) -> Catalog:
        catalog = cls(listing := Listing.of(archive))

        def read(item: LogObject | BaseFolder) -> LogHeader | BaseIndex | BadObject:
            try:
                if isinstance(item, LogObject):
                    return archive.read_header(item.name, item.size, LogHeader)
                return item.read_index(archive)
            except BadObject as bad:
                return bad

        catalog._check_label(archive)
        items: list[LogObject | BaseFolder] = [*listing.logs, *(base for base in listing.bases if base.is_finished)]
        with ThreadPoolExecutor(_READS_IN_FLIGHT) as pool:
            for item, found in zip(items, pool.map(read, items), strict=True):
                match item, found:
                    case LogObject(), LogHeader():
                        catalog.headers[item] = found
                    case BaseFolder(), BaseIndex():
                        catalog.bases.append(Base(item, found))
                    case _, BadObject():
                        catalog.bad[found.name] = found
        catalog.bad |= {bad.name: bad for bad in catalog._missing()}
        return catalog

    def _check_label(self, archive: Archive) -> None:
        try:
            archive.read(LABEL, Label)
        except Missing:
            if not self.listing.last_timeline:
                raise ArchiveError(f"{archive.destination} holds no archive; `respkv backup run` creates one") from None
            self.bad[LABEL] = BadObject(LABEL, "is missing")
        except BadObject as bad:
            self.bad[LABEL] = bad

    def _missing(self) -> Iterator[BadObject]:
        """Yields what the objects around them show to be missing. Nothing shows that of the newest log objects."""
        listing, holes = self.listing, list[tuple[int, int, int]]()
        for (*_, before), (after, *_) in pairwise(consecutive(listing.logs)):
            if before.timeline == after.timeline:
                holes.append((after.timeline, before.last + 1, after.first - 1))
        for base in listing.bases:
            logs = [log for log in listing.logs if log.timeline == base.timeline]
            if base.is_finished and not (logs and logs[0].first <= base.first_log <= logs[-1].last):
                last = logs[0].first - 1 if logs and logs[0].first > base.first_log else base.first_log
                holes.append((base.timeline, base.first_log, last))
        if self.headers:  # the retention never deletes the newest base copy
            log, header = next(reversed(self.headers.items()))
            finished = [(base.timeline, base.first_log) for base in listing.bases if base.is_finished]
            if header.base and max(finished, default=(0, 0)) < (log.timeline, header.base):
                yield BadObject(index_name(log.timeline, header.base), "is missing")
        for timeline, first, last in holes:
            yield BadObject(log_name(timeline, first, last), "is missing" + " (or its parts are)" * (last > first))

    def periods(self) -> list[Period]:
        """Returns the restorable periods in the order in which they were written. They overlap if a clock was wrong."""
        found = []
        bases = [base for base in self.bases if self.bad.keys().isdisjoint(base.folder.sizes)]
        for series in consecutive([log for log in self.headers if log.name not in self.bad]):
            end = self.headers[series[-1]]
            usable = [
                base for base in bases if is_followed_by(base.folder, series) and base.contents.from_us <= end.until_us
            ]
            if usable:
                from_us = usable[0].contents.from_us
                logs = [(log, self.headers[log]) for log in series if log.last >= usable[0].folder.first_log]
                flushes = [
                    each for _, header in logs for each in header.flushes if from_us <= each.time_us <= end.until_us
                ]
                flushes.sort(key=lambda flush: flush.time_us)
                found.append(Period(series[0].timeline, end.history, from_us, end.until_us, usable, logs, flushes))
        return found
