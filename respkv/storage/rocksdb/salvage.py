"""Reads what is left of a corrupt database. An iterator ends at a corrupt block, so this searches for its other end."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from respkv.storage.engine import StoredRecord
from respkv.storage.errors import Damaged
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Cursor, Database
from respkv.storage.rocksdb.values import Values
from respkv.storage.unreadable import marker

_POSITION_BYTES: Final = rows.KEY_AT - len(rows.HEADS)  # a position is a bucket and a key hash, as one integer


def salvage(database: Database, buckets: int) -> Iterator[list[StoredRecord]]:
    """Implements `respkv.storage.engine.Engine.salvage`."""
    values = Values(database)
    for row_key, encoded in _intact_heads(database, buckets):
        key, head = row_key[rows.KEY_AT :], rows.decode_head(encoded)
        try:
            records = [each._replace(chunks=list(each.chunks)) for each in values.records(key, head)]
        except Damaged:
            records = [marker(key, head.expire_ms)]
        yield records


def _intact_heads(database: Database, buckets: int) -> Iterator[tuple[bytes, bytes]]:
    stop = rows.position(rows.HEADS, buckets)
    position, end = 0, _position_of(stop)
    with database.cursor(stop) as cursor:
        while position < end:
            try:
                for row_key, encoded in cursor.rows(_row_key(position)):
                    position = _position_of(row_key)
                    yield row_key, encoded
            except Damaged:
                position = _next_intact(cursor, position, end)
            else:
                return


def _next_intact(cursor: Cursor, after: int, end: int) -> int:
    """Returns the first position above `after` at which reading can start again, or `end`."""
    low, step = after, 1
    while (high := min(low + step, end)) < end and not _can_seek(cursor, high):
        low, step = high, 2 * step
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if _can_seek(cursor, middle) else (middle, high)
    return high


def _can_seek(cursor: Cursor, position: int) -> bool:
    try:
        cursor.keys(_row_key(position), 1)
    except Damaged:
        return False
    return True


def _row_key(position: int) -> bytes:
    return rows.HEADS + position.to_bytes(_POSITION_BYTES)


def _position_of(row_key: bytes) -> int:
    return int.from_bytes(row_key[len(rows.HEADS) : rows.KEY_AT])
