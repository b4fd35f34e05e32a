"""The index definitions and aliases of one shard, stored under internal keys (`respkv.keyspace.system`).

A definition's record holds the `Definition` in MessagePack, and an alias's record holds the name of its index.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

import msgspec

from respkv.keyspace.db import Db
from respkv.keyspace.system import TYPE, alias_key, index_key
from respkv.replies import errors
from respkv.search.schema import Definition

INDEXES_MAX: Final = 256
ALIASES_MAX: Final = 1024
DEFINITION_BYTES_MAX: Final = 64 << 10
"""The limit on one definition's record. A slot migration sends all of them in one message."""


@lru_cache(2 * INDEXES_MAX)
def decode(record: bytes) -> Definition:
    return msgspec.msgpack.decode(record, type=Definition)


def definitions(db: Db) -> list[Definition]:
    """All definitions, ordered by name. Raises RespError outside database 0, as every function here does."""
    return [decode(record) for record in _records(db, index_key(b"")).values()]


def index_names(db: Db) -> list[bytes]:
    """The names of all indexes in order, including those whose definitions are unreadable."""
    return _names(db, index_key(b""))


def alias_names(db: Db) -> list[bytes]:
    """All aliases in order, including the unreadable ones."""
    return _names(db, alias_key(b""))


def aliases(db: Db) -> dict[bytes, bytes]:
    """The name of the index of each alias, ordered by alias."""
    return _records(db, alias_key(b""))


def aliases_of(db: Db, definition: Definition) -> list[bytes]:
    return [alias for alias, name in aliases(db).items() if name == definition.name]


def _records(db: Db, prefix: bytes) -> dict[bytes, bytes]:
    return {name: db.system_value(prefix + name) or b"" for name in _names(db, prefix)}


def _names(db: Db, prefix: bytes) -> list[bytes]:
    _require_database_0(db)
    return sorted(key.removeprefix(prefix) for key in db.system_keys(prefix))


def _require_database_0(db: Db) -> None:
    if db.number:
        raise errors.generic("search indexes exist only in database 0")


def find(db: Db, name: bytes, command: bytes = b"") -> Definition:
    """The definition with this name or alias. Raises the RespError of `command` if there is none."""
    _require_database_0(db)
    record = db.system_value(index_key(name))
    if record is None and (target := db.system_value(alias_key(name))) is not None:
        record = db.system_value(index_key(target))
    if record is None:
        raise errors.no_such_index(name, command)
    return decode(record)


def require_name(definition: Definition, name: bytes) -> None:
    """Raises RespError if `name`, by which the definition was found, is an alias."""
    if definition.name != name:
        raise errors.KnownError.NOT_AN_INDEX_NAME.error()


def add(db: Db, definition: Definition) -> None:
    """Stores a new definition. Raises RespError if its name is taken or a limit is reached."""
    if db.number:
        raise errors.generic("Cannot create index on db != 0")
    if db.system_value(index_key(definition.name)) is not None:
        raise errors.index_exists()
    if db.system_value(alias_key(definition.name)) is not None:
        raise errors.KnownError.NAME_TAKEN_BY_ALIAS.error()
    if len(db.system_keys(index_key(b""))) >= INDEXES_MAX:
        raise errors.generic(f"there may be at most {INDEXES_MAX} indexes; drop unused ones")
    put(db, definition)


def put(db: Db, definition: Definition) -> None:
    """Stores a definition in place of the one with the same name. Raises RespError if it is too large."""
    record = msgspec.msgpack.encode(definition)
    if len(record) > DEFINITION_BYTES_MAX:
        raise errors.generic(f"an index definition may have at most {DEFINITION_BYTES_MAX} bytes")
    db.written.put(index_key(definition.name), record, TYPE)


def remove(db: Db, definition: Definition) -> None:
    """Removes a definition and its aliases."""
    for alias in aliases_of(db, definition):
        remove_alias(db, alias)
    db.written.delete(index_key(definition.name))


def stored_keys(db: Db) -> list[bytes]:
    """The internal keys of all definitions and aliases."""
    return db.system_keys(index_key(b"")) + db.system_keys(alias_key(b""))


def records_of(all_definitions: Iterable[Definition]) -> dict[bytes, bytes]:
    """The stored key and value of each definition."""
    return {index_key(definition.name): msgspec.msgpack.encode(definition) for definition in all_definitions}


def clear(db: Db) -> None:
    for key in stored_keys(db):
        db.written.delete(key)


def put_alias(db: Db, alias: bytes, definition: Definition) -> None:
    """Adds or redirects an alias. Raises RespError if an index has that name or the limit is reached."""
    if db.system_value(index_key(alias)) is not None:
        raise errors.KnownError.NAME_TAKEN_BY_INDEX.error()
    if len(aliases(db).keys() - {alias}) >= ALIASES_MAX:
        raise errors.generic(f"there may be at most {ALIASES_MAX} aliases; delete unused ones")
    db.written.put(alias_key(alias), definition.name, TYPE)


def remove_alias(db: Db, alias: bytes) -> None:
    db.written.delete(alias_key(alias))
