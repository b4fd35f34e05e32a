"""Keeps an exact total size of the live records, for callers that limit it.

The meter scans the keydir incrementally, in the order of buckets and of key hashes. A write adjusts the total only for
keys that have been counted; the others are counted later with their new size. Merges do not change a record's size.

Before it counts, it reads the sizes that hints lack (`respkv.storage.bitcask.sizes`). That is needed once per start.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from functools import partial
from typing import Final

from respkv.storage import record
from respkv.storage.bitcask.chain import links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, locate, offset_of
from respkv.storage.bitcask.packed import PackedTable
from respkv.storage.bitcask.packed_leaf import Leaf
from respkv.storage.bitcask.read_plan import ReadPlan, plans_in
from respkv.storage.bitcask.sizes import RecordSizes
from respkv.storage.bitcask.table import Table
from respkv.storage.bulk_reads import BulkRead
from respkv.storage.columns import SIZE_MASK
from respkv.storage.engine import hash_of
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Pool

_SLICE_WORK: Final = 50_000  # in keydir entries
_LARGE_ENTRY_WORK: Final = 50  # a chain, or a record whose size is not in its location


class DataMeter:
    """Sums the sizes of the records in the keydir tables `buckets`.

    `files` are the data files by number. The engine updates both lists in place.

    Attributes:
        total_bytes: the size of the records of all keys that have been counted.
    """

    def __init__(self, buckets: list[Table], files: list[DataFile | None], pool: Pool | None) -> None:
        self._pool = pool
        self._is_measured = self._is_reading = self._is_stopped = False
        self._buckets = buckets
        self._files = files
        self.restart()

    def restart(self) -> None:
        """Resets the total to 0 and restarts the count. Call it after whole buckets were emptied, as by FLUSHDB."""
        self.total_bytes = 0
        self._next_bucket = self._next_hash = 0

    @property
    def is_complete(self) -> bool:
        return self._next_bucket >= len(self._buckets)

    def count_slice(self) -> None:
        """Adds the record sizes of a bounded batch of keys to the total, if any keys are left to count."""
        self._measure()
        work = 0
        while self._is_measured and self._next_bucket < len(self._buckets) and work < _SLICE_WORK:
            table: Table | Leaf = self._buckets[self._next_bucket]
            if isinstance(table, PackedTable):
                following = bisect_right(table.starts, self._next_hash)
                self._next_hash = table.starts[following] if following < len(table.starts) else 0
                table = table.leaves[following - 1]
            if not self._next_hash:
                self._next_bucket += 1
            if table:
                sizes = [entry & SIZE_MASK for entry in table.values()]
                large = sizes.count(SIZE_MASK)
                self.total_bytes += sum(map(self._entry_bytes, table.values()) if large else sizes)
                work += 1 + len(sizes) + large * _LARGE_ENTRY_WORK

    def stop(self) -> None:
        self._is_stopped = True

    def _measure(self) -> None:
        """Reads the unknown sizes, with one bulk read in progress at a time."""
        while not (self._is_measured or self._is_reading or self._is_stopped):
            file = next((file for file in self._files if file is not None and not file.sizes.is_measured), None)
            if file is None:
                self._is_measured = True
                return
            sizes = file.sizes
            offsets = map(sizes.offsets.__getitem__, range(len(sizes.exact), len(sizes.offsets)))
            plan = next(plans_in(file, (locate(file.number, offset, record.HEADER_BYTES) for offset in offsets)))
            read = BulkRead(self._pool, partial(_read_sizes, file, plan))
            if read.is_done:
                sizes.exact.extend(read.result())
            else:
                self._is_reading = True
                read.then(partial(self._on_read, sizes, read))

    def _on_read(self, sizes: RecordSizes, read: BulkRead[list[int]]) -> None:
        self._is_reading = False
        if not self._is_stopped:  # another meter may have added them
            sizes.exact.extend(read.result())
            self._measure()

    def counted_bytes(self, buckets: Iterable[int], keys: Iterable[bytes]) -> int:
        """The record bytes of those `keys` that are already counted; `buckets` holds the bucket of each key. The caller
        subtracts the result from `total_bytes` before a write, and adds the new result after it."""
        total, tables, next_bucket = 0, self._buckets, self._next_bucket
        for key, bucket in dict(zip(keys, buckets, strict=True)).items():
            if bucket < next_bucket or (bucket == next_bucket and hash_of(key) < self._next_hash):
                total += self._entry_bytes(tables[bucket].get(key, 0))
        return total

    def _entry_bytes(self, entry: int) -> int:
        size = entry & SIZE_MASK
        if size < SIZE_MASK:
            return size
        return sum([size if (size := at & SIZE_MASK) < SIZE_MASK else self._record_bytes(at) for at in links(entry)])

    def _record_bytes(self, location: int) -> int:
        file = self._files[location >> NUMBER_SHIFT]
        assert file is not None
        return file.sizes.size(location)


def _read_sizes(file: DataFile, plan: ReadPlan) -> list[int]:
    """Reads the planned headers. A corrupt one counts as 4095 bytes; the next read of the key reports it."""
    contents, sizes = plan.contents(file), []
    for location in plan.entries:
        try:
            size = record.size_at(contents, offset_of(location))
        except Damaged:
            size = SIZE_MASK
        sizes.append(size if SIZE_MASK <= size <= file.sizes.bound(location | SIZE_MASK) else SIZE_MASK)
    return sizes
