"""Finds the restorable periods of an archive, from the names of its objects and as few of their headers as possible.

The `until_us` of a timeline's log objects never decreases, so the ends of a period take three reads, and a time in it
a binary search. An object whose header was not read counts as intact. A restore verifies every object that it uses.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, Generic, NamedTuple, TypeVar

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
from respkv.admin.backup.timelines import Timeline, read_timelines

_READS_IN_FLIGHT: Final = 16
_LISTINGS_MAX: Final = 3

K = TypeVar("K")
T = TypeVar("T")


class Outdated(ArchiveError):
    """A read has found an object to be bad or gone, so the periods have changed. `Catalog.query` handles this."""


class Base(NamedTuple):
    """A usable base copy."""

    folder: BaseFolder
    contents: BaseIndex


class _OnDemand(Sequence[T], Generic[K, T]):
    """The results of `read` for `keys`. Each is read when it is used."""

    def __init__(self, keys: list[K], read: Callable[[K], T]) -> None:
        self._keys = keys
        self._read = read

    def __len__(self) -> int:
        return len(self._keys)

    def __getitem__(self, at: int | slice) -> Any:
        return list(map(self._read, self._keys[at])) if isinstance(at, slice) else self._read(self._keys[at])


@dataclass(frozen=True)
class Period:
    """A restorable period, which includes both of its ends.

    Attributes:
        bases, logs: the objects that it consists of, oldest first. Using one that the catalog has not read yet reads
            it, and may raise `Outdated`.
        log_objects: those of `logs`, without their headers.
        base_bytes: the stored size of `bases`.
        continues: the timelines that its timeline continues.
        nodes: as in its last `LogHeader`.
    """

    timeline: int
    history: str
    from_us: int
    until_us: int
    bases: Sequence[Base]
    logs: Sequence[tuple[LogObject, LogHeader]]
    log_objects: list[LogObject]
    base_bytes: int
    continues: list[int]
    nodes: tuple[str, ...]

    def __contains__(self, time_us: int) -> bool:
        return self.from_us <= time_us <= self.until_us

    @property
    def flushes(self) -> list[Flush]:
        """Those that a restore in this period can precede, oldest first. This needs every header."""
        found = (flush for _, header in self.logs for flush in header.flushes if flush.time_us in self)
        return sorted(found, key=lambda flush: flush.time_us)

    def base_for(self, time_us: int) -> Base:
        """Returns the newest base copy from which `time_us` can be restored."""
        if self.bases[-1].contents.from_us <= time_us:
            return self.bases[-1]
        return self.bases[bisect_right(self.bases, time_us, lo=1, key=lambda base: base.contents.from_us) - 1]

    def logs_for(self, base: Base, time_us: int) -> list[LogObject]:
        """Returns the log objects that restore `time_us` from `base`."""
        first = bisect_left(self.log_objects, base.folder.first_log, key=lambda log: log.last)
        last = bisect_left(self.logs, time_us, lo=first, key=lambda each: each[1].until_us)
        return self.log_objects[first : last + 1]


class Catalog:
    """The listing of an archive, and the headers that have been read. A running archiver may merge and delete objects.

    The constructor and the methods raise `DestinationError`, and `ArchiveError` if there is no archive or it has a
    newer format.

    Attributes:
        bad: the missing and corrupt objects by name. Add to it what reading a body finds: `periods` avoids them all.
    """

    listing: Listing

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.headers: dict[LogObject, LogHeader] = {}
        self.bad: dict[str, BadObject] = {}
        self._bases: dict[str, Base] = {}  # by the name of the index
        self._holes: dict[str, BadObject] = {}  # the part of `bad` that the listing shows
        self._absent: set[str] = set()  # the objects that a read has missed once
        self._timelines: dict[int, Timeline] | None = None
        self.refresh()
        self._check_label()

    @classmethod
    def read(cls, archive: Archive) -> Catalog:
        """Returns a catalog that has read every header."""
        catalog = cls(archive)
        catalog.query(catalog._load_all)
        return catalog

    def _load_all(self) -> None:
        self._periods()  # first, because reading the timelines can renew the listing
        self._load([*self.listing.logs, *self._folders()])

    @property
    def bases(self) -> list[Base]:
        """The base copies whose index has been read, oldest first."""
        return [self._bases[folder.index_name] for folder in self.listing.bases if folder.index_name in self._bases]

    def query(self, question: Callable[[], T]) -> T:
        """Returns the result of `question`, which may read headers, and is repeated when one is bad or gone."""
        while True:
            with suppress(Outdated):
                return question()

    # -- the listing

    def refresh(self) -> None:
        """Lists the archive. A listing can skip an object that is being created or merged, so a new hole repeats it."""
        for _ in range(_LISTINGS_MAX):
            self.listing, before = Listing.of(self.archive), self._holes
            self._holes = {bad.name: bad for bad in (*_holes_in(self.listing), *self._missing_newest_base())}
            self.bad = {name: bad for name, bad in self.bad.items() if bad is not before.get(name)} | self._holes
            if self._holes.keys() <= before.keys():
                break
        self._timelines = None
        bases = ((folder, self._bases.get(folder.index_name)) for folder in self.listing.bases)
        self._bases = {folder.index_name: base for folder, base in bases if base and base.folder == folder}

    def _missing_newest_base(self) -> Iterator[BadObject]:
        """Yields the base index that the newest log object names, if it is absent. The retention never deletes it."""
        for log in self.listing.logs[-1:]:
            if isinstance(header := self.headers.get(log) or self._read(log), LogHeader):
                self.headers[log] = header
                finished = [(base.timeline, base.first_log) for base in self.listing.bases if base.is_finished]
                if header.base and max(finished, default=(0, 0)) < (log.timeline, header.base):
                    yield BadObject(index_name(log.timeline, header.base), "is missing")

    def _check_label(self) -> None:
        try:
            self.archive.read(LABEL, Label)
        except Missing:
            if not self.listing.last_timeline:
                raise ArchiveError(
                    f"{self.archive.destination} holds no archive; `respkv backup run` creates one"
                ) from None
            self.bad[LABEL] = BadObject(LABEL, "is missing")
        except BadObject as bad:
            self.bad[LABEL] = bad

    def _folders(self) -> list[BaseFolder]:
        """Returns the finished base copies that are not known to be bad."""
        folders = (folder for folder in self.listing.bases if folder.is_finished)
        spoiled = {name.rpartition("/")[0] for name in self.bad}  # a missing piece is not among a folder's sizes
        return [folder for folder in folders if folder.index_name.rpartition("/")[0] not in spoiled]

    # -- headers

    def header(self, log: LogObject) -> LogHeader:
        """Raises `Outdated`."""
        if log not in self.headers:
            self._load([log])
        return self.headers[log]

    def newest_first(self, timeline: int) -> Iterator[tuple[LogObject, LogHeader]]:
        """Yields the log objects of a timeline that are not bad, and reads a few ahead. Raises `Outdated`."""
        logs = [log for log in reversed(self.listing.logs) if log.timeline == timeline and log.name not in self.bad]
        for at, log in enumerate(logs):
            if log not in self.headers:
                self._load(logs[at : at + _READS_IN_FLIGHT] if at else [log])
            yield log, self.headers[log]

    def _base(self, folder: BaseFolder) -> Base:
        if folder.index_name not in self._bases:
            self._load([folder])
        return self._bases[folder.index_name]

    def _read(self, item: LogObject | BaseFolder) -> LogHeader | BaseIndex | BadObject | Missing:
        try:
            if isinstance(item, LogObject):
                return self.archive.read_header(item.name, item.size, LogHeader)
            return item.read_index(self.archive)
        except (BadObject, Missing) as error:
            return error

    def _is_read(self, item: LogObject | BaseFolder) -> bool:
        if isinstance(item, LogObject):
            return item in self.headers or item.name in self.bad
        return item.index_name in self._bases

    def _load(self, items: Iterable[LogObject | BaseFolder]) -> None:
        """Reads the headers that are not read yet. Raises `Outdated` if that finds a problem.

        An object that is absent, or differs from the listing, counts as bad only if it does so after another listing.
        """
        unread = [item for item in items if not self._is_read(item)]
        problem, absent_before = None, set(self._absent)
        with ThreadPoolExecutor(_READS_IN_FLIGHT) as pool:
            for item, found in zip(unread, pool.map(self._read, unread), strict=True):
                match item, found:
                    case LogObject(), LogHeader():
                        self.headers[item] = found
                    case BaseFolder(), BaseIndex():
                        self._bases[item.index_name] = Base(item, found)
                    case _:
                        name = item.name if isinstance(item, LogObject) else item.index_name
                        problem = found if isinstance(found, BadObject) else BadObject(name, "is missing")
                        if name in absent_before or (problem is found and problem.name == name):
                            self.bad[problem.name] = problem
                        else:
                            self._absent.add(name)
        if self._absent != absent_before:
            self.refresh()
        if problem is not None:
            raise Outdated(str(problem))

    # -- periods

    def timelines(self) -> dict[int, Timeline]:
        """Returns the timelines by number, including those without a restorable period."""
        listings_left = _LISTINGS_MAX
        while self._timelines is None:
            try:
                self._timelines = read_timelines(self.archive, self.listing)
            except Missing:
                if not (listings_left := listings_left - 1):
                    raise
                self.refresh()
        return self._timelines

    def periods(self) -> list[Period]:
        """Returns the restorable periods, ordered by timeline and then by time. Those of two timelines can overlap."""
        return self.query(self._periods)

    def _periods(self) -> list[Period]:
        logs = self.listing.logs
        timelines = self.timelines() if logs and logs[0].timeline != logs[-1].timeline else {}
        folders, found = self._folders(), []
        for series in consecutive([log for log in self.listing.logs if log.name not in self.bad]):
            if followed := [folder for folder in folders if is_followed_by(folder, series)]:
                found.append((series, followed))
        ends = [folder for _, followed in found for folder in followed[:1] + followed[1:][-1:]]
        self._load([*(series[-1] for series, _ in found), *ends])  # concurrently
        periods = (self._period(series, followed, timelines.get(series[0].timeline)) for series, followed in found)
        return [period for period in periods if period is not None]

    def _period(self, series: list[LogObject], folders: list[BaseFolder], timeline: Timeline | None) -> Period | None:
        end = self.header(series[-1])
        while folders and self._base(folders[-1]).contents.from_us > end.until_us:
            folders = folders[:-1]
        if not folders:
            return None
        logs = [log for log in series if log.last >= folders[0].first_log]
        return Period(
            timeline=series[0].timeline,
            history=end.history,
            from_us=self._base(folders[0]).contents.from_us,
            until_us=end.until_us,
            bases=_OnDemand(folders, self._base),
            logs=_OnDemand(logs, lambda log: (log, self.header(log))),
            log_objects=logs,
            base_bytes=sum(sum(folder.sizes.values()) for folder in folders),
            continues=sorted(timeline.continues) if timeline else [],
            nodes=end.nodes or (),
        )

    def period_with(self, timeline: int, time_us: int) -> Period | None:
        """Returns the period from which to restore a time, having read what `base_for` and `logs_for` need for that."""

        def find() -> Period | None:
            for period in reversed(self._periods()):
                if period.timeline == timeline and time_us in period:
                    period.logs_for(period.base_for(time_us), time_us)
                    return period
            return None

        return self.query(find)


def _holes_in(listing: Listing) -> Iterator[BadObject]:
    """Yields the log objects that those around them show to be missing. Nothing shows that of the newest ones."""
    holes = list[tuple[int, int, int]]()
    for (*_, before), (after, *_) in pairwise(consecutive(listing.logs)):
        if before.timeline == after.timeline:
            holes.append((after.timeline, before.last + 1, after.first - 1))
    firsts = {log.timeline: log.first for log in reversed(listing.logs)}
    lasts = {log.timeline: log.last for log in listing.logs}
    for base in listing.bases:
        first = firsts.get(base.timeline, 0)
        if base.is_finished and not first <= base.first_log <= lasts.get(base.timeline, 0):
            holes.append((base.timeline, base.first_log, max(base.first_log, first - 1)))
    for timeline, first, last in holes:
        yield BadObject(log_name(timeline, first, last), "is missing" + " (or its parts are)" * (last > first))
