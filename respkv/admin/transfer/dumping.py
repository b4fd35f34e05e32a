"""Reads all keys of a shard whose data files this process has opened, in the RDB format."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Final

import msgspec

from respkv.keyspace import rdb
from respkv.keyspace.collections.data_types import DATA_TYPES, VALUES
from respkv.keyspace.collections.field_pages import plain_hash
from respkv.keyspace.collections.shifting import shifted_ms
from respkv.keyspace.db import Db
from respkv.keyspace.rdb.stored import encode_collection, encode_key
from respkv.keyspace.rdb.strings import encode_string
from respkv.keyspace.rdb.values import STRING_CODE, encode_value
from respkv.keyspace.system import DATABASES_MAX
from respkv.keyspace.values import STRING
from respkv.storage.delta import expiry_of
from respkv.storage.engine import BulkReader
from respkv.storage.record import Record, make_record

_READ_KEYS: Final = 1000
_READ_BYTES: Final = 1 << 20
_PAGE_CLASSES: Final = {code: each.page_class for code, each in DATA_TYPES.items() if each.page_class}

_Matches = Callable[[bytes], object]


class DumpedKey(msgspec.Struct, gc=False):
    """A key with the RDB type code and data of its value. `expire_ms` is a Unix time, or 0 for no expiry."""

    database: int
    name: bytes
    expire_ms: int
    code: int
    encoded: bytes

    @property
    def payload(self) -> bytes:
        return rdb.as_payload(self.code, self.encoded)


def ahead_ms_at(unix_ms: int, clock_ms: int, reported_ms: int) -> int:
    """Returns how far a shard's time was ahead at `unix_ms`, when its last entry had the timestamp `clock_ms`.

    `reported_ms` is what a node said at that time or later, and 0 before release 0.9. Both give lower bounds.
    """
    return max(reported_ms, (clock_ms - unix_ms) // 1000 * 1000)


def live_keys(
    shard: Db, now_ms: int, databases: Iterable[int] = range(DATABASES_MAX), matches: _Matches | None = None
) -> Iterator[DumpedKey]:
    """Yields each key of `databases` that has not expired by `now_ms`, and whose name `matches`.

    It reads the values of no other keys, which may therefore be corrupt. `now_ms` is in shard time. The expiries are
    converted by `shard.ahead_ms`.

    Removing a hash's expired fields needs a write, so the shard is read as of time 0. As in the RDB files of Redis, a
    value may therefore contain expired fields, which are dropped when it is loaded.
    """
    shard.now_ms = 0
    for number in sorted(databases):
        yield from _keys_of(shard.database(number), now_ms, matches)


def _keys_of(db: Db, now_ms: int, matches: _Matches | None) -> Iterator[DumpedKey]:
    engine, prefix = db.wait_for_engine(), db.stored(b"")
    wants_all = matches is None and not engine.expiring_count

    def is_wanted(name: bytes) -> bool:
        if matches is not None and not matches(name):
            return False
        return not 0 < (engine.expiry(prefix + name) or 0) <= now_ms

    if (bulk := engine.bulk_reader()) is None:
        names = filter(is_wanted, db.keys.in_disk_order())
    else:
        with closing(bulk):
            large = set(bulk.add(prefix + name for name in db.keys if wants_all or is_wanted(name)))
            yield from _read_in_bulk(db, bulk)
        names = filter(lambda name: prefix + name in large, db.keys.in_disk_order() if large else ())
    for name in names:
        yield _read_alone(db, name)


def _read_in_bulk(db: Db, bulk: BulkReader) -> Iterator[DumpedKey]:
    """Yields the keys of `bulk`. A string or a single page bypasses the caches, which would only cost time."""
    shard, number, start, ahead_ms = db.database(0), db.number, len(db.stored(b"")), db.ahead_ms
    while bulk.unread_keys:
        rows, others = bulk.read(_READ_KEYS, _READ_BYTES)
        deltas: dict[bytes, list[Record]] = {}
        for row in rows:
            if row[2] < 0:
                deltas.setdefault(row[0], []).append(make_record(row[1:]))
        for key, record_type, expire_ms, value in rows:
            if expire_ms < 0:  # a delta
                continue
            if record_type == STRING:
                code, encoded = STRING_CODE, encode_string(value)
            elif record_type in _PAGE_CLASSES:
                records = [make_record((record_type, expire_ms, value)), *deltas.get(key, ())]
                if (fields := plain_hash(key, records)) is not None:
                    code, encoded = encode_value(record_type, fields.items())
                else:
                    page = _PAGE_CLASSES[record_type].load(record_type, key, records)
                    code, encoded = encode_collection(VALUES[record_type](shard, key, page), ahead_ms)
                expire_ms = expiry_of(records[-1][1])
            else:
                others.append(key)
                continue
            yield DumpedKey(number, key[start:], expire_ms and shifted_ms(expire_ms, -ahead_ms), code, encoded)
        for key in others:
            yield _read_alone(db, key[start:])


def _read_alone(db: Db, name: bytes) -> DumpedKey:
    value = encode_key(db, name)
    assert value is not None
    return DumpedKey(db.number, name, shifted_ms(db.expire_at_ms(name), -db.ahead_ms), *value)
