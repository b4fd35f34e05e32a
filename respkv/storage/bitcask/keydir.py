"""The keydir: the in-memory map from every key to the location of its newest record.

A location is one int, `number << 44 | offset << 12 | size`. `number` identifies an open data file (see `DataFile`),
`offset` is the record's first byte, and `size` is its length, where 4095 means "4095 or more; read the record's
header". A location has at most 64 bits, and takes 32 bytes of memory for file numbers below 65,536 and a few more
above. A key with deltas has several live records, which one larger int locates: see `respkv.storage.bitcask.chain`.

Keys are divided into `buckets`, one table each (`respkv.storage.bitcask.table`), so that a caller who buckets by hash
slot can count, scan and move a slot's keys. Only keys with an expiry are also in `deadlines`, the index of expiry
times.

A table starts as a dict. It is packed when it becomes too large for one, or when the whole keydir has become so large
that memory matters more than speed (`Keydir.pack`). It then stays packed until it is cleared.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, count, islice, repeat
from operator import lshift, or_, setitem
from sys import getsizeof
from typing import Any

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.fileio.checksum import crc32
from respkv.storage.bitcask.chain import extended
from respkv.storage.bitcask.deadlines import Deadlines
from respkv.storage.bitcask.frozen_values import FrozenValues, preserve
from respkv.storage.bitcask.packed import PackedExpiries, PackedTable, Packing
from respkv.storage.bitcask.packed_leaf import Leaf, select
from respkv.storage.bitcask.table import SHRINK_AT, Table, leaves_of, shrink, walk
from respkv.storage.bitcask.totals import Spans, Total
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import expiry_of
from respkv.storage.errors import UnknownGroup
from respkv.storage.record import TOMBSTONE_FIELD

NUMBER_SHIFT = 44
OFFSET_MASK = 0xFFFFFFFF
FILE_BYTES_MAX = 1 << 32
"""The maximum size of a data file, limited by the 32-bit offset in a location."""

_DISCARD_LEAVES = 16  # kept small: near the end the allocator releases whole arenas, which is slow
_DISCARD_KEYS = 4096
_PACKED_SLICE_KEYS = 1000


def locate(number: int, offset: int, size: int) -> int:
    if size > SIZE_MASK:
        size = SIZE_MASK
    return number << NUMBER_SHIFT | offset << OFFSET_SHIFT | size


def locate_all(number: int, offset: int, sizes: list[int]) -> Iterable[int]:
    """Returns the locations of adjacent records with these sizes, the first of which is at `offset`."""
    if not sizes:
        return ()
    first, size = number << NUMBER_SHIFT | offset << OFFSET_SHIFT, sizes[0]
    if sizes.count(size) == len(sizes):  # uniform sizes are common
        first, step = first | min(size, SIZE_MASK), size << OFFSET_SHIFT
        return range(first, first + step * len(sizes), step)
    starts = accumulate(map(lshift, sizes, repeat(OFFSET_SHIFT)), initial=first)
    # Use OR, not addition: CPython allocates a spare digit for a sum, which costs 16 more bytes per key.
    return map(or_, starts, sizes if max(sizes) < SIZE_MASK else [min(size, SIZE_MASK) for size in sizes])


def offset_of(location: int) -> int:
    return location >> OFFSET_SHIFT & OFFSET_MASK


class Keydir:
    """The buckets and expiries of one `Bitcask`, with the operations that apply records to them."""

    def __init__(
        self,
        buckets: int,
        bucket_of: Callable[[bytes], int] | None,
        hidden: int | range = 0,
        groups: Sequence[range] = (),
        tunables: Tunables = DEFAULT_TUNABLES,
        unpacked_keys_max: Callable[[], int] | None = None,
    ) -> None:
        self.hidden = range(buckets - hidden, buckets) if isinstance(hidden, int) else hidden
        if not 0 <= self.hidden.start <= self.hidden.stop <= buckets or len(self.hidden) == buckets:
            raise ValueError(f"there must be at least one bucket that is not hidden: {self.hidden} of {buckets}")
        self.buckets: list[Table] = [{} for _ in range(buckets)]
        self.deadlines = Deadlines(buckets, tunables)
        self.bucket_of = bucket_of or (lambda key: crc32(key) % buckets)
        self._groups = groups
        edges = {0, buckets} | {edge for each in (self.hidden, *groups) for edge in (each.start, each.stop)}
        self._spans = spans = Spans(edges)
        self._note_change = spans.changed.add
        self.key_counts, self.table_bytes = (Total(spans, self.buckets, each) for each in (len, getsizeof))
        expiries = self.deadlines.tables
        self.expiry_counts, self.expiry_bytes = (Total(spans, expiries, each) for each in (len, getsizeof))
        self._discarded: list[Leaf] = []
        self.readers: list[FrozenValues] = []
        """The frozen entries that still share leaves."""
        self.packing = Packing(tunables.keydir_packed_leaf_keys_max, self.readers)
        self._has_packed_tables = False
        self._dict_keys_max = tunables.keydir_dict_keys_max
        self.unpacked_keys_max = unpacked_keys_max or (lambda: tunables.keydir_unpacked_keys_max)
        self.tunables = tunables

    def __iter__(self) -> Iterator[bytes]:
        """Yields every key that is not hidden. Each leaf's keys are copied when the iteration reaches it."""
        shown = chain(islice(self.buckets, self.hidden.start), islice(self.buckets, self.hidden.stop, None))
        for bucket in filter(None, shown):
            for leaf in walk(bucket):
                yield from list(leaf)

    def freeze(self, buckets: range) -> FrozenValues:
        """Returns a point-in-time view of the entries of `buckets`, which are copied on write (see `preserve`)."""
        frozen = FrozenValues(leaves_of(self.buckets[buckets.start : buckets.stop]))
        self.readers[:] = [reader for reader in (*self.readers, frozen) if reader.shares_leaves]
        return frozen

    def preserve(self, buckets: Iterable[int]) -> None:
        """While there are `readers`, call this before changing keys of `buckets`. A packed table preserves itself."""
        for table in map(self.buckets.__getitem__, buckets):
            if isinstance(table, dict):
                preserve(self.readers, table)

    def group_of(self, key: bytes) -> range:
        """Returns the group of buckets that contains the bucket of `key`.

        Raises `UnknownGroup` if no group contains it.
        """
        bucket = self.bucket_of(key)
        for group in self._groups:
            if bucket in group:
                return group
        raise UnknownGroup(f"the group of {key!r:.40} was cleared, but it is not among the configured groups")

    def clear(self, key: bytes = b"") -> None:
        """Removes every key at once, or every key in the group of `key`. `discard` frees the memory later."""
        group = self.group_of(key) if key else range(len(self.buckets))
        # An empty packed table must become a dict again, like its table of deadlines.
        for part in [group] if self._has_packed_tables else list(self.key_counts.occupied(group)):
            leaves = leaves_of(self.buckets[part.start : part.stop])
            if self._has_packed_tables:
                self.packing.size -= sum(len(leaf) for leaf in leaves if not isinstance(leaf, dict))
            self._discarded += leaves
            self._discarded += self.deadlines.clear(part)
            self.buckets[part.start : part.stop] = [{} for _ in part]  # in place: other objects refer to the list
            self._spans.touch(part)
        self._has_packed_tables &= len(group) < len(self.buckets)

    def discard(self) -> bool:
        """Frees part of the memory that `clear` left. Returns False when nothing is left to free."""
        keys = 0
        for _ in range(_DISCARD_LEAVES):
            if not self._discarded or keys >= _DISCARD_KEYS:
                break
            leaf = self._discarded.pop()
            keys += len(leaf)
            if isinstance(leaf, dict):  # a packed leaf is a few buffers, which are freed with it
                preserve(self.readers, leaf)
                leaf.clear()
        return bool(self._discarded)

    def pack(self) -> Iterator[None]:
        """Packs all but the smallest tables if the keydir has many keys. Yields after each slice."""
        sizes, keys = list(map(len, self.buckets)), 0
        if sum(sizes) <= self.unpacked_keys_max() or sum(sizes) == self.packing.size:
            return
        for bucket in compress(count(), map(self.tunables.keydir_small_table_keys.__lt__, sizes)):
            table = self.buckets[bucket]
            if table and isinstance(table, dict):  # it may have been cleared since an earlier slice
                keys += len(table)
                self._pack(bucket)
            if keys >= _PACKED_SLICE_KEYS:
                keys = 0
                yield

    def _pack(self, bucket: int) -> None:
        if isinstance(entries := self.buckets[bucket], dict):
            self.load_table(bucket, PackedTable.of(self.packing, entries, self.deadlines.tables[bucket]))

    def load_table(self, bucket: int, table: PackedTable) -> None:
        """Replaces the dict of `bucket`."""
        self.buckets[bucket], self._has_packed_tables = table, True
        self.deadlines.replace(bucket, PackedExpiries(table))
        self._note_change(bucket)

    def put(self, bucket: int, key: bytes, location: int, field: int) -> None:
        """Makes the record at `location` the newest of `key`.

        `field` is the record's `expire_ms`: its expiry in Unix milliseconds, 0 for none, or negative for a delta.
        """
        table, expire_ms, deadlines = self.buckets[bucket], field, self.deadlines
        self._note_change(bucket)
        if field < 0:
            before = table.get(key)
            if before is None:  # a delta without a base is dead; a later record supersedes it
                return
            location, expire_ms = extended(before, location, field), expiry_of(field)
        if not isinstance(table, dict):
            deadlines.count += table.put(key, location, expire_ms)
            if expire_ms and expire_ms < deadlines.horizons_ms[bucket]:
                deadlines.lower_bounds(bucket, key, expire_ms)
            return
        table[key] = location
        if expire_ms:
            deadlines.set_all((bucket,), (key,), (expire_ms,))
        elif deadlines.count:
            deadlines.remove(bucket, key)
        if len(table) > self._dict_keys_max:
            self._pack(bucket)

    def put_all(
        self, buckets: list[int], keys: list[bytes], locations: Iterable[int], fields: Sequence[int] = ()
    ) -> None:
        """Does `put` for each key, with the corresponding element of `buckets`, `locations` and `fields` (the records'
        `expire_ms`). Without `fields`, none of the keys has an expiry.

        For dicts, the cost is almost all CPU cache misses, so the work is split into passes that do little per bucket,
        which lets the CPU overlap the misses.
        """
        chosen: Sequence[Any] = select(self.buckets, buckets)
        if self._has_packed_tables and PackedTable in map(type, chosen):
            for bucket, key, location, field in zip(buckets, keys, locations, fields or repeat(0), strict=False):
                self.put(bucket, key, location, field)
            return
        self._spans.touch(buckets)
        expiries = fields
        if fields and min(fields) < 0:
            expiries = []
            for table, key, location, field in zip(chosen, keys, locations, fields, strict=True):
                if field >= 0:
                    table[key] = location
                    expiries.append(field)
                elif (before := table.get(key)) is not None:
                    table[key] = extended(before, location, field)
                    expiries.append(expiry_of(field))
                else:  # as in `put`
                    expiries.append(0)
        else:
            deque(map(setitem, chosen, keys, locations), maxlen=0)
        if any(expiries):
            self.deadlines.set_all(buckets, keys, expiries)
        else:
            self.deadlines.remove_all(buckets, keys)
        if chosen and max(map(len, chosen)) > self._dict_keys_max:
            for bucket in compress(buckets, map(self._dict_keys_max.__lt__, map(len, chosen))):
                self._pack(bucket)

    def delete(self, bucket: int, key: bytes) -> None:
        table = self.buckets[bucket]
        self._note_change(bucket)
        if not isinstance(table, dict):
            self.deadlines.count += table.delete(key)
            return
        table.pop(key, None)
        if len(table) in SHRINK_AT:
            shrink(table)
        self.deadlines.remove(bucket, key)

    def delete_all(self, buckets: list[int], keys: list[bytes]) -> None:
        """Does `delete` for each key, with the corresponding element of `buckets`."""
        chosen: Sequence[Any] = select(self.buckets, buckets)
        if self._has_packed_tables and PackedTable in map(type, chosen):
            for bucket, key in zip(buckets, keys, strict=True):
                self.delete(bucket, key)
            return
        self._spans.touch(buckets)
        for table, key in zip(chosen, keys, strict=True):
            table.pop(key, None)
            if len(table) in SHRINK_AT:
                shrink(table)
        self.deadlines.remove_all(buckets, keys)

    def load_bucket(self, bucket: int, keys: Sequence[bytes], locations: Sequence[int], fields: Sequence[int]) -> None:
        """Applies puts, deltas and tombstones of one bucket in order."""
        table = self.buckets[bucket]
        if isinstance(table, dict) and min(fields) >= 0:
            self._note_change(bucket)
            table.update(zip(keys, locations, strict=True))
            self.deadlines.set_in_bucket(bucket, keys, fields)
            if len(table) > self._dict_keys_max:
                self._pack(bucket)
            return
        for key, location, field in zip(keys, locations, fields, strict=True):
            if field == TOMBSTONE_FIELD:
                self.delete(bucket, key)
            else:
                self.put(bucket, key, location, field)
