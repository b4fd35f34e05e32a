"""Chooses the point before the newest flush.

A flush is the newest only if the archive is *complete*: it has every write from that flush up to the start of the
restore. Otherwise an older flush could stand in for the one that the operator means.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.listing import LogObject
from respkv.admin.backup.objects import Flush, LogHeader
from respkv.admin.backup.points import NotRestorable, Point, Sleep, follow, newest_period, point_in
from respkv.admin.backup.timelines import Timeline
from respkv.admin.backup.times import format_time

_BURST_US: Final = 10**6  # a cluster client sends one FLUSHALL to each node


class FlushBurst(NamedTuple):
    """The point before `flush_count` flushes in quick succession."""

    point: Point
    flush_count: int


def flushes_of(catalog: Catalog) -> list[tuple[int, Flush]]:
    """Returns the flushes of the headers that were read, restorable or not, with their timelines, oldest first."""
    headers = ((log, catalog.headers[log]) for log in catalog.listing.logs if log in catalog.headers)
    found = [(log.timeline, flush) for log, header in headers for flush in header.flushes]
    return sorted(found, key=lambda each: (each[0], each[1].time_us))


def before_flush(
    catalog: Catalog, database: int | None, timeline: int | None, started_us: int, sleep: Sleep = time.sleep
) -> FlushBurst:
    """Waits until the archive is complete, and finds the newest flush of `database`. Raises `NotRestorable`.

    `started_us` is the local time before `catalog` listed the archive.
    """
    followed = newest_period(catalog, timeline).timeline
    shortfall = _wait_until_complete(catalog, followed, started_us, sleep)
    burst = last_archived_burst(catalog, database, timeline)
    period, time_us = burst.point
    if period.timeline != followed or period.log_objects[-1] != catalog.timelines()[followed].last:
        shortfall = f"the log has a gap or a bad object after {format_time(period.until_us)}"
    elif shortfall:
        shortfall = f"the log ends at {format_time(period.until_us)}, and {shortfall}"
    if shortfall:
        flags = f"--at '{format_time(time_us)}'" + f" --timeline {period.timeline}" * (len(catalog.timelines()) > 1)
        raise NotRestorable(
            f"the archive may lack the newest flush: {shortfall}; to restore the state before the last flush that it "
            f"has, replace --before-flush with {flags}",
            catalog.periods(),
        )
    return burst


def _wait_until_complete(catalog: Catalog, number: int, started_us: int, sleep: Sleep) -> str:
    """Returns why a timeline may lack writes from before the start of the restore, or "" once it has them all."""
    timelines = catalog.timelines()
    if successors := [each.number for each in timelines.values() if number in each.continues]:
        return f"timeline {successors[0]} has begun after a gap"
    first = newest = timelines[number]
    for newest in follow(catalog, [number], sleep):
        if _is_complete(first, newest, started_us):
            return ""
    if newest.last == first.last or newest.header.heartbeat_us == 0:
        return "its archiver is stopped or stalled"
    return "its archiver has not caught up yet"


def _is_complete(first: Timeline, newest: Timeline, started_us: int) -> bool:
    """Whether a timeline that has grown from `first` to `newest` has passed the start of the restore."""
    header = newest.header
    if header.is_caught_up is False or any(flush.time_us > header.until_us for flush in header.flushes):
        return False
    # The archiver may have read the first new object before the start, but not the second, whatever the clocks say.
    return header.until_us >= started_us or bool(header.is_caught_up and newest.last.last >= first.last.last + 2)


def last_archived_burst(catalog: Catalog, database: int | None, timeline: int | None) -> FlushBurst:
    """Finds the last archived flush of `database`, and those just before it. Raises `NotRestorable`."""

    def find() -> FlushBurst:
        chosen = newest_period(catalog, timeline)
        numbers = [chosen.timeline]
        if timeline is None:
            successors = (each.number for each in catalog.timelines().values() if chosen.timeline in each.continues)
            numbers += [*chosen.continues, *successors]
        for number in sorted(numbers, reverse=True):
            if times := _last_burst(catalog.newest_first(number), database):
                break
        else:
            of_database = "" if database is None else f" of database {database}"
            raise NotRestorable(f"no flush{of_database} is archived; choose a time with --at", catalog.periods())
        period = next((each for each in catalog.periods() if each.timeline == number and times[-1] in each), None)
        if period is None:
            reason = f"the newest flush, at {format_time(times[-1])}, is outside the restorable periods"
            raise NotRestorable(f"{reason}; choose a time with --at", catalog.periods())
        return FlushBurst(point_in(period, times[-1]), len(times))

    return catalog.query(find)


def _last_burst(logs: Iterable[tuple[LogObject, LogHeader]], database: int | None) -> list[int]:
    """Returns the times of the last flush of `database` and of those just before it. `logs` are newest first."""
    times: list[int] = []
    count = 0
    for _, header in logs:
        found = [
            each.time_us for each in header.flushes if each.databases is None or database in (None, *each.databases)
        ]
        if found:
            times = sorted(times + found, reverse=True)
            count = next((at for at in range(1, len(times)) if times[at - 1] - times[at] > _BURST_US), len(times))
        # A shard can be ahead of `until_us`, but no entry of this or an earlier object is later than all cursors.
        latest_us = max([header.until_us, *(cursor.time_us for cursor in header.cursors.values())])
        if count and latest_us < times[count - 1] - _BURST_US:
            break
    return times[:count]
