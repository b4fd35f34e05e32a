"""Chooses the flushes to undo. A *burst* is a series of flushes, each within a second of the next.

A flush is the newest only if the archive is *complete*: it has every write from that flush up to the start of the
restore. Otherwise an older flush could stand in for the one that the operator means.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from math import inf
from typing import Final, NamedTuple

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.listing import LogObject
from respkv.admin.backup.objects import Flush, LogHeader
from respkv.admin.backup.points import (
    NotRestorable,
    Point,
    Sleep,
    follow,
    newest_period,
    point_at,
    point_in,
    wait_for_time,
)
from respkv.admin.backup.timelines import Timeline
from respkv.admin.backup.times import format_time
from respkv.keyspace.system import DATABASES_MAX

_BURST_US: Final = 10**6  # a cluster client sends one FLUSHALL to each node


class FlushBurst(NamedTuple):
    """The `point` before a burst, the time of its last flush, and the selected databases that it has flushed."""

    point: Point
    last_us: int
    flush_count: int
    databases: frozenset[int]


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
            f"the archive may lack the newest flush: {shortfall}; to undo the last flush that it has, add {flags}",
            catalog.periods(),
        )
    return burst


def burst_at(
    catalog: Catalog, database: int | None, timeline: int | None, time_us: int, sleep: Sleep = time.sleep
) -> FlushBurst:
    """Finds the burst with a flush of `database` within a second of `time_us`. Raises `NotRestorable`."""
    wait_for_time(catalog, time_us + _BURST_US, timeline, sleep)  # for the rest of the burst
    number = point_at(catalog, time_us, timeline).period.timeline

    def find() -> FlushBurst:
        found = _last_burst(catalog.newest_first(number), database, time_us + _BURST_US)
        if not found or found[0].time_us < time_us - _BURST_US:
            raise NotRestorable(
                f"no flush{_of_database(database)} is archived at {format_time(time_us)}; `respkv backup list DEST` "
                "shows the times of the flushes",
                [],
            )
        return _burst_of(catalog, number, found, database, "the flush")

    return catalog.query(find)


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
    if header.is_caught_up is False or any(flush.time_us >= header.until_us for flush in header.flushes):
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
            if found := _last_burst(catalog.newest_first(number), database):
                return _burst_of(catalog, number, found, database, "the newest flush")
        raise NotRestorable(
            f"no flush{_of_database(database)} is archived; to restore a time, replace --before-flush with --at",
            catalog.periods(),
        )

    return catalog.query(find)


def _of_database(database: int | None) -> str:
    return "" if database is None else f" of database {database}"


def _burst_of(catalog: Catalog, timeline: int, flushes: list[Flush], database: int | None, noun: str) -> FlushBurst:
    """`flushes` are newest first. Raises `NotRestorable` unless one period has them all."""
    first_us, last_us = flushes[-1].time_us, flushes[0].time_us
    flushed = frozenset(number for each in flushes for number in each.databases or range(DATABASES_MAX))
    for period in catalog.periods():
        if period.timeline == timeline and first_us in period and last_us < period.until_us:
            databases = flushed if database is None else flushed & {database}
            return FlushBurst(point_in(period, first_us), last_us, len(flushes), databases)
    reason = f"{noun}, at {format_time(first_us)}, is outside the restorable periods"
    raise NotRestorable(f"{reason}; to restore a time, replace --before-flush with --at", catalog.periods())


def _last_burst(
    logs: Iterable[tuple[LogObject, LogHeader]], database: int | None, begun_by_us: float = inf
) -> list[Flush]:
    """Returns the last burst of `database` that began by `begun_by_us`. `logs` and the result are newest first."""
    flushes: list[Flush] = []
    burst: list[Flush] = []
    for _, header in logs:
        if found := [each for each in header.flushes if each.databases is None or database in (None, *each.databases)]:
            flushes = sorted(flushes + found, key=lambda each: -each.time_us)
            burst = next((each for each in _bursts(flushes) if each[-1].time_us <= begun_by_us), [])
        # A shard can be ahead of `until_us`, but no entry of this or an earlier object is later than all cursors.
        latest_us = max([header.until_us, *(cursor.time_us for cursor in header.cursors.values())])
        if burst and latest_us < burst[-1].time_us - _BURST_US:
            break
    return burst


def _bursts(flushes: list[Flush]) -> Iterator[list[Flush]]:
    start = 0
    for end, flush in enumerate(flushes, 1):
        if end == len(flushes) or flush.time_us - flushes[end].time_us > _BURST_US:
            yield flushes[start:end]
            start = end
