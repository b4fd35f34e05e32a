"""Turns an update, or the whole mirror, into commands for the standby.

A transaction is not rolled back if a command fails during its execution. So a value that some servers lack is written
with its own commands, which they refuse when they queue them, and not with RESTORE.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from itertools import chain
from typing import Any, Final, NamedTuple, cast

import structlog

from respkv.admin.standby.data_types import STANDBY_TYPES
from respkv.admin.standby.edits import STRING_BYTES_MAX, Side
from respkv.admin.standby.mirror import EarlierValue, Mirror, ShardUpdate, is_lost
from respkv.admin.transfer.declarations import CREATE, declarations_of
from respkv.admin.transfer.splitting import Command, in_batches
from respkv.admin.transfer.target.pieces import restoring
from respkv.keyspace import rdb
from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.collections.shifting import shifted_ms
from respkv.keyspace.collections.tree import Root
from respkv.keyspace.db import Db
from respkv.keyspace.system import alias_key, client_key, index_key, library_key
from respkv.keyspace.values import STRING, TREE_FLAG
from respkv.replies.errors import KnownError
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.storage.engine import Engine, Reader
from respkv.storage.errors import Damaged
from respkv.storage.record import Record
from respkv.storage.unreadable import is_marker_error
from respkv.text.printable import printable

log = structlog.get_logger()

_ACCEPTED_STRING_BYTES: Final = 1 << 20  # the lowest `proto-max-bulk-len`
_BATCH_KEYS: Final = 500
_BATCHED_BYTES_MAX: Final = 4096
_REMOVALS: Final = {
    alias_key(b""): ("FT.ALIASDEL",),  # first, because FT.DROPINDEX accepts an alias
    index_key(b""): ("FT.DROPINDEX",),
    library_key(b""): ("FUNCTION", "DELETE"),
}

Unedited = Container[tuple[int, bytes]] | None
"""The keys that must be written whole, by database and name. None stands for all, so that commands can be repeated."""
OnDifference = Callable[[str], None]


class Write(NamedTuple):
    """A command for the standby.

    Attributes:
        needs: the key that it edits, if that can expire at the standby before the update arrives.
        may_fail: it removes something that may be absent.
        may_be_rejected: the standby may reject it during the execution of the transaction.
        may_exist: it creates an index that the standby should have already.
    """

    database: int
    command: Command
    needs: bytes | None = None
    may_fail: bool = False
    may_be_rejected: bool = False
    may_exist: bool = False

    def tolerates(self, error: Exception) -> bool:
        return self.may_fail or (self.may_exist and KnownError.of(error) is KnownError.INDEX_EXISTS)


def describe_key(database: int, name: bytes) -> str:
    return f"the key '{printable(name[:100])}' of database {database}"


def deletions(database: int, names: Iterable[bytes]) -> Iterator[Write]:
    return (Write(database, command) for command in in_batches(("UNLINK",), zip(names)))


def flushdb(database: int) -> Iterator[Write]:
    yield Write(database, ("FLUSHDB", "ASYNC"))


def all_writes(mirror: Mirror, now_ms: int = 0, on_difference: OnDifference = lambda _text: None) -> Iterator[Write]:
    """Yields the commands that write all selected data, and reports lost keys. Raises StorageError and OSError."""
    yield from _definition_writes(mirror, set(mirror.definitions()))
    for shard in mirror.engines:
        for database in mirror.databases:
            writer = _ShardWriter(mirror, shard, ShardUpdate(), now_ms, on_difference)
            yield from writer.writes(database, mirror.keys(shard, database), ())


def update_writes(
    mirror: Mirror,
    unedited: Unedited,
    now_ms: int = 0,
    on_difference: OnDifference = lambda _text: None,
    flush: Callable[[int], Iterator[Write]] = flushdb,
) -> Iterator[Write]:
    """Yields the commands of the mirror's update, and reports lost keys. Raises StorageError and OSError."""
    update = mirror.update
    for database in sorted(update.flushed):
        yield from flush(database)
    if update.definitions:
        yield from _definition_writes(mirror, update.definitions)
    for shard, changed in update.shards.items():
        writer = _ShardWriter(mirror, shard, changed, now_ms, on_difference)
        by_database: dict[int, list[bytes]] = {}
        edited = set() if unedited is None else {key for key in changed.earlier if client_key(key) not in unedited}
        for key in changed.keys:
            by_database.setdefault(client_key(key)[0], []).append(key)
        for database, keys in by_database.items():
            yield from writer.writes(database, keys, edited)


def _definition_writes(mirror: Mirror, keys: set[bytes]) -> Iterator[Write]:
    """Removes the libraries, indexes and aliases with the stored `keys`, and creates those that exist now."""
    db = Db(mirror.engines[COORDINATOR_SHARD])
    for prefix, removal in _REMOVALS.items():
        names = sorted(key.removeprefix(prefix) for key in keys if key.startswith(prefix))
        yield from (Write(0, (*removal, name), may_fail=True) for name in names)
    for key in sorted(keys):
        if key.startswith(library_key(b"")) and (code := db.system_value(key)) is not None:
            yield Write(0, ("FUNCTION", "LOAD", code), may_be_rejected=True)
    for command in declarations_of(db):
        index = command[1] if command[0] == CREATE else command[2]  # dropping an index deletes its aliases
        if index_key(index) in keys or alias_key(command[1]) in keys:
            yield Write(0, command, may_be_rejected=True)


def _makes_long_string(command: Command) -> bool:
    if command[0] == "SETRANGE":
        return bool(command[2] + len(command[3]) > _ACCEPTED_STRING_BYTES)
    return bool(command[0] == "APPEND")


class _EarlierReader:
    """Reads the collections of `engine` as they were before `update`. It stands in for the `Reader` of `Applied`."""

    def __init__(self, engine: Engine, update: ShardUpdate) -> None:
        self._engine = engine
        self._update = update

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def record_version(self, _key: bytes) -> int:
        return 0

    def versions(self, key: bytes, bucket: int) -> list[Record]:
        if key in self._update.earlier:
            return self._update.earlier[key].records
        return self._update.pages[key] if key in self._update.pages else self._engine.versions(key, bucket)


class _ShardWriter:
    """Writes keys of one shard, also expired ones, except for the large values that have expired by `now_ms`."""

    def __init__(
        self, mirror: Mirror, shard: int, update: ShardUpdate, now_ms: int, on_difference: OnDifference
    ) -> None:
        self._engine = engine = mirror.engines[shard]
        self._ahead_ms = mirror.ahead_ms[shard]
        self._update = update
        self._now_ms = now_ms
        self._on_difference = on_difference
        self._compared = {key for key in update.pages if not is_lost(engine, key)}  # the standby keeps a lost page
        self._reader = Applied(engine)
        self._earlier_reader = Applied(cast("Reader", _EarlierReader(engine, update)))

    def writes(self, database: int, keys: Iterable[bytes], edited: Container[bytes]) -> Iterator[Write]:
        """Yields the commands for the stored `keys` of one database. Small strings and deletions share commands."""
        strings: list[bytes] = []
        deleted: list[bytes] = []
        for key in keys:
            name = client_key(key)[1] if database else key
            try:
                found = self._engine.find(key)
                if found is None:
                    deleted.append(name)
                elif isinstance(found, bytes) and len(found) <= _BATCHED_BYTES_MAX and key not in edited:
                    strings += name, found
                else:
                    yield from self._value_writes(database, name, key, may_edit=key in edited)
            except Damaged as error:
                if not is_marker_error(self._engine, error):
                    raise
                if 0 < shifted_ms(self._engine.stored_expiry(key) or 0, -self._ahead_ms) <= self._now_ms:
                    deleted.append(name)
                else:
                    self._report_lost(database, name)
            if len(strings) >= 2 * _BATCH_KEYS:
                yield Write(database, ("MSET", *strings))
                strings = []
        if strings:
            yield Write(database, ("MSET", *strings))
        yield from deletions(database, deleted)

    def _report_lost(self, database: int, name: bytes) -> None:
        log.warning("standby_key_kept", database=database, key=printable(name), reason="the source has lost it")
        self._on_difference(
            f"it lacks the current value of {describe_key(database, name)}, which the source has lost (restore, "
            "overwrite or delete it there first)"
        )

    def _value_writes(self, database: int, name: bytes, key: bytes, *, may_edit: bool) -> Iterator[Write]:
        expire_ms, earlier = shifted_ms(self._engine.expiry(key) or 0, -self._ahead_ms), self._update.earlier.get(key)
        needs, commands = None, self._edit(name, key, earlier) if earlier and may_edit else None
        if earlier and commands is not None:
            needs = name if earlier.expire_ms else None  # a hash that has lost all its fields can still be edited
            if expire_ms or earlier.expire_ms:  # even if it is unchanged, because an edit can empty a list for a moment
                commands = chain(commands, [("PEXPIREAT", name, expire_ms) if expire_ms else ("PERSIST", name)])
        elif earlier and 0 < expire_ms <= self._now_ms:  # sending it in each update would keep the standby behind
            commands = [("UNLINK", name)]
        else:
            commands = self._whole(name, key, expire_ms)
        yield from (Write(database, each, needs, may_be_rejected=_makes_long_string(each)) for each in commands)

    def _edit(self, name: bytes, key: bytes, earlier: EarlierValue) -> Iterable[Command] | None:
        engine = self._engine
        if engine.type_of(key) != earlier.type:
            return None
        standby_type = STANDBY_TYPES[earlier.type & ~TREE_FLAG]
        if standby_type.edit_deltas:
            if engine.base_version(key) != earlier.base_version:
                return None
            deltas = list(filter(None, engine.deltas_of(key)))
            return standby_type.edit_deltas(name, earlier.deltas, deltas, lambda: cast("Record", engine.get(key)).value)
        if not standby_type.edit_pages:
            return None
        old, new = self._earlier_reader.find(key), self._reader.find(key)
        assert old is not None
        assert new is not None
        if isinstance(old.root, Root) and old.root.collection_id != cast("Root", new.root).collection_id:
            return None
        before = Side(self._earlier_reader, old, self._compared)
        after = Side(self._reader, new, self._compared, self._ahead_ms)
        return standby_type.edit_pages(name, before, after, self._update.fields[key])

    def _whole(self, name: bytes, key: bytes, expire_ms: int) -> Iterator[Command]:
        if self._engine.type_of(key) == STRING and (record := self._engine.get(key)) is not None:
            string = record.value
            if len(string) <= STRING_BYTES_MAX:
                yield "SET", name, string, *(("PXAT", expire_ms) if expire_ms else ())
                return
            for start in range(0, len(string), STRING_BYTES_MAX):
                yield "APPEND" if start else "SET", name, string[start : start + STRING_BYTES_MAX]
        else:
            value = self._reader.find(key)
            assert value is not None
            create = STANDBY_TYPES[value.type].create
            if create is None or (commands := create(name, Side(self._reader, value, None, self._ahead_ms))) is None:
                yield from restoring(name, expire_ms, rdb.dump(value.type, value.exported()), replaces=True)
                return
            yield from [("UNLINK", name), *commands]  # all pages are read first, because one may be lost
        if expire_ms:
            yield "PEXPIREAT", name, expire_ms
