"""The index definitions and aliases of one shard, stored under internal keys (`respkv.keyspace.system`).

A definition's record holds the `Definition` in MessagePack, and an alias's record holds the name of its index.
"""

from __future__ import annotations

from functools import lru_cache

import msgspec

from respkv.keyspace.db import Db
from respkv.keyspace.system import alias_key, index_key
from respkv.printable import printable
from respkv.reply import RespError
from respkv.search.schema import Definition


@lru_cache(256)
def decode(record: bytes) -> Definition:
    return msgspec.msgpack.decode(record, type=Definition)


def definitions(db: Db) -> list[Definition]:
    """All definitions, ordered by name."""
    return [decode(db.system_value(key) or b"") for key in sorted(db.system_keys(index_key(b"")))]


def find(db: Db, name: bytes) -> Definition:
    """The definition with this name or alias. Raises RespError if there is none."""
    record = db.system_value(index_key(name))
    if record is None and (target := db.system_value(alias_key(name))) is not None:
        record = db.system_value(index_key(target))
    if record is None:
        raise RespError(f"ERR {printable(name)}: no such index")
    return decode(record)
