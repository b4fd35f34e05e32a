"""Reads the record at a location, whole or in part, and reports it if it is corrupt.

The checksum of every record is verified before any of it is returned.
"""

from __future__ import annotations

from pathlib import Path

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.fileio.reader import AHEAD_BYTES
from respkv.storage import record
from respkv.storage.bitcask import chain
from respkv.storage.bitcask.cold_reading import ONE_READ_BYTES, ColdReader
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, OFFSET_MASK, Keydir, offset_of
from respkv.storage.bitcask.running_crcs import RunningCrcs, read_running_crcs
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import LENGTH_BYTES, BadDelta, length_of
from respkv.storage.errors import Damaged, Failed, OnDamage
from respkv.storage.record import (
    HEADER_BYTES,
    MARKER,
    MARKER_VALUE,
    STRING,
    TRAILER_BYTES,
    Record,
)
from respkv.storage.unreadable import marker_error

_MEASURED_MAX = 1000
_CRC_RESIDUE = record.CRC_RESIDUE
_Cause = OSError | Damaged | BadDelta


class RecordReader(ColdReader):
    """Adds verified records to `ColdReader`. The caller handles `NotCached`."""

    def __init__(self, path: Path, keydir: Keydir, disk: Disk, on_damage: OnDamage) -> None:
        super().__init__(keydir, disk)
        self.path = path
        self.on_damage = on_damage
        self.closed = False
        self._measured: dict[int, tuple[int, int]] = {}  # location -> verified type and value length
        self._lengths: dict[int, int] = {}  # location of a delta -> the length of its string
        self._running_crcs: dict[int, dict[int, RunningCrcs]] = {}  # of large strings, by file number and location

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

    def _measure_at(self, location: int, key: bytes) -> tuple[int, int]:
        """Returns the type and value length of one record.

        The result is cached for a large record, because verifying it means reading all of it.
        """
        found = self._measured.get(location)
        if found is None:
            if location & SIZE_MASK == SIZE_MASK and self._bound(location) > ONE_READ_BYTES:
                found = self._running_crcs_at(location, key)[:2]
            if found is None or found[0] == MARKER:
                one = self._record_at(location, key)
                found = one.type, len(one.value)
            if location & SIZE_MASK == SIZE_MASK:
                if len(self._measured) >= _MEASURED_MAX:
                    self._measured.clear()
                self._measured[location] = found
        return found

    def _length_after(self, entry: int, key: bytes) -> int:
        """Returns the string's length after the deltas of a keydir entry; 0 if they change only the expiry."""
        for position in reversed(range(chain.delta_count(entry))):
            location = chain.link_at(entry, position)
            if location in self._lengths:
                return self._lengths[location]
            if location & SIZE_MASK < SIZE_MASK and self._bound(chain.oldest(entry)) <= ONE_READ_BYTES:
                value = self._record_at(location, key).value  # one fetch gets the whole chain
            else:
                [value] = self._read_ranges(key, [(location, 0, LENGTH_BYTES)])
            if value:
                if len(self._lengths) >= _MEASURED_MAX:
                    self._lengths.clear()
                return self._lengths.setdefault(location, length_of(value))
        return 0

    def _read_ranges(self, key: bytes, ranges: list[tuple[int, int, int]]) -> list[bytes]:
        """Returns the verified slice of a record's value for each (location, start, stop), with one fetch for all."""
        extents: list[tuple[int, int, int]] = []
        checks: list[RunningCrcs | None] = []
        for location, start, stop in ranges:
            offset, size, crcs = offset_of(location), self._bound(location), None
            if size > ONE_READ_BYTES:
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

    # --- corruption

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

    def _check_open(self) -> None:
        if self.closed:
            raise Failed(f"{self.path} is closed")
