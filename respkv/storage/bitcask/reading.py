"""Reads values from a Bitcask's data files by key, either whole or, for large values, in chunks or in part.

The checksum of every record is verified before any of it is returned.

The keydir holds a record's location, or a chain of locations for a key with deltas. A location stores sizes only below
`SIZE_MASK` (4095 bytes).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any, Literal, TypeVar, cast

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.fileio.reader import AHEAD_BYTES, Contents, Read
from respkv.storage import record
from respkv.storage.bitcask import chain
from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.fetch_jobs import STEP_BYTES, are_cached, read_extents
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, OFFSET_MASK, Keydir, offset_of
from respkv.storage.bitcask.running_crcs import RunningCrcs, read_running_crcs
from respkv.storage.cache import MEDIUM_BYTES_MAX, ReadCache, end_of_time, unexpired
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import LENGTH_BYTES, BadDelta, Piece, changed, combine, expiry_of, length_of
from respkv.storage.engine import Measure, StoredRecord, StringLayout
from respkv.storage.errors import Damaged, Failed, OnDamage, ignore_damage
from respkv.storage.fetching import Fetch, Fetcher, NotCached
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
from respkv.storage.unreadable import marker, marker_error
from respkv.tunables import DEFAULT_TUNABLES, Tunables

_MEASURED_MAX = 1000
_ONE_READ_BYTES = 64 << 10
_BOUND_EXCESS_BYTES = 256  # room for a record's header and trailer, and the frame headers that its bound may include
_CRC_RESIDUE = record.CRC_RESIDUE
_Cause = OSError | Damaged | BadDelta
_Method = TypeVar("_Method", bound=Callable[..., Any])


class _PartsNotCached(NotCached):
    """A cold read that needs only some extents of a key's records: each a descriptor, an offset and a size."""

    def __init__(self, token: Hashable, extents: list[tuple[int, int, int]]) -> None:
        self.token = token
        self.extents = extents


def _fetching(method: _Method) -> _Method:
    """Makes a method that reads a key start again after a cold read, because a merge may have moved its records."""

    @wraps(method)
    def repeated(self: BitcaskReader, key: bytes, *args: Any, **options: Any) -> Any:
        while True:
            try:
                return method(self, key, *args, **options)
            except _PartsNotCached as cold:
                wait = partial(self._wait_for, cold.token, cold.extents)
            except NotCached:
                wait = partial(self._wait, key)
            wait()

    return cast("_Method", repeated)


class BitcaskReader:
    """The read path over a keydir and its data files."""

    def __init__(
        self,
        path: Path,
        keydir: Keydir,
        disk: Disk,
        cache_bytes: int,
        tunables: Tunables = DEFAULT_TUNABLES,
        on_damage: OnDamage = ignore_damage,
    ) -> None:
        self.path = path
        self.tunables = tunables
        self.on_damage = on_damage
        self.disk = disk
        self.fetcher = Fetcher()
        self._read = disk.read
        self._read_cached: Callable[[Hashable, int, int, int], bytes | None] = lambda _token, *at: disk.read(*at)
        self._keydir = keydir
        self.hidden = keydir.hidden
        self.buckets = keydir.buckets
        self._expiries = keydir.deadlines.tables
        self.bucket_of = keydir.bucket_of
        self.group_of = keydir.group_of
        self.numbered: list[DataFile | None] = []
        """The data files by their number in a location; None once no location refers to that file."""
        self.cache = ReadCache(cache_bytes)
        """Recently read strings."""
        self._cached, self._add_to_cache = self.cache.get_cached, self.cache.add
        self._plain_bytes_max = min(MEDIUM_BYTES_MAX, tunables.large_value_bytes)
        self._measured: dict[int, tuple[int, int]] = {}  # location -> verified type and value length
        self._lengths: dict[int, int] = {}  # location of a delta -> the length of its string
        self._running_crcs: dict[int, dict[int, RunningCrcs]] = {}  # of large strings, by file number and location
        self.closed = False

    def get_plain(
        self, bucket: int, key: bytes, now_ms: Callable[[], int] = end_of_time
    ) -> bytes | Literal[False] | None:
        """A shortcut for GET: returns the value of a string of up to about 64 KiB, or None if `key` is absent.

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
            if before_read is not None and not self._is_verified(chain.oldest(location)):
                before_read(key)  # a merge may move the record meanwhile, so `location` is not used again
            return self.measure(key, bucket) or self.get(key, bucket)
        try:  # `_fetching` would add a call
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

    @_fetching
    def type_of(self, key: bytes) -> int:
        """Returns the record type of `key`, expired or not; 0 if it is absent.

        Raises `Damaged` if the record is corrupt.
        """
        entry = self.buckets[self.bucket_of(key)].get(key)
        if entry is None:
            return 0
        return STRING if self._cached(key) is not None else self._measure_at(chain.oldest(entry), key)[0]

    @_fetching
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

    @_fetching
    def base(self, key: bytes, bucket: int) -> Record | None:
        """Returns the base record of `key`, without its deltas; None if it is absent.

        Raises `Damaged` if the record is corrupt.
        """
        entry = self.buckets[bucket].get(key)
        return None if entry is None else self._record_at(links(entry)[-1], key)

    @_fetching
    def versions(self, key: bytes, bucket: int) -> list[Record]:
        """Returns the base record of `key` and its deltas, oldest first; empty if it is absent or a string.

        Raises `Damaged` if a record is corrupt.
        """
        entry = self.buckets[bucket].get(key)
        if entry is None:
            return []
        *deltas, base = links(entry)
        if base & SIZE_MASK == SIZE_MASK and self._measure_at(base, key)[0] == STRING:
            return []
        found = self._record_at(base, key)
        return [] if found.type == STRING else [found, *[self._record_at(link, key) for link in reversed(deltas)]]

    def _read_short(self, location: int, key: bytes) -> bytes:
        """Returns the encoded record of `key` at `location`, which is shorter than `SIZE_MASK`."""
        try:
            fd = self.numbered[location >> NUMBER_SHIFT].fd  # type: ignore[union-attr]
            data = self._read_cached(key, fd, location & SIZE_MASK, location >> OFFSET_SHIFT & OFFSET_MASK)
            if data is None:
                data = self._read_cold(key, fd, location & SIZE_MASK, offset_of(location))
        except OSError as error:
            raise self._corruption(location, key, error) from error
        if crc32(data) != _CRC_RESIDUE or not data.startswith(key, 17):
            raise self._corruption(location, key)
        return data

    def _record_at(self, location: int, key: bytes) -> Record:
        """Reads the record at `location`. Raises `Damaged` if it is corrupt or belongs to another key."""
        if location & SIZE_MASK < SIZE_MASK:
            found = record.contents(self._read_short(location, key), key)
        else:
            found = self._read_large(location, key)
        if found is None:
            raise self._corruption(location, key)
        if found.type == MARKER and found.value.startswith(MARKER_VALUE):
            raise self._marked(key)
        return found

    def _read_large(self, location: int, key: bytes) -> Record | None:
        """Reads a record whose size is not in its location. Returns None if it is corrupt or has another key."""
        file = self._file_of(location)
        try:
            found = record.read(self._contents(location, key), offset_of(location), file.size)
        except Damaged as error:
            raise self._corruption(location, key, error) from error
        return found[1] if found is not None and found[0] == key else None

    def _combine(self, key: bytes, entry: int, base_bytes: int, deltas: list[Record]) -> tuple[int, list[Piece]]:
        """Combines `deltas`, those of the chain `entry`, for a string whose base value has `base_bytes` bytes.

        Returns the final length, and the changed ranges as (offset, bytes). Raises `Damaged` for an inconsistent delta.
        """
        try:
            return combine(base_bytes, [delta.value for delta in deltas])
        except BadDelta as bad:
            raise self._corruption(links(entry)[-2 - bad.position], key, bad) from bad

    @_fetching
    def deltas_of(self, key: bytes) -> list[bytes]:
        """Returns the values of the deltas of `key`, oldest first."""
        entry = self.buckets[self.bucket_of(key)].get(key, 0)
        return [self._record_at(link, key).value for link in reversed(links(entry)[:-1])]

    @_fetching
    def sizes_of_deltas(self, key: bytes) -> list[int]:
        """Returns the lengths of the values of the deltas of `key`, newest first. It reads only the large ones."""
        entry = self.buckets[self.bucket_of(key)].get(key, 0)
        overhead_bytes = OVERHEAD_BYTES + len(key)
        return [
            size - overhead_bytes if (size := link & SIZE_MASK) < SIZE_MASK else self._measure_at(link, key)[1]
            for link in links(entry)[:-1]
        ]

    @_fetching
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

    def _measure_at(self, location: int, key: bytes) -> tuple[int, int]:
        """Returns the type and value length of one record.

        The result is cached for a large record, because verifying it means reading all of it.
        """
        found = self._measured.get(location)
        if found is None:
            if location & SIZE_MASK == SIZE_MASK and self._bound(location) > _ONE_READ_BYTES:
                found = self._running_crcs_at(location, key)[:2]
            if found is None or found[0] == MARKER:
                one = self._record_at(location, key)
                found = one.type, len(one.value)
            if location & SIZE_MASK == SIZE_MASK:
                if len(self._measured) >= _MEASURED_MAX:
                    self._measured.clear()
                self._measured[location] = found
        return found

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

    def _length_after(self, entry: int, key: bytes) -> int:
        """Returns the string's length after the deltas of a keydir entry; 0 if they change only the expiry."""
        for position in reversed(range(chain.delta_count(entry))):
            location = chain.link_at(entry, position)
            if location in self._lengths:
                return self._lengths[location]
            if location & SIZE_MASK < SIZE_MASK and self._bound(chain.oldest(entry)) <= _ONE_READ_BYTES:
                value = self._record_at(location, key).value  # one fetch gets the whole chain
            else:
                [value] = self._read_ranges(key, [(location, 0, LENGTH_BYTES)])
            if value:
                if len(self._lengths) >= _MEASURED_MAX:
                    self._lengths.clear()
                return self._lengths.setdefault(location, length_of(value))
        return 0

    def has_deltas(self, key: bytes) -> bool:
        """Whether `key` is stored as more than one record."""
        return self.buckets[self.bucket_of(key)].get(key, 0) >= CHAIN_MIN

    @_fetching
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
            if entry & SIZE_MASK == SIZE_MASK and self._bound(entry) > _ONE_READ_BYTES:
                return record.fingerprint_at(self._partial_contents(entry, key), offset_of(entry))
            return record.fingerprint_at(self._contents(entry, key), offset_of(entry))
        except Damaged as error:
            raise self._corruption(entry, key, error) from error

    @_fetching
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

    @_fetching
    def string_layout(self, key: bytes) -> StringLayout:
        """Describes the records of the stored string `key`. Its deltas have consecutive positions."""
        entry = self.buckets[self.bucket_of(key)][key]
        count, base_bytes = chain.delta_count(entry), self._measure_at(chain.oldest(entry), key)[1]
        return StringLayout(base_bytes, chain.link_at(entry, 0) if count else 0, count)

    @_fetching
    def read_deltas(self, key: bytes, position: int) -> tuple[dict[int, bytes], int]:
        """Returns the values of some deltas from `position` on, by position, and the position after them."""
        entry, room_bytes = self.buckets[self.bucket_of(key)][key], self.tunables.value_chunk_bytes
        ranges: list[tuple[int, int, int]] = []
        while room_bytes > 0 and position + len(ranges) < chain.delta_count(entry):
            location = chain.link_at(entry, position + len(ranges))
            ranges.append((location, 0, self._bound(location)))
            room_bytes -= ranges[-1][2]
        return dict(enumerate(self._read_ranges(key, ranges), position)), position + len(ranges)

    @_fetching
    def read_parts(self, key: bytes, bounds: Mapping[int, tuple[int, int]]) -> dict[int, bytes]:
        """Reads one range of the value of each of some records. `bounds` has its start and stop, by position."""
        entry = self.buckets[self.bucket_of(key)][key]
        ranges = [(chain.link_at(entry, position), start, stop) for position, (start, stop) in bounds.items()]
        return dict(zip(bounds, self._read_ranges(key, ranges), strict=True))

    def _read_ranges(self, key: bytes, ranges: list[tuple[int, int, int]]) -> list[bytes]:
        """Returns the verified slice of a record's value for each (location, start, stop), with one fetch for all."""
        extents: list[tuple[int, int, int]] = []
        checks: list[RunningCrcs | None] = []
        for location, start, stop in ranges:
            offset, size, crcs = offset_of(location), self._bound(location), None
            if size > _ONE_READ_BYTES:
                crcs = self._running_crcs_at(location, key)
                low, high = crcs.around(start, stop)
                offset, size = offset + HEADER_BYTES + len(key) + low, high - low
            extents.append((self._file_of(location).fd, offset, size))
            checks.append(crcs)
        parts = []
        for (location, start, stop), (fd, offset, size), crcs in zip(ranges, extents, checks, strict=True):
            try:
                data = self._read_part(key, extents, fd, size, offset)
            except OSError as error:
                raise self._corruption(location, key, error) from error
            if crcs is not None:
                part = crcs.cut(data, start, min(stop, crcs.value_bytes))
            else:
                found = record.read(data, 0, len(data))
                part = found[1].value[start:stop] if found is not None and found[0] == key else None
            if part is None:
                raise self._corruption(location, key)
            parts.append(part)
        return parts

    def _running_crcs_at(self, location: int, key: bytes) -> RunningCrcs:
        """Verifies a large record, unless it is a string's and has been verified before."""
        known = self._running_crcs.setdefault(location >> NUMBER_SHIFT, {})
        if location in known:
            return known[location]
        is_base = location == chain.oldest(self.buckets[self.bucket_of(key)][key])
        contents = self._contents(location, key) if is_base else self._partial_contents(location, key, is_scan=True)
        try:
            found = read_running_crcs(contents, offset_of(location), key)
        except Damaged as error:
            raise self._corruption(location, key, error) from error
        if found is None:
            raise self._corruption(location, key)
        if found.type == STRING:
            known[location] = found
        return found

    def _is_verified(self, location: int) -> bool:
        """Whether `_measure_at` needs no long read."""
        if location in self._measured or location & SIZE_MASK < SIZE_MASK:
            return True
        return location in self._running_crcs.get(location >> NUMBER_SHIFT, ())

    def _bound(self, location: int) -> int:
        return self._file_of(location).sizes.bound(location)

    # --- cold reads

    @_fetching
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

    def _probe(self, location: int, key: bytes) -> None:
        """Raises `NotCached` for a record that has to be fetched. Of a large one, it checks only samples."""
        if not self.fetcher.may_wait(key):
            return
        contents, start = self._contents(location, key), offset_of(location)
        last = start + self._file_of(location).sizes.bound(location) - 1
        with suppress(Damaged):  # a read of the key reports it
            for at in (*range(start, last, STEP_BYTES), last):
                _ = contents[at : at + 1]

    def _contents(self, location: int, key: bytes) -> Contents:
        """The file that holds a record of `key`. Slicing it raises `NotCached` for a cold read.

        A record of up to `_ONE_READ_BYTES` is read together with its header.
        """

        def read(fd: int, size_bytes: int, offset: int) -> bytes:
            data = self._read_cached(key, fd, size_bytes, offset)
            return self._read_cold(key, fd, size_bytes, offset) if data is None else data

        file = self._file_of(location)
        size = file.sizes.bound(location)
        ahead_bytes = size if size <= _ONE_READ_BYTES else 0
        return Contents(file.path, file.fd, file.size, Damaged, ahead_bytes=ahead_bytes, read=read)

    def _partial_contents(self, location: int, key: bytes, *, is_scan: bool = False) -> Contents:
        """Works like `_contents`, but a cold read fetches only its own bytes or, with `is_scan`, this record."""
        file = self._file_of(location)
        read = partial(self._read_part, key, [(file.fd, offset_of(location), self._bound(location))] if is_scan else [])
        return Contents(file.path, file.fd, file.size, Damaged, ahead_bytes=0, read=read)

    def _read_part(self, key: bytes, extents: list[tuple[int, int, int]], fd: int, size: int, offset: int) -> bytes:
        """Reads like `os.pread`. A cold read fetches `extents`, or its own bytes if there are none."""
        extents = extents or [(fd, offset, size)]
        token = key, extents[0], extents[-1]  # many fetches in a row for one token would make its reads block
        may_wait = self.fetcher.may_wait(key)
        if (data := self._read_cached(token if may_wait else key, fd, size, offset)) is not None:
            return data
        if may_wait and self.fetcher.may_wait(token):
            raise _PartsNotCached(token, extents)
        return self.fetcher.block(self._read, fd, size, offset)

    def _read_cold(self, key: bytes, fd: int, size_bytes: int, offset: int) -> bytes:
        if self.fetcher.may_wait(key):
            raise NotCached
        return self.fetcher.block(self._read, fd, size_bytes, offset)

    def _wait(self, key: bytes, *, is_whole: bool = True) -> None:
        """Fetches the records of `key`, or only their starts, after one of them has raised `NotCached`."""
        extents = []
        for location in links(self.buckets[self.bucket_of(key)][key]):
            file = self._file_of(location)
            size = file.sizes.bound(location)
            extents.append((file.fd, offset_of(location), size if is_whole else min(size, _ONE_READ_BYTES)))
        self._wait_for(key, extents)

    def _wait_for(self, token: Hashable, extents: list[tuple[int, int, int]]) -> None:
        assert self.fetcher.on_cold is not None
        self.fetcher.on_cold(self._begin(token, extents))

    def _begin(self, token: Hashable, extents: list[tuple[int, int, int]]) -> Fetch:
        """Starts to fetch `extents`, whose probe has missed or was deferred."""
        fetcher, job = self.fetcher, read_extents(self.disk, extents)
        if not fetcher.can_probe:
            return fetcher.begin(token, job, is_trusted=True)
        is_short = type(token) is bytes and len(extents) == 1 and extents[0][2] < SIZE_MASK
        begin = partial(fetcher.begin_after_probe if is_short else fetcher.begin, token, job)
        if fetcher.must_defer_probe(token):
            return fetcher.begin_with_probe(token, partial(are_cached, self.disk, extents), begin)
        return begin()

    # --- files and corruption

    def _file_of(self, location: int) -> DataFile:
        file = self.numbered[location >> NUMBER_SHIFT]
        assert file is not None
        return file

    def _corruption(self, location: int, key: bytes, error: _Cause | None = None) -> Damaged:
        self._check_open()
        return self._corruption_at(self._file_of(location), offset_of(location), key, error)

    def _corruption_at(
        self, file: DataFile, offset: int, key: bytes | None = None, error: _Cause | None = None
    ) -> Damaged:
        """Builds the error for a corrupt record, and calls `on_damage` unless the file is already closed or merged."""
        reason = "a live record " + ("is corrupt" if error is None else f"cannot be read: {error}")
        corruption = Damaged(file.path, offset, reason, key)
        if not (self.closed or file.retired):
            self.on_damage(corruption)
        return corruption

    def _marked(self, key: bytes) -> Damaged:
        """Reports and returns the error for reading the marker of `key`."""
        corruption = marker_error(self.path, key)
        self.on_damage(corruption)
        return corruption

    @_fetching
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

    def _checksums_at(self, location: int) -> bytes:
        file, start, size = self._file_of(location), offset_of(location), location & SIZE_MASK
        contents = file.contents(ahead_bytes=0)
        if size == SIZE_MASK:
            size = record.size_at(contents, start)
        if start + size > file.length:
            raise Damaged(file.path, start, "the size of a record is corrupt")
        end, crc = start + size - TRAILER_BYTES, 0
        for at in range(start, end, AHEAD_BYTES):
            crc = crc32(contents[at : min(at + AHEAD_BYTES, end)], crc)
        stored, computed = contents[end : end + TRAILER_BYTES], crc.to_bytes(TRAILER_BYTES, "little")
        record_type, _, key_bytes, _ = record.header_at(contents, start)
        if record_type == MARKER and stored == computed:
            return contents[start + HEADER_BYTES + key_bytes + len(MARKER_VALUE) : end]
        return stored + computed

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

    def _check_open(self) -> None:
        if self.closed:
            raise Failed(f"{self.path} is closed")

    def __contains__(self, key: bytes) -> bool:
        return key in self.buckets[self.bucket_of(key)]

    def __iter__(self) -> Iterator[bytes]:
        """Yields the keys. Writes are allowed meanwhile; a key that is stored throughout is always yielded."""
        return iter(self._keydir)

    def keys_in(self, bucket: int) -> list[bytes]:
        """Returns a copy of the keys in one bucket."""
        return list(self.buckets[bucket])


class LargeValueReader:
    """A streaming read of one value. Later writes, deletions and merges do not affect it.

    It owns the descriptor `fd`: iterate over it once, to the end, or close it.

    Attributes:
        type, expire_ms, value_bytes: the metadata of the complete value.
    """

    def __init__(
        self,
        fd: int,
        offset: int,
        key: bytes,
        type: int,
        expire_ms: int,
        base_bytes: int,
        changes: tuple[int, list[Piece]],
        make_error: Callable[[OSError | None], Damaged],
        read: Read,
        chunk_bytes: int,
    ) -> None:
        self.type = type
        self.expire_ms = expire_ms
        self.value_bytes, self._pieces = changes
        self._base_bytes = base_bytes
        self._make_error = make_error
        self._read = read
        self._chunk_bytes = chunk_bytes
        self._offset = offset
        self._key = key
        self._fd = fd

    def __iter__(self) -> Iterator[bytes]:
        """Yields the value in chunks. If the record is corrupt, raises `Damaged` instead of yielding the last one."""
        return changed(self._base(), self.value_bytes, self._pieces)

    def _base(self) -> Iterator[bytes]:
        """Yields the base value in chunks, without its deltas."""
        try:
            at = self._offset + HEADER_BYTES + len(self._key)
            head = self._read(self._fd, at - self._offset, self._offset)
            crc, end = crc32(head), at + self._base_bytes
            while at < end:
                piece = self._read(self._fd, min(self._chunk_bytes, end - at), at)
                crc, at = crc32(piece, crc), at + len(piece)
                if not piece or (at == end and not self._is_intact(crc, head, end)):
                    raise self._make_error(None)
                yield piece
        except OSError as error:
            raise self._make_error(error) from error
        finally:
            self.close()

    def _is_intact(self, crc: int, head: bytes, end: int) -> bool:
        trailer = self._read(self._fd, TRAILER_BYTES, end)
        return head[HEADER_BYTES:] == self._key and trailer == crc.to_bytes(TRAILER_BYTES, "little")

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
