"""Translates the records of one Raft entry into row changes (`respkv.storage.rocksdb.rows`)."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from itertools import compress, repeat
from typing import Final

from msgspec.structs import replace

from respkv.storage import delta
from respkv.storage.record import (
    CLEAR_FIELD,
    HEADER_BYTES,
    OVERHEAD_BYTES,
    STRING,
    TOMBSTONE_FIELD,
    TRAILER_BYTES,
    Columns,
)
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Database, new_batch
from respkv.storage.rocksdb.metadata import Metadata, Summary
from respkv.storage.rocksdb.rows import CHUNK_BYTES, SHORT_BYTES, Chain, Head, Layout, decode_head, encode

Read = Callable[[int], bytes]
"""Returns the given number of bytes from an entry's encoded records, in order."""

_STEP_KEYS: Final = 256


class Update:
    """The row changes of one entry. It changes nothing itself, and may be built in any thread.

    `heads` are current heads that the caller has already read, which need not be looked up again.

    Attributes:
        batch: the changes that make the entry visible, to be written atomically.
        values: receives new value rows, and is `batch` unless the caller replaces it. Nothing refers to these rows
            until `batch` is written, so they may be written earlier.
        summary: the entry's metadata.
        deadlines: the row keys that the entry adds to the expiry index.
        removed_deadlines: those that it deletes from the index, other than by a clear.
        freed_bytes: the size of the records that the entry overwrites or deletes.
        replaced: the key, old type and new type (0 if deleted) of each replaced base that is not a string.
    """

    def __init__(
        self,
        database: Database,
        layout: Layout,
        metadata: Metadata,
        heads: Mapping[bytes, Head | None],
        index: int,
        term: int,
        clock_ms: int,
    ) -> None:
        last = metadata.last
        self.batch = self.values = new_batch()
        self.summary = Summary(last.sequence + 1, index, term, clock_ms, last.next_id, last.data_bytes.copy())
        self.deadlines: list[bytes] = []
        self.removed_deadlines: list[bytes] = []
        self.freed_bytes = 0
        self.replaced: list[tuple[bytes, int, int]] = []
        self._database = database
        self._layout = layout
        self._metadata = metadata
        # The known heads after the records added so far. None is a key that this entry has deleted.
        self._heads: dict[bytes, Head | None] = {key: head for key, head in heads.items() if head is not None}

    def add(self, columns: Columns, read: Read) -> Iterator[int]:
        """Adds the records that `columns` describes. After each short step, yields about how many bytes it has read."""
        buckets, keys, sizes, _, fields = columns
        clears = fields.count(CLEAR_FIELD) if fields and fields[0] == CLEAR_FIELD else 0
        for position in range(clears):
            read(sizes[position])
            self._clear(keys[position])
        for start in range(clears, len(keys), _STEP_KEYS):
            step = slice(start, start + _STEP_KEYS)
            yield from self._add_step(buckets[step], keys[step], sizes[step], fields[step], read)

    def _add_step(
        self, buckets: list[int], keys: list[bytes], sizes: list[int], fields: Sequence[int], read: Read
    ) -> Iterator[int]:
        summary, heads, section_of, put = self.summary, self._heads, self._layout.section_of, self.batch.put
        version, clock_ms, data_bytes, added = summary.sequence, summary.clock_ms, summary.data_bytes, summary.added
        row_keys = rows.head_rows(buckets, keys)
        self._load_heads(buckets, keys, row_keys)
        short_bytes = 0
        for bucket, key, row_key, size, field in zip(buckets, keys, row_keys, sizes, fields or repeat(0), strict=False):
            old = heads.get(key)
            new: Head | None
            if field >= 0 and size < SHORT_BYTES:
                data = read(size)
                new = Head(data[0], field, version, clock_ms, data[HEADER_BYTES + len(key) : -TRAILER_BYTES])
                new_bytes = size
                short_bytes += size
            elif field == TOMBSTONE_FIELD or (field < 0 and old is None):  # a delta without a base is dead
                read(size)
                new, new_bytes = None, 0
            else:
                new = yield from self._chained(section_of[bucket], key, old, field, size, read)
                new_bytes = new.stored_bytes(key)
            heads[key] = new
            if new is not None:
                put(row_key, encode(new))
                data_bytes[section_of[bucket]] += new_bytes
            if old is not None:
                self._release(bucket, key, row_key, old, new)
                if old.type != STRING and (field >= 0 or new is None):
                    self.replaced.append((key, old.type, 0 if new is None else new.type))
            elif new is not None:
                added.append(bucket)
                if new.expire_ms:
                    self._index_expiry(bucket, key, row_key, 0, new.expire_ms)
        yield short_bytes

    def _load_heads(self, buckets: list[int], keys: list[bytes], row_keys: list[bytes]) -> None:
        """Adds the stored heads of `keys` to the known ones, unless this entry has cleared their section."""
        heads, cleared, section_of = self._heads, self.summary.cleared, self._layout.section_of
        wanted = dict(zip(keys, row_keys, strict=True))
        for key in wanted.keys() & heads.keys():
            del wanted[key]
        for bucket, key in zip(buckets, keys, strict=True) if cleared else ():
            if section_of[bucket] in cleared:
                wanted.pop(key, None)
        stored = self._database.get_all(list(wanted.values()))
        for key, head in compress(zip(wanted, stored, strict=True), stored):
            heads[key] = decode_head(head)  # type: ignore[arg-type]  # `compress` has dropped each None

    def _clear(self, key: bytes) -> None:
        layout, summary, delete = self._layout, self.summary, self.batch.delete_range
        self._heads.clear()
        for number in layout.sections_of(layout.group_of(key) if key else range(layout.bucket_count)):
            if number in summary.cleared or not self._metadata.keys.by_section[number]:
                continue
            section = layout.sections[number]
            for table in (rows.HEADS, rows.EXPIRING):
                delete(rows.position(table, section.start), rows.position(table, section.stop))
            delete(rows.deadline_row(number), rows.deadline_row(number + 1))
            # Higher ids belong to this entry, whose value rows may be written before this batch.
            delete(rows.value_row(rows.value_id(number, 0)), rows.value_row(rows.value_id(number, summary.next_id)))
            summary.cleared.append(number)
            self.freed_bytes += summary.data_bytes[number]
            summary.data_bytes[number] = 0

    def _release(self, bucket: int, key: bytes, row_key: bytes, old: Head, new: Head | None) -> None:
        """Removes the rows and the counts of `old` that `new`, the next head of `key`, does not take over."""
        old_bytes = old.stored_bytes(key)
        self.summary.data_bytes[self._layout.section_of[bucket]] -= old_bytes
        self.freed_bytes += old_bytes
        if old.chain is not None:
            self._delete_values(old.chain, None if new is None else new.chain)
        if new is None:
            self.batch.delete(row_key)
            self.summary.removed.append(bucket)
        new_ms = 0 if new is None else new.expire_ms
        if new_ms != old.expire_ms:
            self._index_expiry(bucket, key, row_key, old.expire_ms, new_ms)

    def _index_expiry(self, bucket: int, key: bytes, row_key: bytes, old_ms: int, new_ms: int) -> None:
        """Updates the expiry index and its counts for a changed expiry; 0 is none."""
        summary, section = self.summary, self._layout.section_of[bucket]
        if old_ms:
            self.removed_deadlines.append(rows.deadline_row(section, old_ms, bucket, key))
            self.batch.delete(self.removed_deadlines[-1])
        else:
            self.batch.put(rows.expiring_row(row_key), b"")
            summary.expiry_added.append(bucket)
        if new_ms:
            self.deadlines.append(rows.deadline_row(section, new_ms, bucket, key))
            self.batch.put(self.deadlines[-1], b"")
        else:
            self.batch.delete(rows.expiring_row(row_key))
            summary.expiry_removed.append(bucket)

    def _delete_values(self, old: Chain, new: Chain | None) -> None:
        """Deletes the value rows of `old` that `new` does not share."""
        if old.base_id and (new is None or new.base_id != old.base_id):
            for number in range(rows.row_count(old.base_bytes)):
                self.batch.delete(rows.value_row(old.base_id, number))
        if new is None or new.deltas_id != old.deltas_id:
            for number in range(old.delta_rows):
                self.batch.delete(rows.value_row(old.deltas_id, number))

    def _chained(
        self, section: int, key: bytes, old: Head | None, field: int, size: int, read: Read
    ) -> Generator[int, None, Head]:
        """Writes the value rows of a large base or of a delta, and returns the key's new head."""
        record_type, value_bytes = read(HEADER_BYTES + len(key))[0], size - OVERHEAD_BYTES - len(key)
        version, clock_ms = self.summary.sequence, self.summary.clock_ms
        if field >= 0:
            base_id = self._new_id(section)
            yield from self._write_value(base_id, 0, b"", value_bytes, read)
            crc = int.from_bytes(read(TRAILER_BYTES), "little")
            chain = Chain(base_id, value_bytes, field, crc, version, version, value_bytes)
            return Head(record_type, field, version, clock_ms, b"", chain)
        assert old is not None
        if old.chain is None:
            chain = Chain(0, len(old.value), old.expire_ms, 0, old.version, old.version, len(old.value))
        else:
            chain = replace(old.chain, expiry_delta=None)
        head = Head(old.type, delta.expiry_of(field), version, clock_ms, old.value, chain)
        if ~field & delta.JOINED:
            chain.deltas_id = chain.delta_rows = chain.delta_bytes = 0
            chain.length, chain.value_version = chain.base_bytes, version
        if ~field & delta.EMPTY:
            chain.expiry_delta = record_type, field
            read(value_bytes + TRAILER_BYTES)
            return head
        if not chain.base_id:  # otherwise every delta would rewrite the base along with the head
            chain.base_id, head.value = self._new_id(section), b""
            self.values.put(rows.value_row(chain.base_id), old.value)
        chain.deltas_id = chain.deltas_id or self._new_id(section)
        header = rows.DELTA_HEADER.pack(record_type, field, value_bytes)
        first = yield from self._write_value(chain.deltas_id, chain.delta_rows, header, value_bytes, read)
        read(TRAILER_BYTES)
        chain.delta_rows += rows.row_count(value_bytes)
        chain.delta_bytes += size
        chain.value_version = version
        if old.type == STRING and first:
            chain.length = delta.length_of(first)
        return head

    def _write_value(
        self, identifier: int, first_row: int, header: bytes, value_bytes: int, read: Read
    ) -> Generator[int, None, bytes]:
        """Writes a value to consecutive rows, the first of which starts with `header`. Returns its first chunk."""
        first = read(min(CHUNK_BYTES, value_bytes))
        self.values.put(rows.value_row(identifier, first_row), header + first)
        yield len(first)
        for number, offset in enumerate(range(CHUNK_BYTES, value_bytes, CHUNK_BYTES), first_row + 1):
            self.values.put(rows.value_row(identifier, number), read(min(CHUNK_BYTES, value_bytes - offset)))
            yield CHUNK_BYTES
        return first

    def _new_id(self, section: int) -> int:
        self.summary.next_id += 1
        return rows.value_id(section, self.summary.next_id - 1)
