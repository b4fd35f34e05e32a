"""`respkv backup changes`: prints the change feed of an archive."""

from __future__ import annotations

import json
import sys
import time
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import Final

from respkv.admin.backup import points
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.feed import Event, Feed, FeedCursor
from respkv.admin.backup.objects import Archive, ArchiveError, Block, LogHeader
from respkv.admin.backup.points import NotRestorable, Point
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.tail import POLL_S, Discontinued, archive_id
from respkv.admin.backup.times import format_time, format_with_age, parse_time_us
from respkv.cli.backup import destination_of
from respkv.cli.output import warn
from respkv.cli.restore import FAILURES, failed_with_periods
from respkv.config import ConfigError, parsing
from respkv.system import signals
from respkv.system.clock import SYSTEM_CLOCK

_NEVER_US: Final = 1 << 62
_RETRY_S: Final = 5.0
_PROGRESS_EVERY_US: Final = 60_000_000  # of archive time
_OVERDUE_S: Final = 30.0  # beyond the archiver's heartbeat
_GAP_REMEDY: Final = "the changes in the gap are unknown; continue with --since, at a time in a later restorable period"
_format_time: Final = lru_cache(maxsize=1)(format_time)


@dataclass(frozen=True)
class Request:
    """Which changes to print: those from `since_us` on or `after` a cursor, and before `until_us`."""

    since_us: int | None
    until_us: int
    after: FeedCursor | None
    timeline: int | None
    follows: bool
    with_progress: bool

    @classmethod
    def parse(
        cls,
        since: str | None,
        until: str | None,
        after: str | None,
        timeline: int | None,
        *,
        follows: bool,
        with_progress: bool,
    ) -> Request:
        """Raises ConfigError."""
        now_us = SYSTEM_CLOCK.unix_us()
        with parsing("--since"):
            since_us = None if since is None else parse_time_us(since, now_us)
        with parsing("--until"):
            until_us = _NEVER_US if until is None else parse_time_us(until, now_us)
        with parsing("--after"):
            cursor = None if after is None else FeedCursor.parse(after)
        if cursor is not None and since is not None:
            raise ConfigError("--after", "cannot be combined with --since")
        if cursor is not None and timeline not in (None, cursor.timeline):
            raise ConfigError("--after", f"is a cursor of timeline {cursor.timeline}")
        if since_us is not None and since_us >= until_us:
            raise ConfigError("--since", "must be before --until")
        if since_us is not None and since_us > now_us and not follows:
            raise ConfigError("--since", "is in the future; add --follow to wait for it")
        return cls(since_us, until_us, cursor, timeline, follows, with_progress)


@signals.exit_on_termination()
def run(destination: str, request: Request, scope: RestoreScope) -> int:
    try:
        catalog, end_us = Catalog(Archive(destination_of(destination))), request.until_us
        if not request.follows:
            now_us = SYSTEM_CLOCK.unix_us()
            end_us = now_us if end_us == _NEVER_US else end_us
            points.wait_for_time(catalog, min(end_us, now_us), request.timeline)
        start = _start_of(catalog, request)
        if request.follows:  # it may never end
            _check_start(catalog, request, start)
        feed = Feed(catalog, start, request.after, scope, warn, is_timeline_chosen=request.timeline is not None)
        try:
            _print_feed(feed, request, end_us)
        except Discontinued as error:
            catalog.refresh()
            raise NotRestorable(f"{error}; {_GAP_REMEDY}", catalog.periods()) from None
        _check_start(catalog, request, start)
    except FAILURES as error:
        return failed_with_periods(error)
    return 0


def _start_of(catalog: Catalog, request: Request) -> Point:
    if (after := request.after) is not None:
        if after.archive_id != archive_id(catalog.archive):
            raise ArchiveError(f"the cursor is not from the archive at {catalog.archive.destination}")
        try:
            return points.point_at(catalog, after.time_us, after.timeline)
        except NotRestorable as error:
            remedy = f"{_GAP_REMEDY} (--progress keeps a cursor current while no change matches)"
            raise NotRestorable(f"the cursor cannot be continued: {error}; {remedy}", error.periods) from None
    since_us, timeline = request.since_us, request.timeline
    periods = [each for each in catalog.periods() if timeline in (None, each.timeline)]
    later = [each.from_us for each in periods if since_us is not None and each.until_us >= since_us]
    if since_us is None or not later:
        newest = points.newest_period(catalog, timeline)
        if since_us is None and request.until_us <= newest.from_us:
            raise NotRestorable("--until is before the newest restorable period; add --since", periods)
        return points.point_at(catalog, newest.from_us if since_us is None else newest.until_us, newest.timeline)
    return points.point_at(catalog, max(since_us, min(later)), timeline)


def _check_start(catalog: Catalog, request: Request, start: Point) -> None:
    if request.since_us is not None and request.since_us < start.time_us:
        when = format_time(start.time_us)
        raise NotRestorable(
            f"the changes between --since and {when} are not in the archive; to do without them, pass --since '{when}'",
            catalog.periods(),
        )


def _print_feed(feed: Feed, request: Request, end_us: int) -> None:
    since_us, progress_at_us = request.since_us or 0, 0
    unprinted: FeedCursor | None = None
    for header, blocks in _log_objects(feed, end_us, follows=request.follows):
        for cursor, event in feed.events(header, blocks):
            if since_us <= cursor.time_us < request.until_us:
                sys.stdout.write(_line_of(cursor, event))
                unprinted = None  # it would lead back before this line
        if request.with_progress and since_us < header.until_us <= request.until_us:
            unprinted = feed.cursor_after(header)
        if unprinted is not None and unprinted.time_us >= progress_at_us:
            _print_progress(unprinted)
            progress_at_us, unprinted = unprinted.time_us + _PROGRESS_EVERY_US, None
        sys.stdout.flush()
    if unprinted is not None:
        _print_progress(unprinted)


def _log_objects(feed: Feed, end_us: int, *, follows: bool) -> Iterator[tuple[LogHeader, list[Block]]]:
    """Yields the log up to `end_us`. If it ends earlier, this raises `ArchiveError`, or waits if it `follows`."""
    until_us, patience_s = 0, _OVERDUE_S
    while until_us < end_us:
        try:
            found = feed.tail.read()
            if found is None and not (follows or feed.tail.has_more()):
                is_overdue = SYSTEM_CLOCK.unix_us() - until_us > patience_s * 1e6
                raise ArchiveError(
                    f"{_describe_end(until_us, is_overdue=is_overdue)}; add --follow to wait for them, or pass "
                    f"--until '{format_time(until_us)}'"
                )
        except DestinationError as error:
            if not follows:
                raise
            warn(f"{error}; trying again")
            time.sleep(_RETRY_S)
            continue
        if found is None:
            time.sleep(POLL_S)
            patience_s -= POLL_S
        else:
            yield found
            if found[0].until_us > until_us:
                until_us, patience_s = found[0].until_us, _OVERDUE_S + (found[0].heartbeat_us or 0) / 1e6
        if patience_s <= 0:
            warn(_describe_end(until_us, is_overdue=True))
            patience_s = inf


def _describe_end(until_us: int, *, is_overdue: bool) -> str:
    when = format_with_age(until_us, SYSTEM_CLOCK.unix_us())
    remedy = " (check that the archiver is running)" if is_overdue else ""
    return f"the archive ends at {when}, so later changes are not listed{remedy}"


def _print_progress(cursor: FeedCursor) -> None:
    print(json.dumps({"cursor": str(cursor), "time": format_time(cursor.time_us), "event": "progress"}), flush=True)


def _line_of(cursor: FeedCursor, event: Event) -> str:
    fields = {
        "cursor": str(cursor),
        "time": _format_time(cursor.time_us),
        "event": event.kind,
        "database": event.database,
    }
    if event.key is not None:
        try:
            fields["key"] = event.key.decode()
        except UnicodeDecodeError:
            fields["key_base64"] = b64encode(event.key).decode()
    if event.shard is not None:
        fields["shard"] = event.shard
    return json.dumps(fields) + "\n"
