"""The keydir: the in-memory map from every key to the location of its newest record.

A location is one int, `number << 44 | offset << 12 | size`. `number` identifies an open data file (see `DataFile`),
`offset` is the record's first byte, and `size` is its length, where 4095 means "4095 or more; read the record's
header". A location has at most 64 bits, and takes 32 bytes of memory for file numbers below 65,536 and a few more
above. A key with deltas has several live records, which one larger int locates: see `respkv.storage.bitcask.chain`.

Keys are divided into `buckets`, one dict each, so that a caller who buckets by hash slot can count, scan and move a
slot's keys. Only keys with an expiry are also in `expires`. The `hidden` buckets hold the caller's internal keys, which
are neither counted nor listed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice, pairwise, repeat
from operator import contains, itemgetter, or_

from respkv.fileio.checksum import crc32
from respkv.storage import record
from respkv.storage.bitcask.chain import extended
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK, Records
from respkv.storage.delta import expiry_of
from respkv.storage.errors import UnknownGroup

NUMBER_SHIFT = 44
OFFSET_MASK = 0xFFFFFFFF
FILE_BYTES_MAX = 1 << 32
"""The maximum size of a data file, limited by the 32-bit offset in a location."""

FILES_MAX = 1 << 64 - NUMBER_SHIFT
"""The number of distinct file numbers in a location."""

_DISCARD_BUCKETS = 16  # kept small: near the end the allocator releases whole arenas, which is slow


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
    starts = accumulate([size << OFFSET_SHIFT for size in sizes], initial=first)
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
    ) -> None:
        self.hidden = range(buckets - hidden, buckets) if isinstance(hidden, int) else hidden
        if not 0 <= self.hidden.start <= self.hidden.stop <= buckets or len(self.hidden) == buckets:
            raise ValueError(f"there must be at least one bucket that is not hidden: {self.hidden} of {buckets}")
        self.buckets: list[dict[bytes, int]] = [{} for _ in range(buckets)]
        self.expires: dict[bytes, int] = {}
        self.bucket_of = bucket_of or (lambda key: crc32(key) % buckets)
        self._groups = groups
        self._discarded: list[dict[bytes, int]] = []

    def __len__(self) -> int:
        return sum(map(len, self.buckets)) - sum(map(len, self.buckets[self.hidden.start : self.hidden.stop]))

    def __iter__(self) -> Iterator[bytes]:
        """Yields every key that is not hidden. Each bucket's keys are copied when the iteration reaches it."""
        shown = chain(islice(self.buckets, self.hidden.start), islice(self.buckets, self.hidden.stop, None))
        for bucket in filter(None, shown):
            yield from list(bucket)

    def group_of(self, key: bytes) -> range:
        """Returns the group of buckets that contains the bucket of `key`. Raises `UnknownGroup`."""
        bucket = self.bucket_of(key)
        for group in self._groups:
            if bucket in group:
                return group
        raise UnknownGroup(f"the group of {key!r:.40} was cleared, but it is not among the configured groups")

    def clear(self, key: bytes = b"") -> None:
        """Removes every key at once, or every key in the group of `key`. `discard` frees the memory later."""
        if key:
            group = self.group_of(key)
            gone = list(filter(None, self.buckets[group.start : group.stop]))
            self.buckets[group.start : group.stop] = [{} for _ in group]
            for bucket in gone if self.expires else ():
                for each in self.expires.keys() & bucket.keys():
                    del self.expires[each]
            self._discarded += gone
            return
        self._discarded += filter(None, self.buckets)
        if self.expires:
            self._discarded.append(self.expires)
        self.buckets[:] = [{} for _ in self.buckets]  # in place, because other objects refer to the list
        self.expires = {}

    def discard(self) -> bool:
        """Frees part of the memory that `clear` left. Returns False when nothing is left to free."""
        keys = 0
        for _ in range(_DISCARD_BUCKETS):
            if not self._discarded or keys > 20_000:
                break
            last = self._discarded[-1]
            for _ in range(min(len(last), 20_000)):
                last.popitem()
                keys += 1
            if not last:
                self._discarded.pop()
        return bool(self._discarded)

    def put(self, bucket: int, key: bytes, location: int, field: int) -> None:
        """Makes the record at `location` the newest of `key`. `field` is the record's `expire_ms` field."""
        keys, expire_ms = self.buckets[bucket], field
        if field < 0:
            before = keys.get(key)
            if before is None:  # a delta without a base is dead; a later record supersedes it
                return
            location, expire_ms = extended(before, location, field), expiry_of(field)
        keys[key] = location
        if expire_ms:
            self.expires[key] = expire_ms
        elif self.expires:
            self.expires.pop(key, None)

    def put_all(
        self, buckets: list[int], keys: list[bytes], locations: Iterable[int], fields: Sequence[int] = ()
    ) -> None:
        """Calls the equivalent of `put` for each key with its bucket, location and field. Without `fields` no key
        expires.

        The cost is almost all cache misses, so the work is split into passes that do little per bucket, which lets the
        CPU overlap the misses. The passes find the dicts, touch their tables, and then update them.
        """
        chosen = itemgetter(*buckets)(self.buckets) if len(buckets) > 1 else [self.buckets[one] for one in buckets]
        deque(map(contains, chosen, repeat(None)), maxlen=0)
        expiries = fields
        if fields and min(fields) < 0:
            expiries = list(map(expiry_of, fields))
            for position, (bucket, key, location) in enumerate(zip(chosen, keys, locations, strict=True)):
                field = fields[position]
                if field >= 0:
                    bucket[key] = location
                elif (before := bucket.get(key)) is not None:
                    bucket[key] = extended(before, location, field)
                else:  # as in `put`
                    expiries[position] = 0
        else:
            for bucket, key, location in zip(chosen, keys, locations, strict=True):
                bucket[key] = location
        expires = self.expires
        if not expiries:
            if expires:
                for key in keys:
                    expires.pop(key, None)
        elif min(expiries) > 0:
            expires.update(zip(keys, expiries, strict=True))
        else:
            for key, expire_ms in zip(keys, expiries, strict=True):
                if expire_ms:
                    expires[key] = expire_ms
                else:
                    expires.pop(key, None)

    def delete(self, bucket: int, key: bytes) -> None:
        self.buckets[bucket].pop(key, None)
        self.expires.pop(key, None)

    def replay(self, number: int, records: Records) -> None:
        """Applies the records of file `number` in order."""
        if not records.specials:
            self.load(number, records.keys, records.extents())
            return
        bucket_of = self.bucket_of
        for record_type, expire_ms, key, offset, size in records.rows():
            if record_type == record.TOMBSTONE:
                self.delete(bucket_of(key), key)
            elif record_type == record.CLEAR:
                self.clear(key)
            else:
                self.put(bucket_of(key), key, locate(number, offset, size), expire_ms)

    def load(self, number: int, keys: list[bytes], extents: Iterable[int]) -> None:
        """Applies puts without expiry from file `number`. `extents` are their locations without the file number."""
        locations = map(or_, extents, [number << NUMBER_SHIFT] * len(keys))
        buckets = map(self.buckets.__getitem__, map(self.bucket_of, keys))
        deque(map(dict.__setitem__, buckets, keys, locations), maxlen=0)
        if self.expires:
            for key in keys:
                self.expires.pop(key, None)


def split_keys(blob: bytes | bytearray, lengths: Iterable[int]) -> list[bytes]:
    """Splits concatenated keys, given their lengths."""
    data = bytes(blob)
    return [data[start:end] for start, end in pairwise(accumulate(lengths, initial=0))]
