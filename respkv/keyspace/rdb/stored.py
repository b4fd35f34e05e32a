"""Encodes the keys and function libraries of a shard in the RDB format, for DUMP and exports."""

from __future__ import annotations

from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.shifting import shifted_ms
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.db import Db
from respkv.keyspace.rdb import dump_libraries
from respkv.keyspace.rdb.values import encode_value
from respkv.keyspace.system import library_key
from respkv.keyspace.values import STRING


def encode_key(db: Db, key: bytes) -> tuple[int, bytes] | None:
    """Returns the RDB type code and data of the value of `key`, or None if the key is absent."""
    if (value := db.any_collection(key)) is not None:
        return encode_collection(value, db.ahead_ms)
    string = db.string(key)
    return None if string is None else encode_value(STRING, string)


def encode_collection(value: Collection, ahead_ms: int) -> tuple[int, bytes]:
    """Returns the RDB type code and data of `value`, whose shard's time is `ahead_ms` ahead of Unix time."""
    expiries = None
    if isinstance(value, HashValue):
        expiries = {field: shifted_ms(at_ms, -ahead_ms) for field, at_ms in value.expiries()}
    return encode_value(value.type, value.exported(), expiries)


def dump_stored_libraries(db: Db) -> bytes:
    """Returns the FUNCTION DUMP payload of the shard's libraries, without compiling them."""
    return dump_libraries(db.system_value(key) or b"" for key in sorted(db.system_keys(library_key(b""))))
