"""`respkv restore`, and `respkv backup verify`, which restores as a trial."""

from __future__ import annotations

import os
import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

from respkv.admin.backup import flushes, points
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.fetching import in_temporary_directory
from respkv.admin.backup.flushes import FlushBurst
from respkv.admin.backup.objects import Archive, ArchiveError
from respkv.admin.backup.points import NotRestorable, Point
from respkv.admin.backup.restoring import Contents, Restore, RestoreScope
from respkv.admin.backup.target import check_target
from respkv.admin.backup.times import format_time, format_with_age, parse_time_us
from respkv.admin.backup.unfinished import RestoreRecord, RestoreRecords
from respkv.admin.backup.verifying import check_objects, trial_restore, trial_timelines
from respkv.admin.client import ClientError
from respkv.admin.transfer.export.exporting import SyncedWriter
from respkv.admin.transfer.export.output import creating
from respkv.admin.transfer.files import FileError, Output
from respkv.admin.transfer.target.connection import nodes_of
from respkv.admin.transfer.target.evictions import failing_on_eviction
from respkv.admin.transfer.target.standby import refuse_standby
from respkv.admin.transfer.target.tally import Tally
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.admin.transfer.users import refuse_changed_users, restore_users
from respkv.cli.backup import destination_of
from respkv.cli.backup_list import describe_periods, report_bad_objects
from respkv.cli.output import failed, print_error, progress, say, warn
from respkv.cli.status import human_bytes
from respkv.cli.transfer import Import, register_server_commands, reporting_incomplete, target_address
from respkv.config import ConfigError, parsing
from respkv.constants.tunables import Tunables
from respkv.keyspace.system import DATABASES_MAX
from respkv.system import signals
from respkv.system.clock import SYSTEM_CLOCK
from respkv.text.printable import counted, printable

FAILURES: Final = (ArchiveError, ClientError, DestinationError, FileError)


@dataclass(frozen=True)
class Request:
    """What to restore from `destination`: the time `at_us`, or else the newest point.

    With `before_flush`, it is what the flush at `at_us`, or else the newest flush, has deleted.
    """

    destination: str
    at_us: int | None
    before_flush: bool
    timeline: int | None
    scope: RestoreScope


class _Choice(NamedTuple):
    """The point of a request, and the flushes that it undoes, if any."""

    catalog: Catalog
    point: Point
    burst: FlushBurst | None


def time_of(at: str | None) -> int | None:
    """Parses --at. Raises ConfigError."""
    with parsing("--at"):
        return None if at is None else parse_time_us(at, SYSTEM_CLOCK.unix_us())


def selection_of(
    database: int | None, match: str | None, *, with_functions: bool | None, with_users: bool
) -> RestoreScope:
    """Raises ConfigError."""
    if database is not None and database not in range(DATABASES_MAX):
        raise ConfigError("--database", f"must be between 0 and {DATABASES_MAX - 1}")
    if match == "":
        raise ConfigError("--match", "is empty; omit it to select all keys")
    if with_functions is None:
        with_functions = database is None and match is None
    return RestoreScope(database, None if match is None else os.fsencode(match), with_functions, with_users)


@signals.exit_on_termination()
def run_to_file(request: Request, path: Path, *, replaces: bool) -> int:
    if path.exists() and not path.is_file():
        raise ConfigError("--to", f"{path} already exists and is not a regular file")
    if path.exists() and not replaces:
        raise ConfigError("--to", f"{path} already exists; --replace replaces it once the restore is complete")
    try:
        choice = _choose(request)
        with creating(path, warn, replaces=replaces, is_private=True) as output:
            contents = _write(choice, request.scope, SyncedWriter(output))
    except FAILURES as error:
        return failed_with_periods(error)
    say(f"{counted(contents.key_count, 'key')} written to {path}")
    return 0


@signals.exit_on_termination()
def run_to_cluster(request: Request, url: str, *, replaces: bool, keeps_existing: bool) -> int:
    scope, allows_existing = request.scope, replaces or keeps_existing
    address = target_address(url, scope.database)
    tunables = Tunables.from_environment()
    try:
        check_target(address, scope, Contents(), allows_existing=True)
        refuse_standby(address, "restore")
        records = RestoreRecords(nodes_of(address), tunables)
        choice = _choose_or_resume(request, records) if allows_existing else _choose(request)
        own = _record_of(request, choice.point, replaces=replaces)
        records.check(own, url, allows_existing=allows_existing)
        flushed = choice.burst.databases if choice.burst else None
        check_target(address, scope, Contents(), allows_existing=allows_existing, databases=flushed)
        with in_temporary_directory():
            file = tempfile.TemporaryFile()  # noqa: SIM115 - closed below
        with file.raw:  # closing `file` would try again to write what a full disk has refused
            with in_temporary_directory():
                contents = _write(choice, scope, file, SYSTEM_CLOCK.unix_ms())
                file.flush()
            completed = records.check(own, url, allows_existing=allows_existing)
            check_target(address, scope, contents, allows_existing=allows_existing, databases=flushed)
            if contents.users and not allows_existing:
                refuse_changed_users(contents.users, address)
            job = Import(
                nodes_of(address), Unsupported(print_error, skips=False), replaces, keeps_existing, None, Tally(),
                tunables,
            )  # fmt: skip
            with (
                records.recording(own, completed, job.tally, warn),
                failing_on_eviction(address),
                reporting_incomplete(job.tally, f"to complete it, run it again with {own.flags()}", "restore"),
            ):
                job.copy(file, "the keys", is_own=True)
        job.report()
        if contents.expired_count:
            say(f"{counted(contents.expired_count, 'key')} left out, having expired since that point")
        if contents.users:  # last, because they may change the credentials of --url
            with records.keeping_on_failure(own):
                count = restore_users(contents.users, address, keeps_existing=keeps_existing, warn=warn)
            say(f"{counted(count, 'user')} restored")
    except FAILURES as error:
        return failed_with_periods(error)
    return 0


def _origin_of(request: Request) -> tuple[bytes, str]:
    """Returns the `destination` and `choice` of a restore record."""
    name = str(destination_of(request.destination))
    choice = "flush" if request.before_flush else "newest" if request.at_us is None else "time"
    return os.fsencode(name if "://" in name else Path(name).absolute()), choice


def _record_of(request: Request, point: Point, *, replaces: bool) -> RestoreRecord:
    (destination, choice), scope = _origin_of(request), request.scope
    return RestoreRecord(
        destination=destination, history=point.period.history, timeline=point.period.timeline, time_us=point.time_us,
        choice=choice, database=scope.database, pattern=scope.pattern, with_functions=scope.with_functions,
        with_users=scope.with_users, replaces=replaces,
    )  # fmt: skip


def _choose_or_resume(request: Request, records: RestoreRecords) -> _Choice:
    """Works like `_choose`, but keeps the point of an unfinished restore that `request` repeats."""
    origin, selection = _origin_of(request), (request.scope.database, request.scope.pattern)
    for record in records.overlapping(*selection) if request.at_us is None else ():
        is_same = (record.destination, record.choice) == origin and (record.database, record.pattern) == selection
        if is_same and request.timeline in (None, record.timeline):
            say("the target has an unfinished restore, whose point is used again")
            try:
                return _choose(replace(request, at_us=record.time_us, timeline=record.timeline))
            except NotRestorable as error:
                raise NotRestorable(f"{error}; {record.how_to_abandon()}", error.periods) from None
    return _choose(request)


def _choose(request: Request) -> _Choice:
    """Reads the catalog, and chooses and prints the point."""
    archive, started_us = Archive(destination_of(request.destination)), SYSTEM_CLOCK.unix_us()
    with progress(f"reading {archive.destination}"):
        catalog = Catalog(archive)
    try:
        burst = _burst_of(catalog, request, started_us) if request.before_flush else None
        point = burst.point if burst else _point_of(catalog, request, started_us)
    except NotRestorable:
        report_bad_objects(catalog)
        raise
    what = "the state" if burst is None else f"what was flushed from {_describe_databases(burst.databases)},"
    when = format_with_age(point.time_us, SYSTEM_CLOCK.unix_us())
    say(f"restoring {what} as of {when}, timeline {point.period.timeline}")
    return _Choice(catalog, point, burst)


def _point_of(catalog: Catalog, request: Request, started_us: int) -> Point:
    if request.at_us is None:
        return _newest_point(catalog, request.timeline)
    if request.at_us <= started_us:
        with progress("waiting for the archiver"):
            points.wait_for_time(catalog, request.at_us, request.timeline)
    return points.point_at(catalog, request.at_us, request.timeline)


def _newest_point(catalog: Catalog, timeline: int | None) -> Point:
    """Raises `NotRestorable` if the archive has later writes than that point, which would be left out."""
    problems: list[str] = []
    point = points.newest_point(catalog, timeline, problems.append)
    if problems:
        flags = f"--at '{format_time(point.time_us)}' --timeline {point.period.timeline}"
        raise NotRestorable(f"{problems[0]}; to restore the last point before them, add {flags}", catalog.periods())
    return point


def _burst_of(catalog: Catalog, request: Request, started_us: int) -> FlushBurst:
    database, which = request.scope.database, "the newest" if request.at_us is None else "the"
    with progress("waiting for the archiver"):
        if request.at_us is None:
            burst = flushes.before_flush(catalog, database, request.timeline, started_us)
        else:
            burst = flushes.burst_at(catalog, database, request.timeline, request.at_us)
    when = format_time(burst.point.time_us)
    if burst.flush_count == 1:
        say(f"{which} flush was at {when}")
    else:
        say(f"{which} {burst.flush_count} flushes were within a second of each other; the first was at {when}")
    return burst


def _describe_databases(numbers: frozenset[int]) -> str:
    if len(numbers) == DATABASES_MAX:
        return "all databases"
    return f"database{'s' * (len(numbers) > 1)} {', '.join(map(str, sorted(numbers)))}"


def _write(choice: _Choice, scope: RestoreScope, output: Output, now_ms: int = 0) -> Contents:
    catalog, point, burst = choice
    if scope.with_users:
        register_server_commands()
    with progress("replaying the archive") as on_progress:
        contents = Restore(catalog, point, scope, warn, now_ms, burst).write(output, on_progress)
    if contents.key_count or contents.expired_count:
        return contents
    if burst and not (contents.declarations or contents.libraries or contents.users):
        raise ArchiveError(
            "that flush deleted no selected key; check --database and --match, or pass to --at the time that "
            "`respkv backup list DEST` shows for another flush"
        )
    warn("no selected key existed at that point; check --database and --match, or choose another point with --at")
    return contents


def failed_with_periods(error: Exception) -> int:
    failed(error)
    if isinstance(error, NotRestorable) and error.periods:
        print(*map(printable, describe_periods(error.periods)), sep="\n", file=sys.stderr)
    return 1


@signals.exit_on_termination()
def run_verify(destination: str) -> int:
    problems: list[str] = []  # why later points than a trial's cannot be restored
    try:
        archive = Archive(destination_of(destination))
        with progress(f"checking {archive.destination}") as on_progress:
            catalog, sizes = check_objects(archive, on_progress)
        say(f"{counted(len(sizes), 'object')} checked ({human_bytes(sum(sizes.values()))}), {len(catalog.bad)} bad")
        report_bad_objects(catalog)
        say(*describe_periods(catalog.periods()))
        for timeline in trial_timelines(catalog):
            points.newest_point(catalog, timeline, problems.append)
            with progress("restoring as a trial") as on_progress:
                point, contents = trial_restore(archive, catalog, on_progress, warn, timeline)
            which = format_with_age(point.time_us, SYSTEM_CLOCK.unix_us())
            which += "" if timeline is None else f", timeline {timeline}"
            say(f"trial restore of {which}: {counted(contents.key_count, 'key')}")
    except FAILURES as error:
        return failed_with_periods(error)
    return int(bool(catalog.bad or problems))
