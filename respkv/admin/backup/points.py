"""Chooses the point of a restore: the newest, a given time, or the one before a flush."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.objects import LABEL, ArchiveError, Flush
from respkv.admin.backup.times import format_time

Warn = Callable[[str], None]

_BURST_US: Final = 10**6  # a cluster client sends one FLUSHALL to each node
_STALE_US: Final = 3 * 10**6


class NotRestorable(ArchiveError):
    """The requested point cannot be restored, but those in `periods` can."""

    def __init__(self, reason: str, periods: list[Period]) -> None:
        super().__init__(reason)
        self.periods = periods


class Point(NamedTuple):
    """A time in one of the restorable periods."""

    period: Period
    time_us: int


class FlushBurst(NamedTuple):
    """The point before `flush_count` flushes in quick succession, which follow `earlier_count` others."""

    point: Point
    flush_count: int
    earlier_count: int


def _periods(catalog: Catalog, timeline: int | None) -> list[Period]:
    periods = catalog.periods()
    if not periods:
        reason = "it has bad objects" if catalog.bad.keys() - {LABEL} else "its first base copy is not complete"
        raise NotRestorable(f"the archive has no restorable period, because {reason}", [])
    if chosen := [period for period in periods if timeline in (None, period.timeline)]:
        return chosen
    raise NotRestorable(f"timeline {timeline} has no restorable period", periods)


def newest_point(catalog: Catalog, timeline: int | None, warn: Warn) -> Point:
    """Returns the end of the period that was written last. Raises `NotRestorable`."""
    period = _periods(catalog, timeline)[-1]
    last_name, prefix = period.logs[-1][0].name, "0" if timeline is None else f"{timeline:06}/"
    if later := sorted(name for name in catalog.bad if name > last_name and name.startswith(prefix)):
        warn(f"later points cannot be restored, because {catalog.bad[later[0]]}")
    return Point(period, period.until_us)


def point_at(catalog: Catalog, time_us: int, timeline: int | None) -> Point:
    """Raises `NotRestorable` unless exactly one timeline covers `time_us`."""
    covering = [period for period in _periods(catalog, timeline) if time_us in period]
    if not covering:
        where = "" if timeline is None else f" of timeline {timeline}"
        raise NotRestorable(f"{format_time(time_us)} is outside the restorable periods{where}", catalog.periods())
    if len({period.timeline for period in covering}) > 1:
        raise NotRestorable(f"several timelines cover {format_time(time_us)}; choose one with --timeline", covering)
    return Point(covering[-1], time_us)


def flushes_of(catalog: Catalog) -> list[tuple[int, Flush]]:
    """Returns every known flush with its timeline, oldest first, including those outside the restorable periods."""
    found = [(log.timeline, flush) for log, header in catalog.headers.items() for flush in header.flushes]
    return sorted(found, key=lambda each: (each[0], each[1].time_us))


def before_flush(catalog: Catalog, database: int | None, timeline: int | None, now_us: int, warn: Warn) -> FlushBurst:
    """Finds the newest flush of `database`, and those just before it. Raises `NotRestorable`."""
    periods = _periods(catalog, timeline)
    flushes = [
        (number, flush.time_us)
        for number, flush in flushes_of(catalog)
        if timeline in (None, number) and (database is None or flush.databases is None or database in flush.databases)
    ]
    if not flushes:
        of_database = "" if database is None else f" of database {database}"
        raise NotRestorable(f"no flush{of_database} is archived; choose a time with --at", catalog.periods())
    (number, time_us), count = flushes.pop(), 1
    while flushes and flushes[-1] >= (number, time_us - _BURST_US):
        time_us, count = flushes.pop()[1], count + 1
    period = next((each for each in periods if each.timeline == number and time_us in each), None)
    if period is None:
        reason = f"the newest flush, at {format_time(time_us)}, is outside the restorable periods"
        raise NotRestorable(f"{reason}; choose a time with --at", catalog.periods())
    has_gap = period.logs[-1][0] != catalog.listing.logs[-1]
    if timeline is None and (has_gap or period.until_us < now_us - _STALE_US):
        problem = "has a gap" if has_gap else "ends"
        warn(f"the log {problem} at {format_time(period.until_us)}, so it may lack a later flush")
    return FlushBurst(Point(period, time_us), count, len(flushes))
