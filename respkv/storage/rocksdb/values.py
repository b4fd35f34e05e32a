"""Reads the records of a key from its head and value rows, in chunks: for commands, streams and frozen views."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

from respkv.storage import delta
from respkv.storage.engine import FrozenKey, StoredRecord
from respkv.storage.errors import Damaged
from respkv.storage.record import MARKER, MARKER_VALUE, OVERHEAD_BYTES, STRING, TRAILER_BYTES, Record
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Cursor, Database
from respkv.storage.rocksdb.rows import DELTA_HEADER, Head
from respkv.storage.unreadable import checksum_of


class Values:
    """Reads value rows from `cursor`, a point-in-time view, or else from the current state of `database`.

    Iterating over any result raises `Damaged` if a row is corrupt or missing.
    """

    def __init__(self, database: Database, cursor: Cursor | None = None) -> None:
        self._database = database
        self._get = database.get if cursor is None else cursor.get

    def base(self, head: Head) -> Iterable[bytes]:
        """The chunks of the base value."""
        if head.chain is None or not head.chain.base_id:
            return (head.value,)
        return self._rows(head.chain.base_id, range(rows.row_count(head.chain.base_bytes)))

    def deltas(self, key: bytes, head: Head) -> Iterator[StoredRecord]:
        """Yields the deltas, oldest first."""
        if head.chain is None:
            return
        identifier, number = head.chain.deltas_id, 0
        while number < head.chain.delta_rows:
            first = self._row(identifier, number)
            record_type, field, value_bytes = DELTA_HEADER.unpack_from(first)
            end = number + rows.row_count(value_bytes)
            chunks = chain((first[DELTA_HEADER.size :],), self._rows(identifier, range(number + 1, end)))
            yield StoredRecord(key, record_type, field, value_bytes, chunks)
            number = end
        if head.chain.expiry_delta is not None:
            yield StoredRecord(key, *head.chain.expiry_delta, 0, ())

    def records(self, key: bytes, head: Head) -> Iterator[StoredRecord]:
        """Yields the base and the deltas, as they were written."""
        if head.chain is None:
            yield StoredRecord(key, head.type, head.expire_ms, len(head.value), (head.value,))
        else:
            yield StoredRecord(key, head.type, head.chain.base_expire_ms, head.chain.base_bytes, self.base(head))
            yield from self.deltas(key, head)

    def checksums(self, key: bytes, head: Head) -> bytes:
        """What a marker for the key says about its records (`respkv.storage.unreadable`); empty if that is unknown."""
        found = []
        try:
            for position, each in enumerate(self.records(key, head)):
                if each.type == MARKER:
                    found.append(b"".join(each.chunks)[len(MARKER_VALUE) :])
                elif position == 0 and head.chain and OVERHEAD_BYTES + len(key) + each.value_bytes >= rows.SHORT_BYTES:
                    found.append(2 * head.chain.base_crc.to_bytes(TRAILER_BYTES, "little"))
                else:
                    found.append(2 * checksum_of(key, Record(each.type, each.field, b"".join(each.chunks))))
        except Damaged:
            return b""
        return b"".join(found)

    def contents(self, key: bytes, head: Head) -> Iterable[bytes]:
        """The chunks of a string with its deltas applied or, for another type, of the base and the deltas. Chunks may
        be empty."""
        if head.chain is None or not head.chain.delta_rows:
            return self.base(head)
        if head.type == STRING:
            return self._patched(key, head, head.chain.base_bytes)
        return chain.from_iterable(each.chunks for each in self.records(key, head))

    def _patched(self, key: bytes, head: Head, base_bytes: int) -> Iterator[bytes]:
        values = []
        for each in self.deltas(key, head):
            chunks = []
            for chunk in each.chunks:
                chunks.append(chunk)
                yield b""  # lets the caller pause
            values.append(b"".join(chunks))
        try:
            length, pieces = delta.combine(base_bytes, values)
        except delta.BadDelta as bad:
            raise self._database.corruption(f"key {key!r:.60}: {bad}") from None
        yield from delta.changed(self.base(head), length, pieces)

    def _rows(self, identifier: int, numbers: range) -> Iterator[bytes]:
        return (self._row(identifier, number) for number in numbers)

    def _row(self, identifier: int, number: int) -> bytes:
        value = self._get(rows.value_row(identifier, number))
        if value is None:
            raise self._database.corruption(f"row {number} of value {identifier:#x} is missing")
        return value


class LargeValueReader:
    """Implements `respkv.storage.engine.LargeValueReader`."""

    def __init__(self, database: Database, key: bytes, head: Head, value_bytes: int) -> None:
        self.type = head.type
        self.expire_ms = head.expire_ms
        self.value_bytes = value_bytes
        self._cursor = database.cursor(rows.DEADLINES)
        self._chunks = Values(database, self._cursor).contents(key, head)

    def __iter__(self) -> Iterator[bytes]:
        try:
            yield from filter(None, self._chunks)
        finally:
            self.close()

    def close(self) -> None:
        self._cursor.close()


class FrozenView:
    """Implements `respkv.storage.engine.FrozenView`. It pins the current memtables and SST files until it is closed."""

    def __init__(self, database: Database, buckets: range) -> None:
        self._start = rows.position(rows.HEADS, buckets.start)
        self._heads = database.cursor(rows.position(rows.HEADS, buckets.stop))
        self._value_rows = database.cursor(rows.DEADLINES)
        self.values = Values(database, self._value_rows)

    def heads(self) -> Iterator[tuple[bytes, Head]]:
        for row_key, value in self._heads.rows(self._start):
            yield row_key[rows.KEY_AT :], rows.decode_head(value)

    def __iter__(self) -> Iterator[FrozenKey]:
        for key, head in self.heads():
            yield FrozenKey(key, head.type, head.expire_ms, self.values.contents(key, head))

    def close(self) -> None:
        self._heads.close()
        self._value_rows.close()
