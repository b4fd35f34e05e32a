"""Chooses the point of a restore: the newest, a given time, or the one before a flush."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.listing import LogObject
from respkv.admin.backup.objects import LABEL, ArchiveError, Flush, LogHeader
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
    """The point before `flush_count` flushes in quick succession."""

    point: Point
    flush_count: int


def _periods(catalog: Catalog, timeline: int | None) -> list[Period]:
    periods = catalog.periods()
    if not periods:
        reason = "it has bad objects" if catalog.bad.keys() - {LABEL} else "its first base copy is not complete"
        raise NotRestorable(f"the archive has no restorable period, because {reason}", [])
    if chosen := [period for period in periods if timeline in (None, period.timeline)]:
        return chosen
    raise NotRestorable(f"timeline {timeline} has no restorable period", periods)


def _point(catalog: Catalog, period: Period, time_us: int) -> Point:
    """Reads the headers by which a restore finds its objects, so that a bad one is known before the point is chosen."""
    period.logs_for(period.base_for(time_us), time_us)
    return Point(period, time_us)


def newest_point(catalog: Catalog, timeline: int | None, warn: Warn) -> Point:
    """Returns the end of the period that was written last. Raises `NotRestorable`."""

    def find() -> Point:
        period = _periods(catalog, timeline)[-1]
        return _point(catalog, period, period.until_us)

    point = catalog.query(find)
    last_name, prefix = point.period.log_objects[-1].name, "0" if timeline is None else f"{timeline:06}/"
    if later := sorted(name for name in catalog.bad if name > last_name and name.startswith(prefix)):
        warn(f"later points cannot be restored, because {catalog.bad[later[0]]}")
    return point


def point_at(catalog: Catalog, time_us: int, timeline: int | None) -> Point:
    """Raises `NotRestorable` unless exactly one timeline covers `time_us`."""
    return catalog.query(lambda: _point_at(catalog, time_us, timeline))


def _point_at(catalog: Catalog, time_us: int, timeline: int | None) -> Point:
    covering = [period for period in _periods(catalog, timeline) if time_us in period]
    if not covering:
        where = "" if timeline is None else f" of timeline {timeline}"
        raise NotRestorable(f"{format_time(time_us)} is outside the restorable periods{where}", catalog.periods())
    if len({period.timeline for period in covering}) > 1:
        raise NotRestorable(f"several timelines cover {format_time(time_us)}; choose one with --timeline", covering)
    return _point(catalog, covering[-1], time_us)


def flushes_of(catalog: Catalog) -> list[tuple[int, Flush]]:
    """Returns the flushes of the headers that were read, restorable or not, with their timelines, oldest first."""
    headers = ((log, catalog.headers[log]) for log in catalog.listing.logs if log in catalog.headers)
    found = [(log.timeline, flush) for log, header in headers for flush in header.flushes]
    return sorted(found, key=lambda each: (each[0], each[1].time_us))


def _last_burst(logs: Iterable[tuple[LogObject, LogHeader]], database: int | None) -> list[int]:
    """Returns the times of the newest flush of `database` and of those just before it. `logs` are newest first."""
    times: list[int] = []
    count = 0
    for _, header in logs:
        # A shard can be ahead of `until_us`, but no entry of this or an earlier object is later than all cursors.
        latest_us = max([header.until_us, *(cursor.time_us for cursor in header.cursors.values())])
        found = [
            each.time_us for each in header.flushes if each.databases is None or database in (None, *each.databases)
        ]
        if found:
            times = sorted(times + found, reverse=True)
            count = next((at for at in range(1, len(times)) if times[at - 1] - times[at] > _BURST_US), len(times))
        if count and latest_us < times[count - 1] - _BURST_US:
            break
    return times[:count]


def before_flush(catalog: Catalog, database: int | None, timeline: int | None, now_us: int, warn: Warn) -> FlushBurst:
    """Finds the newest flush of `database`, and those just before it. Raises `NotRestorable`."""
    burst = catalog.query(lambda: _before_flush(catalog, database, timeline))
    period = burst.point.period
    has_gap = period.log_objects[-1] != catalog.listing.logs[-1]
    if timeline is None and (has_gap or period.until_us < now_us - _STALE_US):
        problem = "has a gap" if has_gap else "ends"
        warn(f"the log {problem} at {format_time(period.until_us)}, so it may lack a later flush")
    return burst


def _before_flush(catalog: Catalog, database: int | None, timeline: int | None) -> FlushBurst:
    periods = _periods(catalog, timeline)
    for number in sorted({log.timeline for log in catalog.listing.logs}, reverse=True):
        if timeline in (None, number) and (times := _last_burst(catalog.newest_first(number), database)):
            break
    else:
        of_database = "" if database is None else f" of database {database}"
        raise NotRestorable(f"no flush{of_database} is archived; choose a time with --at", catalog.periods())
    period = next((each for each in periods if each.timeline == number and times[-1] in each), None)
    if period is None:
        reason = f"the newest flush, at {format_time(times[-1])}, is outside the restorable periods"
        raise NotRestorable(f"{reason}; choose a time with --at", catalog.periods())
    return FlushBurst(_point(catalog, period, times[-1]), len(times))
