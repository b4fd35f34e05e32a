"""Reads values from a Bitcask's data files by key, either whole or, for large values, in chunks or in part.

The keydir holds a record's location, or a chain of locations for a key with deltas. A location stores sizes only below
`SIZE_MASK` (4095 bytes).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Literal

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.fileio.disk import Disk
from respkv.storage import record
from respkv.storage.bitcask import chain
from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.cold_reading import ONE_READ_BYTES, fetching
from respkv.storage.bitcask.keydir import OFFSET_MASK, Keydir, offset_of
from respkv.storage.bitcask.large_values import LargeValueReader
from respkv.storage.bitcask.record_reading import RecordReader
from respkv.storage.cache import MEDIUM_BYTES_MAX, ReadCache, end_of_time, unexpired
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import BadDelta, Piece, changed, combine, expiry_of
from respkv.storage.engine import Measure, StoredRecord, StringLayout
from respkv.storage.errors import Damaged, OnDamage, ignore_damage
from respkv.storage.fetching import Fetch, NotCached
from respkv.storage.record import (
    HEADER_BYTES,
    MARKER,
    MARKER_VALUE,
    OVERHEAD_BYTES,
    STRING,
    TRAILER_BYTES,
    Record,
    make_record,
)
from respkv.storage.unreadable import marker

_BOUND_EXCESS_BYTES = 256  # room for a record's header and trailer, and the frame headers that its bound may include


class BitcaskReader(RecordReader):
    """The read path: adds lookups by key, and a cache of strings, to `RecordReader`."""

    def __init__(
        self,
        path: Path,
        keydir: Keydir,
        disk: Disk,
        cache_bytes: int,
        tunables: Tunables = DEFAULT_TUNABLES,
        on_damage: OnDamage = ignore_damage,
    ) -> None:
        super().__init__(path, keydir, disk, on_damage)
        self.tunables = tunables
        self._keydir = keydir
        self.hidden = keydir.hidden
        self._expiries = keydir.deadlines.tables
        self.group_of = keydir.group_of
        self.cache = ReadCache(cache_bytes)
        """Recently read strings."""
        self._cached, self._add_to_cache = self.cache.get_cached, self.cache.add
        self._plain_bytes_max = min(MEDIUM_BYTES_MAX, tunables.large_value_bytes)

    def get_plain(
        self, bucket: int, key: bytes, now_ms: Callable[[], int] = end_of_time
    ) -> bytes | Literal[False] | None:
        """A shortcut for GET: returns the value of a short or medium string, or None if `key` is absent.

        Returns False if the string has expired by the clock `now_ms`, and for any other value, which the caller must
        read with `get`. Raises `Damaged` if a record is corrupt.
        """
        held = self._cached(key)
        if held is not None:
            return unexpired(held, now_ms)
        entry = self.buckets[bucket].get(key)
        if entry is None:
            return None
        if entry >= CHAIN_MIN:
            entry = chain.base_of(entry)
        try:
            if entry & SIZE_MASK < SIZE_MASK:
                data = self._read_short(entry, key)
                value = data[HEADER_BYTES + len(key) : -TRAILER_BYTES] if data[0] == STRING else None
            else:
                value = self._read_medium(entry, key, bucket)
        except NotCached:
            self._wait(key)
            return False
        if value is None:
            return False
        if expire_ms := self._expiries[bucket].get(key):
            self._add_to_cache(key, (expire_ms, value))
            return expire_ms > now_ms() and value
        self._add_to_cache(key, value)
        return value

    def _read_medium(self, entry: int, key: bytes, bucket: int) -> bytes | None:
        """Implements `get_plain` for a keydir entry without a size. Returns None if it is too large or no string."""
        if self._bound(chain.oldest(entry)) > self._plain_bytes_max + len(key) + _BOUND_EXCESS_BYTES:
            return None
        if entry < CHAIN_MIN:
            found: Record | None = self._record_at(entry, key)
        elif (size := self.measure(key, bucket)) and (size.type != STRING or size.value_bytes > self._plain_bytes_max):
            return None
        else:
            found = self.get(key, bucket)
        return found.value if found is not None and found.type == STRING else None

    def is_short(self, key: bytes) -> bool:
        """Whether `key` is stored as a single record of less than 4 KiB."""
        return self.buckets[self.bucket_of(key)].get(key, SIZE_MASK) & SIZE_MASK < SIZE_MASK

    def find(self, key: bytes, before_read: Callable[[bytes], None] | None = None) -> bytes | Record | Measure | None:
        """Looks up `key`, expired or not, without returning a large value. Raises `Damaged` if a record is corrupt.

        Returns None if it is absent, `bytes` for a string without expiry, a `Measure` (type, expiry and length) for a
        large value, and a `Record` for any other value, including a small string with a very long key.
        `before_read(key)` is called before a record that may be large is read from disk.
        """
        value = self._cached(key)
        if value is not None:
            return value if isinstance(value, bytes) else make_record((STRING, value[0], value[1]))
        bucket = self.bucket_of(key)
        location = self.buckets[bucket].get(key)
        if location is None:
            return None
        if location >= CHAIN_MIN:
            location = chain.base_of(location)
        if location & SIZE_MASK == SIZE_MASK:
            if type(string := self.cache.get_large(key, location)) is bytearray:  # saves reading the last delta
                return Measure(STRING, self._expiries[bucket].get(key, 0), len(string))
            if before_read is not None and not self._is_verified(chain.oldest(location)):
                before_read(key)  # a merge may move the record meanwhile, so `location` is not used again
            return self.measure(key, bucket) or self.get(key, bucket)
        try:  # `fetching` would add a call
            return self._find_short(location, key, self._expiries[bucket].get(key, 0))
        except NotCached:
            pass
        self._wait(key)
        return self.find(key, before_read)

    def _find_short(self, location: int, key: bytes, expire_ms: int) -> bytes | Record:
        """Implements `find` for a value in the single record at `location`, which is shorter than `SIZE_MASK`."""
        data = self._read_short(location, key)
        value = data[HEADER_BYTES + len(key) : -TRAILER_BYTES]
        if data[0] == STRING:
            self._add_to_cache(key, (expire_ms, value) if expire_ms else value)
        elif data[0] == MARKER and value.startswith(MARKER_VALUE):
            raise self._marked(key)
        return make_record((data[0], expire_ms, value)) if expire_ms or data[0] != STRING else value

    def type_of(self, key: bytes) -> int:
        """Returns the record type of `key`, expired or not; 0 if it is absent.

        Raises `Damaged` if the record is corrupt.
        """
        entry = self.buckets[self.bucket_of(key)].get(key)
        if entry is None:
            return 0
        if self._cached(key) is not None:
            return STRING
        try:  # `fetching` would add a call for each key of SCAN TYPE
            if entry & SIZE_MASK < SIZE_MASK and (code := self._read_short(entry, key)[0]) != MARKER:
                return code
            return self._base_type(key)
        except NotCached:
            pass
        self._wait(key)
        return self.type_of(key)

    @fetching
    def _base_type(self, key: bytes) -> int:
        entry = self.buckets[self.bucket_of(key)].get(key)
        return 0 if entry is None else self._measure_at(chain.oldest(entry), key)[0]

    @fetching
    def get(self, key: bytes, bucket: int | None = None) -> Record | None:
        """Returns the record of `key`, expired or not; None if it is absent.

        Raises `Damaged` if a record is corrupt.
        """
        entry = self.buckets[self.bucket_of(key) if bucket is None else bucket].get(key)
        if entry is None:
            return None
        if entry < CHAIN_MIN:
            return self._record_at(entry, key)
        base, *deltas = [self._record_at(link, key) for link in reversed(links(entry))]
        if base.type != STRING:  # the caller applies the deltas of other types; see `versions`
            return base._replace(expire_ms=expiry_of(deltas[-1].expire_ms))
        length, pieces = self._combine(key, entry, len(base.value), deltas)
        value = b"".join(changed([base.value], length, pieces))
        return Record(base.type, expiry_of(deltas[-1].expire_ms), value)

    @fetching
    def base(self, key: bytes, bucket: int) -> Record | None:
        """Returns the base record of `key`, without its deltas; None if it is absent.

        Raises `Damaged` if the record is corrupt.
        """
        entry = self.buckets[bucket].get(key)
        return None if entry is None else self._record_at(links(entry)[-1], key)

    @fetching
    def versions(self, key: bytes, bucket: int) -> list[Record]:
        """Returns the base record of `key` and its deltas, oldest first; empty if it is absent or a string.

        Raises `Damaged` if a record is corrupt.
        """
        entry = self.buckets[bucket].get(key)
        if entry is None:
            return []
        if entry < CHAIN_MIN and entry & SIZE_MASK < SIZE_MASK:  # as most small collections are
            found = self._record_at(entry, key)
            return [] if found.type == STRING else [found]
        *deltas, base = links(entry)
        if base & SIZE_MASK == SIZE_MASK and self._measure_at(base, key)[0] == STRING:
            return []
        found = self._record_at(base, key)
        return [] if found.type == STRING else [found, *[self._record_at(link, key) for link in reversed(deltas)]]

    def _combine(self, key: bytes, entry: int, base_bytes: int, deltas: list[Record]) -> tuple[int, list[Piece]]:
        """Combines `deltas`, those of the chain `entry`, for a string whose base value has `base_bytes` bytes.

        Returns the final length, and the changed ranges as (offset, bytes). Raises `Damaged` for an inconsistent delta.
        """
        try:
            return combine(base_bytes, [delta.value for delta in deltas])
        except BadDelta as bad:
            raise self._corruption(links(entry)[-2 - bad.position], key, bad) from bad

    @fetching
    def deltas_of(self, key: bytes) -> list[bytes]:
        """Returns the values of the deltas of `key`, oldest first."""
        entry = self.buckets[self.bucket_of(key)].get(key, 0)
        return [self._record_at(link, key).value for link in reversed(links(entry)[:-1])]

    @fetching
    def sizes_of_deltas(self, key: bytes) -> list[int]:
        """Returns the lengths of the values of the deltas of `key`, newest first. It reads only the large ones."""
        entry = self.buckets[self.bucket_of(key)].get(key, 0)
        overhead_bytes = OVERHEAD_BYTES + len(key)
        return [
            size - overhead_bytes if (size := link & SIZE_MASK) < SIZE_MASK else self._measure_at(link, key)[1]
            for link in links(entry)[:-1]
        ]

    @fetching
    def measure(self, key: bytes, bucket: int) -> Measure | None:
        """Returns the type, expiry and length of `key` if its value is large, otherwise None."""
        entry = self.buckets[bucket].get(key, 0)
        large_bytes = self.tunables.large_string_bytes
        if entry & SIZE_MASK < min(SIZE_MASK, large_bytes + OVERHEAD_BYTES + len(key)):
            return None
        record_type, value_bytes = self._measure_at(chain.oldest(entry), key)
        if record_type == STRING:
            value_bytes = self._length_after(entry, key) or value_bytes
        expire_ms = self._expiries[bucket].get(key, 0)
        return Measure(record_type, expire_ms, value_bytes) if value_bytes >= large_bytes else None

    def stored_bytes(self, key: bytes) -> int:
        """Returns the disk space used by the base and deltas of `key`; 0 if it is absent."""
        while True:
            try:
                return self._stored_bytes(key)
            except NotCached:
                pass
            self._wait(key, is_whole=False)

    def _stored_bytes(self, key: bytes) -> int:
        entry, total = self.buckets[self.bucket_of(key)].get(key), 0
        for location in () if entry is None else links(entry):
            size = location & SIZE_MASK
            if size == SIZE_MASK and (sizes := self._file_of(location).sizes).is_measured:
                size = sizes.size(location)
            elif size == SIZE_MASK:
                with suppress(Damaged):  # a read of the key reports it
                    size = record.size_at(self._contents(location, key), offset_of(location))
            total += size
        return total

    def has_deltas(self, key: bytes) -> bool:
        """Whether `key` is stored as more than one record."""
        return self.buckets[self.bucket_of(key)].get(key, 0) >= CHAIN_MIN

    @fetching
    def fingerprint(self, key: bytes) -> bytes:
        """Returns a short checksum of `key` and its contents, equal on all replicas; empty if it is absent."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        if entry is None:
            return b""
        if entry >= CHAIN_MIN:  # another replica may store the same value whole, or with other deltas
            found = self.get(key)
            if found is not None and found.type != STRING:
                values = [each.value for each in self.versions(key, self.bucket_of(key))]
                found = found._replace(value=b"".join(values))
            return record.fingerprint_of(key, found)
        try:
            if entry & SIZE_MASK == SIZE_MASK and self._bound(entry) > ONE_READ_BYTES:
                return record.fingerprint_at(self._partial_contents(entry, key), offset_of(entry))
            return record.fingerprint_at(self._contents(entry, key), offset_of(entry))
        except Damaged as error:
            raise self._corruption(entry, key, error) from error

    @fetching
    def read_long(self, key: bytes, bucket: int, value_bytes_min: int) -> LargeValueReader | None:
        """Starts a streaming read of `key`.

        Returns None if the value is smaller than `value_bytes_min`, if it is a single record of less than 4 KiB, or if
        it has deltas and is not a string.
        """
        entry = self.buckets[bucket].get(key, 0)
        if entry & SIZE_MASK < SIZE_MASK:
            return None
        *delta_locations, base = links(entry)
        file, offset = self._file_of(base), offset_of(base)
        make_error = partial(self._corruption_at, file, offset, key)
        try:
            record_type, expire_ms, _, value_bytes = record.header_at(self._contents(base, key), offset)
        except Damaged as error:
            raise make_error(error) from error
        if record_type == MARKER or (delta_locations and record_type != STRING):
            return None
        if (self._length_after(entry, key) or value_bytes) < value_bytes_min:
            return None
        self._probe(base, key)
        deltas = [self._record_at(link, key) for link in reversed(delta_locations)]
        if deltas:
            expire_ms = expiry_of(deltas[-1].expire_ms)
        changes = self._combine(key, entry, value_bytes, deltas)
        fd, chunk_bytes = file.open_again(self.on_damage), self.tunables.value_chunk_bytes
        return LargeValueReader(
            fd, offset, key, record_type, expire_ms, value_bytes, changes, make_error, self._read, chunk_bytes
        )

    # --- parts of a string

    @fetching
    def string_layout(self, key: bytes) -> StringLayout:
        """Describes the records of the stored string `key`. Its deltas have consecutive positions."""
        entry = self.buckets[self.bucket_of(key)][key]
        count, base_bytes = chain.delta_count(entry), self._measure_at(chain.oldest(entry), key)[1]
        return StringLayout(base_bytes, chain.link_at(entry, 0) if count else 0, count)

    @fetching
    def read_deltas(self, key: bytes, position: int) -> tuple[dict[int, bytes], int]:
        """Returns the values of some deltas from `position` on, by position, and the position after them."""
        entry, room_bytes = self.buckets[self.bucket_of(key)][key], self.tunables.value_chunk_bytes
        ranges: list[tuple[int, int, int]] = []
        while room_bytes > 0 and position + len(ranges) < chain.delta_count(entry):
            location = chain.link_at(entry, position + len(ranges))
            ranges.append((location, 0, self._bound(location)))
            room_bytes -= ranges[-1][2]
        return dict(enumerate(self._read_ranges(key, ranges), position)), position + len(ranges)

    @fetching
    def read_parts(self, key: bytes, bounds: Mapping[int, tuple[int, int]]) -> dict[int, bytes]:
        """Reads one range of the value of each of some records. `bounds` has its start and stop, by position."""
        entry = self.buckets[self.bucket_of(key)][key]
        ranges = [(chain.link_at(entry, position), start, stop) for position, (start, stop) in bounds.items()]
        return dict(zip(bounds, self._read_ranges(key, ranges), strict=True))

    # --- cold reads

    @fetching
    def fetch(self, key: bytes) -> None:
        """Makes the cold reads that reading the value of `key` would make."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        for location in () if entry is None else links(entry):
            self._probe(location, key)

    def begin_fetch(self, key: bytes) -> Fetch | None:
        """Starts to fetch `key` if it is a single small record that is cold."""
        location, fetcher = self.buckets[self.bucket_of(key)].get(key, SIZE_MASK), self.fetcher
        size = location & SIZE_MASK
        if size == SIZE_MASK or not fetcher.can_probe or self._cached(key) is not None or self.closed:
            return None
        fd, offset = self._file_of(location).fd, location >> OFFSET_SHIFT & OFFSET_MASK
        if not fetcher.must_defer_probe(key):
            try:
                if self._read_cached(key, fd, size, offset) is not None or not fetcher.needs_fetch(key):
                    return None
            except OSError:  # a read of the key reports it
                return None
        return self._begin(key, [(fd, offset, size)])

    # --- repair

    @fetching
    def stored_records(self, key: bytes) -> list[Record]:
        """Returns the base and the deltas of `key`, as they were written; none if it is absent."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        return [] if entry is None else [self._record_at(link, key) for link in reversed(links(entry))]

    def checksums(self, key: bytes) -> bytes:
        """Returns what a marker for the stored `key` says about its records (`respkv.storage.unreadable`)."""
        try:
            return b"".join(map(self._checksums_at, reversed(links(self.buckets[self.bucket_of(key)][key]))))
        except Damaged:
            return b""

    def salvage(self) -> Iterator[list[StoredRecord]]:
        """Yields the records of each key, or a marker if it is unreadable."""
        for bucket, table in enumerate(self.buckets):
            for key in table:
                try:
                    found = self.stored_records(key)
                except Damaged:
                    yield [marker(key, self._expiries[bucket].get(key, 0), self.checksums(key))]
                else:
                    yield [StoredRecord(key, kind, field, len(value), (value,)) for kind, field, value in found]

    # --- keys

    def __contains__(self, key: bytes) -> bool:
        return key in self.buckets[self.bucket_of(key)]

    def __iter__(self) -> Iterator[bytes]:
        """Yields the keys. Writes are allowed meanwhile; a key that is stored throughout is always yielded."""
        return iter(self._keydir)

    def keys_in(self, bucket: int) -> list[bytes]:
        """Returns a copy of the keys in one bucket."""
        return list(self.buckets[bucket])
