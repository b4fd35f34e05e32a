"""Chooses the point of a restore, writes the state at that point as an RDB file, and checks the target."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from respkv.acl.user import DEFAULT, User
from respkv.acl.users import Users, UsersError
from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.objects import LABEL, Archive, ArchiveError, BadObject, Flush
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.times import format_time
from respkv.admin.client import Address, ClientError
from respkv.admin.overview import gather
from respkv.admin.transfer.backup import write_keys
from respkv.admin.transfer.copying import OnProgress, libraries_at, libraries_in
from respkv.admin.transfer.dumping import live_keys
from respkv.admin.transfer.files import Output, Writer
from respkv.admin.transfer.pipeline import ReadingPipeline
from respkv.admin.transfer.source import is_cluster
from respkv.admin.transfer.users import AUX_FIELD
from respkv.commands.core.glob import key_matcher
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.db import Db
from respkv.keyspace.rdb.values import EXPIRING_HASH
from respkv.keyspace.system import DATABASES_MAX, USERS
from respkv.printable import printable
from respkv.shard.state.machine import Machine
from respkv.storage.engine import Engine
from respkv.storage.errors import EngineUnavailable, StorageError

Warn = Callable[[str], None]

_FLUSH_SERIES_US: Final = 10**6  # a cluster client sends one FLUSHALL to each node
_STALE_US: Final = 60 * 10**6
_SCAN_COUNT: Final = 10_000
_LIBRARY_NAME: Final = re.compile(rb"""[^\n]*?\s["']?name=["']?(\w+)""", re.IGNORECASE)
_EXISTING_REMEDY: Final = "--keep-existing adds only what the target lacks, and --replace overwrites what it has"


class NotRestorable(ArchiveError):
    """The requested point cannot be restored, but those in `periods` can."""

    def __init__(self, reason: str, periods: list[Period]) -> None:
        super().__init__(reason)
        self.periods = periods


class Point(NamedTuple):
    """A time in one of the restorable periods."""

    period: Period
    time_us: int


class FlushSeries(NamedTuple):
    """The point before `flush_count` flushes in quick succession, which follow `earlier_count` others."""

    point: Point
    flush_count: int
    earlier_count: int


@dataclass(frozen=True)
class Selection:
    """What a restore includes. A `database` or `pattern` of None selects all."""

    database: int | None = None
    pattern: bytes | None = None
    with_functions: bool = True
    with_users: bool = False


@dataclass
class Contents:
    """What a restored file holds.

    Attributes:
        expired_count: the keys that were left out because they have expired since the point.
        libraries: the code of each function library.
        users: in the format of an ACL file; empty unless they are selected.
    """

    key_count: int = 0
    expired_count: int = 0
    databases: set[int] = field(default_factory=set)
    libraries: list[bytes] = field(default_factory=list)
    users: bytes = b""


# -- the point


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


def before_flush(catalog: Catalog, database: int | None, timeline: int | None, now_us: int, warn: Warn) -> FlushSeries:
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
    while flushes and flushes[-1] >= (number, time_us - _FLUSH_SERIES_US):
        time_us, count = flushes.pop()[1], count + 1
    period = next((each for each in periods if each.timeline == number and time_us in each), None)
    if period is None:
        reason = f"the newest flush, at {format_time(time_us)}, is outside the restorable periods"
        raise NotRestorable(f"{reason}; choose a time with --at", catalog.periods())
    has_gap = period.logs[-1][0] != catalog.listing.logs[-1]
    if timeline is None and (has_gap or period.until_us < now_us - _STALE_US):
        problem = "has a gap" if has_gap else "ends"
        warn(f"the log {problem} at {format_time(period.until_us)}, so it may lack a later flush")
    return FlushSeries(Point(period, time_us), count, len(flushes))


# -- the file


class Restore:
    """Restores the `selection` of `point`. The objects that it finds to be bad are added to `catalog`.

    Keys that had expired at the point are left out, and so are those that have expired by `now_ms`.
    """

    def __init__(
        self, archive: Archive, catalog: Catalog, point: Point, selection: Selection, warn: Warn, now_ms: int = 0
    ) -> None:
        self._archive = archive
        self._catalog = catalog
        self._point = point
        self._selection = selection
        self._warn = warn
        self._now_ms = now_ms
        self._contents = Contents()
        self._done, self._total = 0.0, 0

    def write(self, output: Output, on_progress: OnProgress) -> Contents:
        """Writes the RDB file. Raises `ArchiveError`, `DestinationError`, and the OSError of `output`."""

        def advance(amount: float) -> None:
            self._done += amount
            on_progress(int(self._done), 2 * self._total)  # writing the keys counts as much as the replay

        writer = None
        try:
            with closing(self._shards(advance)) as shards:
                for _, engine in shards:
                    machine = Machine(engine)
                    writer = writer or self._begin(output, machine)
                    share = self._total / len(self._point.period.base_for(self._point.time_us).contents.shards)
                    keys = self._keys(machine.db, max(self._point.time_us // 1000, engine.clock_ms))
                    self._contents.key_count += write_keys(
                        writer, machine.db, keys, self._warn, advance, share / max(1, len(engine))
                    )
        except EngineUnavailable as error:
            raise ArchiveError(str(error)) from None
        except StorageError as error:
            raise ArchiveError(f"the base copy cannot be restored: {error}") from None
        assert writer is not None
        writer.close()
        return self._contents

    def _shards(self, advance: Callable[[float], None]) -> Generator[tuple[int, Engine]]:
        with in_temporary_directory(), ExitStack() as cleanup:
            while True:
                directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="respkv-restore-")))
                replay = Replay(self._archive, *self._point, directory, advance)
                self._done, self._total = 0, replay.total
                try:
                    replay.fetch()
                    break
                except BadObject as bad:
                    self._avoid(bad)
                cleanup.close()
            yield from replay.shards()

    def _avoid(self, bad: BadObject) -> None:
        """Finds a way to the same point that does not need the object. Raises `NotRestorable`."""
        (period, time_us), is_new = self._point, bad.name not in self._catalog.bad
        self._catalog.bad[bad.name] = bad
        periods = self._catalog.periods()
        remaining = [each for each in periods if each.timeline == period.timeline and time_us in each]
        if not remaining or not is_new:
            raise NotRestorable(f"{format_time(time_us)} cannot be restored, because {bad}", periods)
        self._warn(f"{bad}; the same point is restored without it")
        self._point = Point(remaining[-1], time_us)

    def _begin(self, output: Output, first_shard: Machine) -> Writer:
        if self._selection.with_users:
            self._contents.users = _users_of(first_shard.db)
        writer = Writer(output, aux={AUX_FIELD: self._contents.users} if self._contents.users else {})
        if self._selection.with_functions:
            writer.add_libraries(payload := first_shard.scripts.libraries.dump())
            self._contents.libraries = libraries_in(payload)
        return writer

    def _keys(self, db: Db, point_ms: int) -> Iterator[tuple[int, bytes, int, bytes]]:
        only, matches = self._selection.database, key_matcher(self._selection.pattern or b"*")
        for key in live_keys(db, point_ms, lambda database, name: only in (None, database) and bool(matches(name))):
            database, name, expire_ms, payload = key
            if payload[0] == EXPIRING_HASH and (last_ms := _last_field_expiry_ms(db.database(database), name)):
                expire_ms = min(expire_ms or last_ms, last_ms)
            if not 0 < expire_ms <= max(point_ms, self._now_ms):
                self._contents.databases.add(database)
                yield key
            elif expire_ms > point_ms:
                self._contents.expired_count += 1


def _last_field_expiry_ms(db: Db, name: bytes) -> int:
    """Returns the time at which a hash loses its last field, or 0 if a field has no expiry."""
    value = db.collection(HashValue, name)
    assert value is not None
    times = [at_ms for _, at_ms in value.expiries()]
    return max(times) if len(times) == len(value) else 0


@contextmanager
def in_temporary_directory() -> Iterator[None]:
    """Raises an OSError of the block as an `ArchiveError` that blames the temporary directory."""
    try:
        yield
    except OSError as error:
        raise ArchiveError(
            f"cannot write to the temporary directory {tempfile.tempdir or os.getenv('TMPDIR', '')}: "
            f"{error.strerror or error}; set TMPDIR to a directory with room for the data of all shards and its log"
        ) from None


def _users_of(db: Db) -> bytes:
    """Returns the replicated users in the format of an ACL file. Raises `ArchiveError` if there are none."""
    absent = User(DEFAULT)
    try:
        users = Users.from_record(db.system_record(USERS).content, absent).without_user(absent)
    except UsersError as error:
        raise ArchiveError(f"the archived users cannot be read ({error.reason}); upgrade respkv") from None
    if not users:
        raise ArchiveError(
            "the archive has no ACL users at this point: users that only the nodes' configuration defines are not "
            "archived; restore without --users"
        )
    return b"".join(line + b"\n" for line in users.lines())


# -- the target


def check_target(target: Address, selection: Selection, contents: Contents, *, allows_existing: bool) -> None:
    """Raises ClientError if `target` cannot take `contents`, or has selected keys and `allows_existing` is not set."""
    with ReadingPipeline(target) as server:
        server.checked([("DBSIZE",)])  # needs a login, and a leader for each shard
        if is_cluster(target) and len(gather(target)) > 1:
            raise ClientError(f"{target} is a port for cluster clients; give --url the standalone port")
        for database in range(DATABASES_MAX) if selection.database is None else (selection.database,):
            if database and not server.select(database):
                if database == selection.database or database in contents.databases:
                    raise ClientError(
                        f"the target has no database {database}; raise its `databases` option, or choose another "
                        "with --database"
                    )
            elif not allows_existing and (name := _first_key(server, selection.pattern or b"*")) is not None:
                raise ClientError(
                    f"the target is not empty: database {database} has the key '{printable(name[:60])}'; "
                    f"{_EXISTING_REMEDY}"
                )
    if contents.libraries and not allows_existing:
        existing = {_name_of(code): code for code in libraries_at(target)}
        for code in contents.libraries:
            if existing.get(name := _name_of(code), code) != code:
                raise ClientError(
                    f"the target has another version of the function library '{printable(name)}'; {_EXISTING_REMEDY}"
                )


def _first_key(server: ReadingPipeline, pattern: bytes) -> bytes | None:
    cursor = b"0"
    while True:
        cursor, names = server.checked([("SCAN", cursor, "MATCH", pattern, "COUNT", _SCAN_COUNT)])[0]
        if names or cursor == b"0":
            return next(iter(names), None)


def _name_of(library: bytes) -> bytes:
    found = _LIBRARY_NAME.match(library)
    return found[1] if found else library
