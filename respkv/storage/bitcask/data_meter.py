"""Keeps an exact total size of the live records, for callers that limit it.

The meter scans the keydir incrementally, in the order of buckets and of key hashes. A write adjusts the total only for
keys that have been counted; the others are counted later with their new size. Merges do not change a record's size.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from xxhash import xxh3_64_intdigest as hash_of

from respkv.storage import record
from respkv.storage.bitcask.chain import links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, offset_of
from respkv.storage.bitcask.table import SplitTable, Table
from respkv.storage.columns import SIZE_MASK
from respkv.storage.errors import Damaged

_SLICE_WORK: Final = 50_000  # in keydir entries
_LARGE_ENTRY_WORK: Final = 50  # a chain, or a record whose size must be read from its header


class DataMeter:
    """Sums the sizes of the records in the keydir tables `buckets`.

    `files` are the data files by number. The engine updates both lists in place.

    Attributes:
        total_bytes: the size of the records of all keys that have been counted.
    """

    def __init__(self, buckets: list[Table], files: list[DataFile | None]) -> None:
        self._buckets = buckets
        self._files = files
        self.restart()

    def restart(self) -> None:
        """Resets the total to 0 and restarts the count. Call it after whole buckets were emptied, as by FLUSHDB."""
        self.total_bytes = 0
        self._next_bucket = self._next_hash = 0

    def count_slice(self) -> None:
        """Adds the record sizes of a bounded batch of keys to the total, if any keys are left to count."""
        work = 0
        while self._next_bucket < len(self._buckets) and work < _SLICE_WORK:
            table = self._buckets[self._next_bucket]
            if isinstance(table, SplitTable):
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
        return size if size < SIZE_MASK else sum(map(self._record_bytes, links(entry)))

    def _record_bytes(self, location: int) -> int:
        """The size of one record. A corrupt header counts as 4095 bytes; the next read of the key reports it."""
        size = location & SIZE_MASK
        if size < SIZE_MASK:
            return size
        file, offset = self._files[location >> NUMBER_SHIFT], offset_of(location)
        assert file is not None
        try:
            size = record.size_at(file.contents(ahead_bytes=0), offset)
        except Damaged:
            return SIZE_MASK
        return size if offset + size <= file.length else SIZE_MASK
