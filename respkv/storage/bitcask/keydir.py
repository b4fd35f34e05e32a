"""The keydir: the in-memory map from every key to the location of its newest record.

A location is one int, `number << 44 | offset << 12 | size`. `number` identifies an open data file (see `DataFile`),
`offset` is the record's first byte, and `size` is its length, where 4095 means "4095 or more; read the record's
header". A location has at most 64 bits, and takes 32 bytes of memory for file numbers below 65,536 and a few more
above. A key with deltas has several live records, which one larger int locates: see `respkv.storage.bitcask.chain`.

Keys are divided into `buckets`, one table each (`respkv.storage.bitcask.table`), so that a caller who buckets by hash
slot can count, scan and move a slot's keys. Only keys with an expiry are also in `deadlines`, the index of expiry
times.
"""

from __future__ import annotations

from array import array
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, count, islice, pairwise, repeat
from operator import lshift, or_, setitem

from respkv.fileio.checksum import crc32
from respkv.storage.bitcask.chain import extended
from respkv.storage.bitcask.deadlines import Deadlines
from respkv.storage.bitcask.table import (
    LEAF_KEYS_MAX,
    SHRINK_AT,
    FrozenValues,
    Leaf,
    Table,
    bounded,
    leaves_of,
    preserve,
    select,
    shrink,
    walk,
)
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import expiry_of
from respkv.storage.errors import UnknownGroup
from respkv.storage.record import CLEAR_FIELD, TOMBSTONE_FIELD
from respkv.tunables import DEFAULT_TUNABLES, Tunables

NUMBER_SHIFT = 44
OFFSET_MASK = 0xFFFFFFFF
FILE_BYTES_MAX = 1 << 32
"""The maximum size of a data file, limited by the 32-bit offset in a location."""

LOAD_SLICE_KEYS = 1000
_DISCARD_LEAVES = 16  # kept small: near the end the allocator releases whole arenas, which is slow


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
    ) -> None:
        self.hidden = range(buckets - hidden, buckets) if isinstance(hidden, int) else hidden
        if not 0 <= self.hidden.start <= self.hidden.stop <= buckets or len(self.hidden) == buckets:
            raise ValueError(f"there must be at least one bucket that is not hidden: {self.hidden} of {buckets}")
        self.buckets: list[Table] = [{} for _ in range(buckets)]
        self.deadlines = Deadlines(buckets, tunables)
        self.bucket_of = bucket_of or (lambda key: crc32(key) % buckets)
        self._groups = groups
        edges = {0, buckets} | {edge for each in (self.hidden, *groups) for edge in (each.start, each.stop)}
        self.visible = [range(*span) for span in pairwise(sorted(edges)) if span[0] not in self.hidden]
        """The buckets that are not hidden, divided at the boundaries of the groups."""
        self._discarded: list[Leaf] = []
        self.readers: list[FrozenValues] = []
        """The frozen entries that still share leaves. The list is shared with the split tables."""

    def __iter__(self) -> Iterator[bytes]:
        """Yields every key that is not hidden. Each leaf's keys are copied when the iteration reaches it."""
        shown = chain(islice(self.buckets, self.hidden.start), islice(self.buckets, self.hidden.stop, None))
        for bucket in filter(None, shown):
            for leaf in walk(bucket):
                yield from list(leaf)

    def freeze(self, buckets: range) -> FrozenValues:
        """Returns a point-in-time view of the entries of `buckets`, which are copied on write (see `preserve`)."""
        tables = list(filter(None, self.buckets[buckets.start : buckets.stop]))
        frozen = FrozenValues(leaves_of(tables))
        for table in tables:
            if not isinstance(table, dict):
                table.readers = self.readers
        self.readers[:] = [reader for reader in (*self.readers, frozen) if reader.shares_leaves]
        return frozen

    def preserve(self, buckets: Iterable[int]) -> None:
        """While there are `readers`, call this before changing keys of `buckets`. A split table preserves itself."""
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
        self._discarded += leaves_of(self.buckets[group.start : group.stop])
        self._discarded += self.deadlines.clear(group)
        self.buckets[group.start : group.stop] = [{} for _ in group]  # in place: other objects refer to the list

    def discard(self) -> bool:
        """Frees part of the memory that `clear` left. Returns False when nothing is left to free."""
        keys = 0
        for _ in range(_DISCARD_LEAVES):
            if not self._discarded or keys >= LEAF_KEYS_MAX:
                break
            leaf = self._discarded.pop()
            keys += len(leaf)
            preserve(self.readers, leaf)
            leaf.clear()
        return bool(self._discarded)

    def put(self, bucket: int, key: bytes, location: int, field: int) -> None:
        """Makes the record at `location` the newest of `key`.

        `field` is the record's `expire_ms`: its expiry in Unix milliseconds, 0 for none, or negative for a delta.
        """
        keys, expire_ms = self.buckets[bucket], field
        if field < 0:
            before = keys.get(key)
            if before is None:  # a delta without a base is dead; a later record supersedes it
                return
            location, expire_ms = extended(before, location, field), expiry_of(field)
        keys[key] = location
        if len(keys) > LEAF_KEYS_MAX:
            self.buckets[bucket] = bounded(keys)
        if expire_ms:
            self.deadlines.set_all((bucket,), (key,), (expire_ms,))
        elif self.deadlines.count:
            self.deadlines.remove(bucket, key)

    def put_all(
        self, buckets: list[int], keys: list[bytes], locations: Iterable[int], fields: Sequence[int] = ()
    ) -> None:
        """Does `put` for each key, with the corresponding element of `buckets`, `locations` and `fields` (the records'
        `expire_ms`). Without `fields`, none of the keys has an expiry.

        The cost is almost all CPU cache misses, so the work is split into passes that do little per bucket, which lets
        the CPU overlap the misses.
        """
        chosen = select(self.buckets, buckets)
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
        if chosen and max(map(len, chosen)) > LEAF_KEYS_MAX:
            for number in set(buckets):
                self.buckets[number] = bounded(self.buckets[number])
        if any(expiries):
            self.deadlines.set_all(buckets, keys, expiries)
        else:
            self.deadlines.remove_all(buckets, keys)

    def delete(self, bucket: int, key: bytes) -> None:
        table = self.buckets[bucket]
        table.pop(key, None)
        if len(table) in SHRINK_AT:
            shrink(table)
        self.deadlines.remove(bucket, key)

    def delete_all(self, buckets: list[int], keys: list[bytes]) -> None:
        """Does `delete` for each key, with the corresponding element of `buckets`."""
        for table, key in zip(select(self.buckets, buckets), keys, strict=True):
            table.pop(key, None)
            if len(table) in SHRINK_AT:
                shrink(table)
        self.deadlines.remove_all(buckets, keys)

    def load(
        self, number: int, keys: list[bytes], extents: Sequence[int], fields: Sequence[int], pause: Callable[[], None]
    ) -> None:
        """Applies records of file `number`, which are given in log order. `extents` are their locations without the
        file number, and `fields` holds each one's `expire_ms` or the marker for a tombstone (`TOMBSTONE_FIELD`) or a
        clear (`CLEAR_FIELD`); it is empty if all are 0. `pause` is called periodically, and may sleep to limit the CPU
        usage.

        Between clears, the records are applied one bucket at a time, which avoids most CPU cache misses.
        """
        base, start = number << NUMBER_SHIFT, 0
        for stop in [*_rows_of_clears(fields, pause), len(keys)]:
            rows_of: defaultdict[int, array[int]] = defaultdict(lambda: array("I"))
            for first in range(start, stop, LOAD_SLICE_KEYS):
                end = min(first + LOAD_SLICE_KEYS, stop)
                groups = map(rows_of.__getitem__, map(self.bucket_of, keys[first:end]))
                deque(map(array.append, groups, range(first, end)), maxlen=0)
                pause()
            for bucket, rows in rows_of.items():
                for at in range(0, len(rows), LEAF_KEYS_MAX):
                    part = rows[at : at + LEAF_KEYS_MAX]
                    locations = map(or_, select(extents, part), repeat(base))
                    self.load_bucket(bucket, select(keys, part), locations, select(fields, part) if fields else ())
                    pause()
            if stop < len(keys):
                self.clear(keys[stop])
            start = stop + 1

    def load_bucket(self, bucket: int, keys: Sequence[bytes], locations: Iterable[int], fields: Sequence[int]) -> None:
        """Applies puts, deltas and tombstones of one bucket in order."""
        if fields and min(fields) < 0:
            for key, location, field in zip(keys, locations, fields, strict=True):
                if field == TOMBSTONE_FIELD:
                    self.delete(bucket, key)
                else:
                    self.put(bucket, key, location, field)
            return
        self.buckets[bucket].update(zip(keys, locations, strict=True))
        self.buckets[bucket] = bounded(self.buckets[bucket])
        self.deadlines.set_in_bucket(bucket, keys, fields or [0] * len(keys))


def _rows_of_clears(fields: Sequence[int], pause: Callable[[], None]) -> Iterator[int]:
    """Yields the indexes in `fields` that mark a clear record. It searches in slices, because a call into C holds the
    GIL."""
    for start in range(0, len(fields), LOAD_SLICE_KEYS):
        yield from compress(count(start), map(CLEAR_FIELD.__eq__, fields[start : start + LOAD_SLICE_KEYS]))
        pause()


def split_keys(blob: bytes | bytearray, lengths: Iterable[int]) -> list[bytes]:
    """Splits concatenated keys, given their lengths."""
    data = bytes(blob)
    return [data[start:end] for start, end in pairwise(accumulate(lengths, initial=0))]
