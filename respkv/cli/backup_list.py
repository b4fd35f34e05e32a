"""`respkv backup list`: shows what an archive can restore."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.flushes import flushes_of
from respkv.admin.backup.objects import Archive, ArchiveError, Flush
from respkv.admin.backup.points import describe_without_base, later_without_base, newest_periods
from respkv.admin.backup.timelines import Timeline
from respkv.admin.backup.times import format_duration, format_time, format_with_age
from respkv.cli.backup import destination_of
from respkv.cli.output import print_error, say
from respkv.cli.status import human_bytes
from respkv.system.clock import SYSTEM_CLOCK
from respkv.text.printable import counted

_FLUSHES_SHOWN: Final = 20


def run(destination: str, *, as_json: bool) -> int:
    try:
        catalog = Catalog.read(Archive(destination_of(destination)))
        periods = catalog.periods()
        without_base = later_without_base(catalog, periods[-1]) if periods else []
    except (ArchiveError, DestinationError) as error:
        print_error(error)
        return 1
    now_us = SYSTEM_CLOCK.unix_us()
    if as_json:
        print(json.dumps(_as_data(catalog, periods, without_base, now_us), indent=2))
    else:
        say(*describe_periods(periods), *_describe_gaps(periods), *_describe_flushes(catalog, periods))
        if periods:
            say(*_describe_newest(periods, now_us), *map(describe_without_base, without_base))
        report_bad_objects(catalog)
    return int(bool(catalog.bad) or not periods)


def report_bad_objects(catalog: Catalog) -> None:
    for name in sorted(catalog.bad):
        print_error(catalog.bad[name])


def describe_periods(periods: list[Period]) -> Iterator[str]:
    yield "restorable periods:" if periods else "no restorable period"
    has_histories = len({period.history for period in periods}) > 1
    for period in periods:
        history = f" (history id {period.history})" if has_histories else ""
        bases = f"{len(period.bases)} base cop{'y' if len(period.bases) == 1 else 'ies'}"
        yield f"  timeline {period.timeline}{history}: {_span(period.from_us, period.until_us)}"
        yield (
            f"    {bases} ({human_bytes(period.base_bytes)}), "
            f"{counted(len(period.logs), 'log object')} ({human_bytes(_log_bytes(period))})"
        )
        if period.nodes and any(other.nodes != period.nodes for other in periods):
            yield f"    from the cluster at {', '.join(period.nodes)}"
        earlier = sorted({other.timeline for other in periods if other.timeline < period.timeline})
        for verb, is_continued in (("continues", True), ("does not continue", False)):
            if numbers := [str(number) for number in earlier if (number in period.continues) == is_continued]:
                yield f"    {verb} timeline{'s' * (len(numbers) > 1)} {', '.join(numbers)}"


def _describe_newest(periods: list[Period], now_us: int) -> list[str]:
    newest = newest_periods(periods)
    if len(newest) == 1:
        return [f"newest point: {format_with_age(newest[0].until_us, now_us)}"]
    return [
        "the newest point is ambiguous, so a restore needs --timeline:",
        *(f"  timeline {period.timeline} ends at {format_with_age(period.until_us, now_us)}" for period in newest),
    ]


def _span(from_us: int, until_us: int) -> str:
    return f"{format_time(from_us)} to {format_time(until_us)} ({format_duration(until_us - from_us)})"


def _log_bytes(period: Period) -> int:
    return sum(log.size for log in period.log_objects)


def _gaps(periods: list[Period]) -> Iterator[tuple[int, int]]:
    covered_us = None
    for period in sorted(periods, key=lambda period: period.from_us):
        if covered_us is not None and covered_us + 1 < period.from_us:
            yield covered_us, period.from_us
        covered_us = max(covered_us or 0, period.until_us)


def _describe_gaps(periods: list[Period]) -> list[str]:
    lines = [f"  {_span(*gap)}" for gap in _gaps(periods)]
    return ["gaps:", *lines] if lines else []


def _is_restorable(periods: list[Period], timeline: int, flush: Flush) -> bool:
    return any(period.timeline == timeline and flush.time_us in period for period in periods)


def _describe_flushes(catalog: Catalog, periods: list[Period]) -> Iterator[str]:
    flushes = flushes_of(catalog)
    yield "flushes (--before-flush --at with one of these times undoes it):" if flushes else "no flushes"
    if len(flushes) > _FLUSHES_SHOWN:
        yield f"  {len(flushes) - _FLUSHES_SHOWN} earlier, which --json shows"
    has_timelines = len({period.timeline for period in periods}) > 1
    for timeline, flush in flushes[-_FLUSHES_SHOWN:]:
        if flush.databases is None:
            parts = ["FLUSHALL"]
        else:
            parts = [f"FLUSHDB of database {' and '.join(map(str, flush.databases))}"]
        parts += [f"timeline {timeline}"] * has_timelines
        parts += ["not restorable"] * (not _is_restorable(periods, timeline, flush))
        yield f"  {format_time(flush.time_us)}  {', '.join(parts)}"


def _as_data(catalog: Catalog, periods: list[Period], without_base: list[Timeline], now_us: int) -> dict[str, Any]:
    newest = newest_periods(periods)
    return {
        "periods": [
            {
                "timeline": period.timeline,
                "history": period.history,
                "continues": period.continues,
                "from": period.from_us / 1e6,
                "until": period.until_us / 1e6,
                "base_copies": len(period.bases),
                "base_bytes": period.base_bytes,
                "log_objects": len(period.logs),
                "log_bytes": _log_bytes(period),
            }
            for period in periods
        ],
        "gaps": [{"from": from_us / 1e6, "until": until_us / 1e6} for from_us, until_us in _gaps(periods)],
        "flushes": [
            {
                "timeline": timeline,
                "time": flush.time_us / 1e6,
                "databases": flush.databases,
                "restorable": _is_restorable(periods, timeline, flush),
            }
            for timeline, flush in flushes_of(catalog)
        ],
        "newest_age_seconds": (now_us - newest[0].until_us) / 1e6 if len(newest) == 1 else None,
        "newest_timelines": [period.timeline for period in newest],
        "timelines_without_base": [
            {"timeline": each.number, "until": each.header.until_us / 1e6} for each in without_base
        ],
        "bad_objects": [{"name": name, "problem": str(catalog.bad[name])} for name in sorted(catalog.bad)],
    }
