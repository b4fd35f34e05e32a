"""Parses and verifies records in bulk, as columns, so that scanning a file costs no more than writing it.

To verify a record is to check its CRC. Hint file generation, merges, integrity checks and crash recovery all read their
records through this module.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from operator import sub
from struct import Struct
from typing import NamedTuple

from respkv.fileio.checksum import crc32
from respkv.fileio.reader import Contents
from respkv.storage import record
from respkv.storage.record import CRC_RESIDUE, HEADER_BYTES, OVERHEAD_BYTES, PLAIN, BadRecord

PIECE_BYTES = 32 << 10
"""The bytes parsed at a time, which take about 2 ms for the smallest records."""
LARGE_BYTES = 1 << 20
"""Records of at least this size are verified and copied outside the event loop."""

OFFSET_SHIFT = 12
SIZE_MASK = 4095

Row = tuple[int, int, bytes, int, int]
"""One record: type, expire_ms, key, offset, size."""

_LENGTHS = Struct("<II")
_LENGTHS_AT = 9
_TYPE_AND_EXPIRY = Struct("<Bq").unpack_from


class Records(NamedTuple):
    """A sequence of adjacent records.

    Attributes:
        keys: the key of each record.
        starts: the file offset of each record, followed by the end of the last one.
        specials: (type, expire_ms) by index in `keys`, for every record that is not a string without expiry.
    """

    keys: list[bytes]
    starts: list[int]
    specials: dict[int, tuple[int, int]]

    @property
    def size(self) -> int:
        """The total size of the records in bytes."""
        return self.starts[-1] - self.starts[0]

    @property
    def is_large(self) -> bool:
        """Whether this is a single large record, which `read_records` has not verified."""
        return len(self.keys) == 1 and self.size >= LARGE_BYTES

    def extents(self) -> list[int]:
        """Returns the extent of each record as `offset << 12 | size`, with the size capped at 4095.

        This is a keydir location without the file number.
        """
        sizes = list(map(sub, self.starts[1:], self.starts))
        if sizes and max(sizes) > SIZE_MASK:
            sizes = [min(size, SIZE_MASK) for size in sizes]
        return [start << OFFSET_SHIFT | size for start, size in zip(self.starts, sizes, strict=False)]

    def row(self, position: int) -> Row:
        record_type, expire_ms = self.specials.get(position, (record.STRING, 0))
        start = self.starts[position]
        return record_type, expire_ms, self.keys[position], start, self.starts[position + 1] - start

    def rows(self) -> list[Row]:
        return [self.row(position) for position in range(len(self.keys))]


def read_records(buffer: Contents | bytes, start: int, end: int) -> Iterator[Records]:
    """Yields the verified records that fill `buffer[start:end]`, a chunk at a time.

    A large record is yielded alone and unverified: the caller must verify it before using it or continuing. Raises
    `BadRecord` for the first record that is corrupt or extends beyond `end`.
    """
    while start < end:
        data = buffer[start : min(start + PIECE_BYTES, end)]
        records = _parse_chunk(data, start)
        if not records.keys:  # the first record is longer than the chunk, or incomplete
            size = record.size_at(data, 0) if len(data) >= OVERHEAD_BYTES else OVERHEAD_BYTES
            if start + size > end:
                raise BadRecord(start)
            large = size >= LARGE_BYTES
            records = _large(buffer, start, size) if large else _parse_chunk(buffer[start : start + size], start)
        yield records
        start = records.starts[-1]


def read_all(buffer: Contents | bytes, start: int, end: int) -> list[Records]:
    """Returns the records that fill `buffer[start:end]`, all verified, including large ones.

    Raises `BadRecord` if one is invalid.
    """
    found = []
    for records in read_records(buffer, start, end):
        if records.is_large and not record.intact(buffer, records.starts[0], records.size):
            raise BadRecord(records.starts[0])
        found.append(records)
    return found


def _parse_chunk(data: bytes, at: int) -> Records:
    """Parses the complete records at the start of `data`, whose file offset is `at`.

    Raises `BadRecord` if one is invalid.
    """
    starts: list[int] = []
    key_ends: list[int] = []
    unpack, end, last = _LENGTHS.unpack_from, len(data), len(data) - OVERHEAD_BYTES
    start = 0
    while start <= last:
        key_bytes, value_bytes = unpack(data, start + _LENGTHS_AT)
        after = start + OVERHEAD_BYTES + key_bytes + value_bytes
        if after > end:
            break
        starts.append(start)
        key_ends.append(HEADER_BYTES + key_bytes)
        start = after
    starts.append(start)
    records = [data[first:after] for first, after in pairwise(starts)]
    checksums = list(map(crc32, records))
    if checksums.count(CRC_RESIDUE) < len(records):
        bad = next(position for position, checksum in enumerate(checksums) if checksum != CRC_RESIDUE)
        raise BadRecord(at + starts[bad])
    return Records(
        [one[HEADER_BYTES:key_end] for one, key_end in zip(records, key_ends, strict=True)],
        [at + start for start in starts],
        {position: _TYPE_AND_EXPIRY(one) for position, one in enumerate(records) if not one.startswith(PLAIN)},
    )


def row_at(buffer: Contents | bytes, at: int, offset: int, size: int) -> Row:
    """Returns (type, expire_ms, key, offset, size) for the record at `buffer[at:]`, given its file offset and size."""
    record_type, expire_ms, key_bytes, _ = record.header_at(buffer, at)
    return record_type, expire_ms, buffer[at + HEADER_BYTES : at + HEADER_BYTES + key_bytes], offset, size


def _large(buffer: Contents | bytes, start: int, size: int) -> Records:
    record_type, expire_ms, key, _, _ = row_at(buffer, start, start, size)
    is_plain = (record_type, expire_ms) == (record.STRING, 0)
    return Records([key], [start, start + size], {} if is_plain else {0: (record_type, expire_ms)})
