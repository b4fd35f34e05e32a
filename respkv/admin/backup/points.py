"""Chooses the point of a restore: the newest, or a given time.

The newest point is *ambiguous* if the archive has two timelines that no other one continues, as when a copy
of the cluster has been archived too. Their numbers do not say which one the operator means.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.objects import LABEL, ArchiveError
from respkv.admin.backup.timelines import Timeline, wait_for_growth
from respkv.admin.backup.times import format_time

Warn = Callable[[str], None]
Sleep = Callable[[float], None]

_WAITS_MAX: Final = 6  # each for a newer log object


class NotRestorable(ArchiveError):
    """The requested point cannot be restored, but those in `periods` can."""

    def __init__(self, reason: str, periods: list[Period]) -> None:
        super().__init__(reason)
        self.periods = periods


class Point(NamedTuple):
    """A time in one of the restorable periods."""

    period: Period
    time_us: int


def point_in(period: Period, time_us: int) -> Point:
    """Reads the headers by which a restore finds its objects. Call it in `Catalog.query`, which avoids a bad one."""
    period.logs_for(period.base_for(time_us), time_us)
    return Point(period, time_us)


def _periods(catalog: Catalog, timeline: int | None) -> list[Period]:
    periods = catalog.periods()
    if not periods:
        reason = "it has bad objects" if catalog.bad.keys() - {LABEL} else "its first base copy is not complete"
        raise NotRestorable(f"the archive has no restorable period, because {reason}", [])
    if chosen := [period for period in periods if timeline in (None, period.timeline)]:
        return chosen
    raise NotRestorable(f"timeline {timeline} has no restorable period", periods)


def newest_periods(periods: list[Period]) -> list[Period]:
    """Returns the last period of each timeline that none of `periods` continues."""
    continued = {number for period in periods for number in period.continues}
    return list({period.timeline: period for period in periods if period.timeline not in continued}.values())


def newest_period(catalog: Catalog, timeline: int | None) -> Period:
    """Returns the period with the newest point. Raises `NotRestorable`, also if that is ambiguous."""
    last = newest_periods(_periods(catalog, timeline))[-1]
    if timeline is None and (others := _unrelated(catalog, last)):
        raise NotRestorable(
            f"the newest point is ambiguous, because {_not_continued(last, others)}; choose one with --timeline",
            catalog.periods(),
        )
    return last


def _unrelated(catalog: Catalog, period: Period) -> list[int]:
    """Returns the timelines that neither continue `period` nor are continued by it, even if they are not restorable."""
    if not (others := {log.timeline for log in catalog.listing.logs} - {period.timeline, *period.continues}):
        return []
    return sorted(others - {each.number for each in catalog.timelines().values() if period.timeline in each.continues})


def _not_continued(period: Period, others: list[int]) -> str:
    return f"timeline {period.timeline} does not continue timeline {' or '.join(map(str, others))}"


def newest_point(catalog: Catalog, timeline: int | None, warn: Warn) -> Point:
    """Returns the end of `newest_period`, and warns if the archive has later objects. Raises `NotRestorable`."""
    point = catalog.query(lambda: point_in(period := newest_period(catalog, timeline), period.until_us))
    last_name, prefix = point.period.log_objects[-1].name, "0" if timeline is None else f"{timeline:06}/"
    if later := sorted(name for name in catalog.bad if name > last_name and name.startswith(prefix)):
        warn(f"later points cannot be restored, because {catalog.bad[later[0]]}")
    for each in later_without_base(catalog, point.period):
        if timeline is None or timeline in each.continues:
            warn(f"later points cannot be restored, because {describe_without_base(each)}")
    return point


def later_without_base(catalog: Catalog, period: Period) -> list[Timeline]:
    """Returns the timelines that began or ended after `period`, and have no restorable period."""
    if not (others := {log.timeline for log in catalog.listing.logs} - {each.timeline for each in catalog.periods()}):
        return []
    return [
        each
        for number, each in catalog.timelines().items()
        if number in others
        and number not in period.continues
        and (number > period.timeline or each.header.until_us > period.until_us)
    ]


def describe_without_base(timeline: Timeline) -> str:
    return (
        f"timeline {timeline.number} reaches {format_time(timeline.header.until_us)}, but has no usable base copy yet"
    )


def point_at(catalog: Catalog, time_us: int, timeline: int | None) -> Point:
    """Raises `NotRestorable` unless exactly one timeline covers `time_us`, and that continues the earlier ones."""

    def find() -> Point:
        periods, when = _periods(catalog, timeline), format_time(time_us)
        covering = [period for period in periods if time_us in period]
        if not covering:
            where = "" if timeline is None else f" of timeline {timeline}"
            raise NotRestorable(f"{when} is outside the restorable periods{where}", catalog.periods())
        if len({period.timeline for period in covering}) > 1:
            raise NotRestorable(f"several timelines cover {when}; choose one with --timeline", covering)
        chosen = covering[-1]
        if timeline is None and (others := [each for each in _unrelated(catalog, chosen) if each < chosen.timeline]):
            raise NotRestorable(
                f"{when} may belong to a copy of the cluster, because {_not_continued(chosen, others)}; "
                f"confirm it with --timeline {chosen.timeline}",
                periods,
            )
        return point_in(chosen, time_us)

    return catalog.query(find)


def wait_for_time(catalog: Catalog, time_us: int, timeline: int | None, sleep: Sleep = time.sleep) -> None:
    """Gives a running archiver a few heartbeats to store a time that has just passed. Raises `NotRestorable`."""
    periods = _periods(catalog, timeline)
    if not any(time_us in period for period in periods):
        behind = [period.timeline for period in newest_periods(periods) if period.until_us < time_us]
        for each in follow(catalog, behind, sleep):
            if each.header.until_us >= time_us:
                break


def follow(catalog: Catalog, numbers: Collection[int], sleep: Sleep) -> Iterator[Timeline]:
    """Yields one of the timelines whenever it has grown, a few times at most, and updates `catalog` for that."""
    for _ in range(_WAITS_MAX):
        watched = [each for each in catalog.timelines().values() if each.number in numbers]
        if (grown := wait_for_growth(catalog.archive, watched, sleep)) is None:
            return
        catalog.refresh()
        if (current := catalog.timelines().get(grown.number)) is not None:
            yield current
