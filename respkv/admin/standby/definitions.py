"""Compares a standby's definitions with those of the mirror. Every function may raise `StandbyError`.

A new standby has none of the selected definitions. One that a client of Redis adds later is no difference.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.client import ClientError, is_transient
from respkv.admin.standby.connection import StandbyConnection
from respkv.admin.standby.mirror import Mirror
from respkv.admin.standby.position import StandbyError
from respkv.admin.standby.writes import Write
from respkv.admin.transfer import definitions
from respkv.admin.transfer.declarations import Command, Converted, declarations_of
from respkv.admin.transfer.definitions import ONLY_AT_TARGET, Ask, Difference, Indexes, read_indexes, read_libraries
from respkv.keyspace.db import Db
from respkv.keyspace.system import library_key
from respkv.search.declaring import parse_create
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD

T = TypeVar("T")


def check_definitions(standby: StandbyConnection, mirror: Mirror) -> tuple[str, list[Write]]:
    """Returns a difference or "", and idempotent commands that create the definitions which cannot be listed."""
    db, prefix = Db(mirror.engines[COORDINATOR_SHARD]), library_key(b"")
    keys = [key for key in mirror.definitions() if key.startswith(prefix)]
    libraries = {key.removeprefix(prefix): db.system_value(key) or b"" for key in keys}
    indexes = Indexes.of(declarations_of(db) if mirror.scope.with_indexes else [])
    differences: list[Difference] = []
    unlisted: list[Write] = []
    if libraries and (codes := _read(standby, read_libraries)) is not None:
        differences += definitions.library_differences(libraries, codes)
    else:
        unlisted += (Write(0, ("FUNCTION", "LOAD", "REPLACE", code)) for code in libraries.values())
    if indexes.commands and (found := _read(standby, partial(_read_comparable, indexes))) is not None:
        differences += definitions.index_differences(indexes, found)
    else:
        unlisted += (Write(0, command, may_exist=True) for command in indexes.commands.values() if command)
        unlisted += (Write(0, ("FT.ALIASUPDATE", *pair)) for pair in indexes.aliases.items())
    return next((str(each) for each in differences if each.reason != ONLY_AT_TARGET), ""), unlisted


def _read_comparable(expected: Indexes, ask: Ask) -> Indexes:
    """Redis reports an index's options in its own way, so only the names and types of its fields are compared."""
    found = read_indexes(ask)
    definitions.resolve_aliases(ask, found, expected.aliases)
    for name, command in expected.commands.items():
        if command and isinstance(own := found.commands.get(name), Converted) and _fields(own) == _fields(command):
            found.commands[name] = command
    return found


def _fields(command: Command) -> dict[bytes, type]:
    return {field.name: type(field) for field in parse_create(command).fields}


def may_have_indexes(standby: StandbyConnection) -> bool:
    found = _read(standby, read_indexes)
    return found is None or bool(found.commands)


def indexes_to_drop(standby: StandbyConnection, scope: RestoreScope) -> list[bytes]:
    """Returns the names of the indexes that a resynchronization drops."""
    if (found := _read(standby, read_indexes) if scope.with_indexes else Indexes()) is None:
        raise StandbyError("--resync cannot list the target's search indexes; the user needs the ACL rule +ft._list")
    return list(found.commands)


def removals(standby: StandbyConnection, scope: RestoreScope) -> Iterator[Write]:
    """Yields the commands that remove all selected definitions. Dropping an index deletes its aliases."""
    yield from (Write(0, ("FT.DROPINDEX", name), may_be_rejected=True) for name in indexes_to_drop(standby, scope))
    if scope.with_functions:
        libraries = _read(standby, read_libraries)
        commands = [("FLUSH",)] if libraries is None else [("DELETE", name) for name in libraries]
        yield from (Write(0, ("FUNCTION", *words), may_be_rejected=True) for words in commands)


def _read(standby: StandbyConnection, reader: Callable[[Ask], T]) -> T | None:
    """Returns None if the standby refuses to list the definitions."""
    try:
        return reader(partial(standby.read, tolerates=lambda error: not is_transient(error)))
    except ClientError:
        return None
