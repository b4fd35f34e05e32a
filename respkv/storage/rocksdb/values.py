"""Reads the records of a key from its head and value rows, in chunks: for commands, streams and frozen views."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Final

from respkv.storage import delta
from respkv.storage.engine import BASE, FrozenKey, StoredRecord
from respkv.storage.errors import Damaged
from respkv.storage.record import MARKER, MARKER_VALUE, OVERHEAD_BYTES, STRING, TRAILER_BYTES, Record
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Database
from respkv.storage.rocksdb.read_ahead import read_ahead
from respkv.storage.rocksdb.rows import CHUNK_BYTES, DELTA_HEADER, Chain, Head
from respkv.storage.rocksdb.views import RowView
from respkv.storage.unreadable import checksum_of

_REFETCH_ROWS: Final = 32  # fetching all remaining rows would take quadratic time if they do not fit into memory
_SAMPLED_BYTES_MIN: Final = 4 * CHUNK_BYTES
_CACHED_ROWS_MAX: Final = 2


class Values:
    """Reads value rows from `view`, or else from the current state of `database`.

    A base of several rows bypasses the block cache, so RocksDB cannot tell whether it is cached. Its fetch is trusted
    until a read blocks.

    Iterating over any result raises `Damaged` if a row is corrupt or missing.
    """

    def __init__(self, database: Database, view: RowView | None = None) -> None:
        self._database = database
        self._is_current = view is None
        self._get = database.get if view is None else view.get

    def fetch(self, location: Chain) -> None:
        """Makes the cold reads of a value, in at most two fetches."""
        database, fetcher = self._database, self._database.fetcher
        if fetcher.on_cold is None or not fetcher.is_started:
            return
        if not fetcher.is_cold and location.base_bytes >= _SAMPLED_BYTES_MIN:
            database.get_uncached(rows.value_row(location.base_id))  # a cached head says nothing about its value
        if not fetcher.is_cold:
            return
        row_keys = location.base_row_keys()
        if len(row_keys) > 1:
            self._fetch_base(location.base_id, row_keys)
            row_keys = []
        row_keys += location.delta_row_keys()
        token = location.deltas_id, location.delta_rows
        if len(row_keys) == 1:
            database.get(row_keys[0])
        elif fetcher.may_wait(token) and not all(map(database.is_cached, row_keys)):
            fetcher.wait(token, database.fetch_job(row_keys), is_trusted=True)

    def _fetch_base(self, identifier: int, row_keys: list[bytes]) -> None:
        database = self._database
        if database.fetcher.may_wait(identifier):
            database.fetcher.wait(identifier, database.fetch_job(row_keys, fill_cache=False), is_trusted=True)

    def base(self, head: Head) -> Iterable[bytes]:
        """The chunks of the base value."""
        if head.chain is None or not (head.chain.base_id and head.chain.base_bytes):
            return (head.value,)
        if head.chain.base_bytes > CHUNK_BYTES and self._is_current:
            return self._uncached_base(head.chain)
        return self._rows(head.chain.base_id, range(rows.row_count(head.chain.base_bytes)))

    def _uncached_base(self, location: Chain) -> Iterator[bytes]:
        row_keys = location.base_row_keys()
        for number in range(len(row_keys)):
            self._fetch_base(location.base_id, row_keys[number : number + _REFETCH_ROWS])
            yield self._row(location.base_id, number, self._database.get_uncached)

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

    def deltas_from(self, location: Chain, number: int, room_bytes: int) -> tuple[dict[int, bytes], int]:
        """Implements `Reader.read_deltas`, from row `number` on."""
        found, stop = {}, min(number + _REFETCH_ROWS, location.delta_rows)
        rest = self._fetched_rows(location.deltas_id, range(number, location.delta_rows))
        while number < stop and room_bytes > 0:
            first = next(rest)
            value_bytes = DELTA_HEADER.unpack_from(first)[2]
            count = rows.row_count(value_bytes)
            found[number] = b"".join((first[DELTA_HEADER.size :], *islice(rest, count - 1)))
            number, room_bytes = number + count, room_bytes - value_bytes
        return found, number

    def parts(self, location: Chain, bounds: Mapping[int, tuple[int, int]]) -> dict[int, bytes]:
        """Implements `Reader.read_parts`."""
        spans = {at: range(start // CHUNK_BYTES, rows.row_count(stop)) for at, (start, stop) in bounds.items()}
        numbers = [at + number for at, span in spans.items() if at != BASE for number in span]
        delta_rows, found = self._fetched_rows(location.deltas_id, numbers), {}
        for position, (start, stop) in bounds.items():
            source = self._fetched_rows(location.base_id, spans[BASE]) if position == BASE else delta_rows
            chunks = []
            for number in spans[position]:
                origin = number * CHUNK_BYTES - (0 if number or position == BASE else DELTA_HEADER.size)
                chunks.append(next(source)[max(0, start - origin) : stop - origin])
            found[position] = b"".join(chunks)
        return found

    def _fetched_rows(self, identifier: int, numbers: Sequence[int]) -> Iterator[bytes]:
        """Yields rows of one value id. Unless they are few, they are fetched in groups and bypass the block cache."""
        if len(numbers) <= _CACHED_ROWS_MAX:
            yield from self._rows(identifier, numbers)
            return
        database, fetcher = self._database, self._database.fetcher
        for first in range(0, len(numbers), _REFETCH_ROWS):
            group = tuple(numbers[first : first + _REFETCH_ROWS])
            token = identifier, hash(group)
            for number in group:
                if fetcher.may_wait(token):  # the previous row may have found the engine cold
                    row_keys = [rows.value_row(identifier, each) for each in group]
                    fetcher.wait(token, database.fetch_job(row_keys, fill_cache=False), is_trusted=True)
                yield self._row(identifier, number, database.get_uncached)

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

    def _rows(self, identifier: int, numbers: Iterable[int]) -> Iterator[bytes]:
        return (self._row(identifier, number) for number in numbers)

    def _row(self, identifier: int, number: int, get: Callable[[bytes], bytes | None] | None = None) -> bytes:
        value = (get or self._get)(rows.value_row(identifier, number))
        if value is None:
            raise self._database.corruption(f"row {number} of value {identifier:#x} is missing")
        return value


class LargeValueReader:
    """Implements `respkv.storage.engine.LargeValueReader`."""

    def __init__(self, database: Database, key: bytes, head: Head, value_bytes: int) -> None:
        self.type = head.type
        self.expire_ms = head.expire_ms
        self.value_bytes = value_bytes
        self._view = database.view()
        self._chunks = Values(database, self._view).contents(key, head)

    def __iter__(self) -> Iterator[bytes]:
        try:
            yield from filter(None, self._chunks)
        finally:
            self.close()

    def close(self) -> None:
        self._view.close()


class FrozenView:
    """Implements `respkv.storage.engine.FrozenView`. It pins the current memtables and SST files until it is closed."""

    def __init__(self, database: Database, buckets: range) -> None:
        self._database = database
        self._start = rows.position(rows.HEADS, buckets.start)
        self._heads = database.cursor(rows.position(rows.HEADS, buckets.stop))
        self._value_rows = database.view()
        self.values = Values(database, self._value_rows)

    def heads(self) -> Iterator[tuple[bytes, Head]]:
        """Yields each key and its head, for a caller that reads all values."""
        found = ((row_key[rows.KEY_AT :], rows.decode_head(value)) for row_key, value in self._heads.rows(self._start))
        return read_ahead(self._database, found)

    def __iter__(self) -> Iterator[FrozenKey]:
        for key, head in self.heads():
            yield FrozenKey(key, head.type, head.expire_ms, self.values.contents(key, head))

    def close(self) -> None:
        self._heads.close()
        self._value_rows.close()
