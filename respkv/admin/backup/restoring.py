"""Writes the state at a point, or what a burst of flushes has deleted, as an RDB file."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from respkv.acl.standby import POSITION_KEY
from respkv.acl.user import DEFAULT, User
from respkv.acl.users import Users, UsersError
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.fetching import blaming_base_copy, fetched
from respkv.admin.backup.flushes import FlushBurst
from respkv.admin.backup.objects import ArchiveError
from respkv.admin.backup.points import Point, Warn
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.undoing import replay_burst
from respkv.admin.backup.unfinished import KEY as RECORDS_KEY
from respkv.admin.transfer import OnProgress
from respkv.admin.transfer.declarations import Command, declarations_of
from respkv.admin.transfer.definitions import libraries_in
from respkv.admin.transfer.dumping import DumpedKey, live_keys
from respkv.admin.transfer.export.exporting import write_keys
from respkv.admin.transfer.files import Output, Writer
from respkv.admin.transfer.key_names import KeyNames
from respkv.admin.transfer.users import AUX_FIELD
from respkv.commands.core.glob import key_matcher
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.shifting import shifted_ms
from respkv.keyspace.db import Db
from respkv.keyspace.rdb.stored import dump_stored_libraries
from respkv.keyspace.rdb.values import EXPIRING_HASH
from respkv.keyspace.system import DATABASES_MAX, USERS
from respkv.storage.engine import Engine

OWN_KEYS: Final = frozenset((RECORDS_KEY, POSITION_KEY))
"""The keys that describe a restore in its target. They are never restored."""


@dataclass(frozen=True)
class RestoreScope:
    """What a restore includes. A `database` or `pattern` of None selects all."""

    database: int | None = None
    pattern: bytes | None = None
    with_functions: bool = True
    with_users: bool = False

    @property
    def databases(self) -> Collection[int]:
        return range(DATABASES_MAX) if self.database is None else (self.database,)

    @property
    def with_indexes(self) -> bool:
        """Search indexes and their aliases are included if all keys of database 0 are."""
        return not self.database and self.pattern is None


@dataclass
class Contents:
    """What a restored file holds.

    Attributes:
        expired_count: the keys that were left out because they have expired since the point.
        libraries: the code of each function library.
        declarations: those of the search indexes and their aliases.
        users: in the format of an ACL file; empty unless they are selected.
    """

    key_count: int = 0
    expired_count: int = 0
    databases: set[int] = field(default_factory=set)
    libraries: list[bytes] = field(default_factory=list)
    declarations: list[Command] = field(default_factory=list)
    users: bytes = b""


class _Part(NamedTuple):
    """Some `databases` of a shard, whose `engine` has reached `time_us`, and whose time is `ahead_ms` ahead.

    If a key can be in several parts of the shard, they share `written`: by database, the keys that the file has.
    """

    engine: Engine
    ahead_ms: int
    databases: Collection[int]
    time_us: int
    written: defaultdict[int, KeyNames] | None = None


class Restore:
    """Restores the `scope` of `point`. The objects that it finds to be bad are added to `catalog`.

    With a `burst`, which begins at `point`, it restores only the keys and search indexes that those flushes deleted,
    each as the first flush that deleted it found it.

    Keys that had expired at the point are left out, and so are those that have expired by `now_ms`.
    """

    def __init__(
        self,
        catalog: Catalog,
        point: Point,
        scope: RestoreScope,
        warn: Warn,
        now_ms: int = 0,
        burst: FlushBurst | None = None,
    ) -> None:
        self._catalog = catalog
        self._point = point
        self._scope = scope
        self._warn = warn
        self._now_ms = now_ms
        self._burst = burst
        self._contents = Contents()
        self._done, self._total = 0.0, 0

    def write(self, output: Output, on_progress: OnProgress) -> Contents:
        """Writes the RDB file. Raises `ArchiveError`, `DestinationError`, FileError, and the OSError of `output`."""

        def advance(amount: float) -> None:
            self._done += amount
            on_progress(int(self._done), 2 * self._total)  # writing the keys counts as much as the replay

        writer, may_lack_indexes = None, self._scope.with_indexes
        with blaming_base_copy(), closing(self._parts(advance)) as parts:
            for engine, ahead_ms, databases, time_us, written in parts:
                db = Db(engine)
                db.ahead_ms = ahead_ms
                writer = writer or self._begin(output, db)
                if not databases:
                    continue
                if may_lack_indexes and 0 in databases:
                    self._declare(writer, db)
                    may_lack_indexes = self._burst is not None  # a later flush may find new ones
                share = self._total / len(self._point.period.base_for(self._point.time_us).contents.shards)
                keys = self._keys(db, databases, max(time_us // 1000, engine.clock_ms - ahead_ms))
                if written is not None:
                    keys = _without_repeats(keys, written)
                self._contents.key_count += write_keys(
                    writer, db, keys, self._warn, advance, share / max(1, len(engine))
                )
        assert writer is not None
        writer.close()
        return self._contents

    def _parts(self, advance: Callable[[float], None]) -> Generator[_Part]:
        """The first part is shard 0 at the point, which has the functions and the users."""

        def on_attempt(replay: Replay) -> None:
            self._point, self._done, self._total = replay.point, 0, replay.total

        with fetched(self._catalog, self._point, self._warn, advance, on_attempt) as replay:
            for shard, engine in replay.shards():
                ahead_ms, burst = replay.ahead_ms(shard, engine), self._burst
                yield _Part(engine, ahead_ms, () if burst else self._scope.databases, self._point.time_us)
                if burst:
                    with _names_by_database() as names:
                        written = names if burst.flush_count > 1 else None
                        for databases, time_us in replay_burst(self._catalog, burst, shard, engine, replay.states):
                            yield _Part(engine, ahead_ms, databases, time_us, written)

    def _begin(self, output: Output, first_shard: Db) -> Writer:
        if self._scope.with_users:
            self._contents.users = _users_of(first_shard)
        writer = Writer(output, aux={AUX_FIELD: self._contents.users} if self._contents.users else {})
        if self._scope.with_functions:
            writer.add_libraries(payload := dump_stored_libraries(first_shard))
            self._contents.libraries = libraries_in(payload)
        return writer

    def _declare(self, writer: Writer, db: Db) -> None:
        """Writes the search indexes and aliases whose names no earlier part had."""
        known = {command[:2] for command in self._contents.declarations}
        added = [command for command in declarations_of(db) if command[:2] not in known]
        self._contents.declarations += added
        writer.add_declarations(added)

    def _keys(self, db: Db, databases: Collection[int], point_ms: int) -> Iterator[DumpedKey]:
        matches = key_matcher(self._scope.pattern) if self._scope.pattern else None
        present_ms = max(point_ms, self._now_ms)
        for key in live_keys(db, point_ms + db.ahead_ms, databases, matches):
            database, name, expire_ms = key.database, key.name, key.expire_ms
            if name in OWN_KEYS:  # the cluster was itself the target of a restore
                continue
            if key.code == EXPIRING_HASH and (last_ms := _last_field_expiry_ms(db.database(database), name)):
                expire_ms = min(expire_ms or last_ms, last_ms)
            if not 0 < expire_ms <= present_ms:
                self._contents.databases.add(database)
                yield key
            elif expire_ms > point_ms:
                self._contents.expired_count += 1


@contextmanager
def _names_by_database() -> Iterator[defaultdict[int, KeyNames]]:
    with ExitStack() as cleanup:
        yield defaultdict(lambda: cleanup.enter_context(closing(KeyNames())))


def _without_repeats(keys: Iterator[DumpedKey], written: defaultdict[int, KeyNames]) -> Iterator[DumpedKey]:
    flushed_before = set(written)  # only these databases need a lookup, because one part has no key twice
    for key in keys:
        names = written[key.database]
        if key.database not in flushed_before or names.missing([key.name]):
            names.add(key.name)
            yield key


def _last_field_expiry_ms(db: Db, name: bytes) -> int:
    """Returns the Unix time at which a hash loses its last field, or 0 if a field has no expiry."""
    value = db.collection(HashValue, name)
    assert value is not None
    times = [at_ms for _, at_ms in value.expiries()]
    return shifted_ms(max(times), -db.ahead_ms) if len(times) == len(value) else 0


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
