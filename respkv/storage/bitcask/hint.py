"""Hint files: the keys and record locations of one sealed data file, so that startup skips the values.

A hint can be rebuilt from its data file at any time. It is trusted only if both of its checksums are valid and its
*seed*, a checksum of the data file's identity, matches that file; otherwise the data file is scanned.

The layout is columnar, so that loading takes a few passes in C. All integers are little endian.

| bytes          | field                          | meaning                                                       |
| -------------- | ------------------------------ | ------------------------------------------------------------- |
| 8              | magic                          | `RKVHINT1`                                                    |
| 4              | head crc                       | crc32 of the rest of the header, up to the first column       |
| 4              | column crc                     | crc32 of all columns                                          |
| 4              | seed                           | the checksum of the data file's identity                      |
| 4              | cleared                        | 1 if the file clears all keys; only later records are listed  |
| 8              | data_bytes                     | the length of the data file                                   |
| 8 each         | index, term, clock_ms          | Raft index, term and timestamp of the data file's last frame  |
| 8              | put_bytes                      | the size of all its records that have a value                 |
| 8              | tombstone_bytes                | the size of its tombstones and clears                         |
| 8 each         | rows, specials, key_blob_bytes | the lengths of the columns                                    |
| 8 x rows       | extents                        | `offset << 12 | min(size, 4095)`, in file order               |
| 4 x rows       | key lengths                    |                                                               |
| 8 x specials   | special rows                   | the numbers of the special rows, ascending                    |
| 8 x specials   | special expiry                 | i64 expire_ms of each, as in its record; -2^63 for a          |
|                |                                | tombstone, and -2^63 + 1 for a clear with a key               |
| key_blob_bytes | keys                           | concatenated                                                  |

A *hint row* describes one record. It is *special* if that record has an expiry, deletes keys or is a delta.

A key may be listed several times; its last row wins. Overwritten rows are listed too, because the record that overwrote
them may not be durable yet.
"""

from __future__ import annotations

import re
import sys
from array import array
from bisect import bisect_left
from collections import deque
from itertools import accumulate, compress, count, repeat
from operator import sub
from pathlib import Path
from struct import Struct

import structlog

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.storage import record
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.frame import FRAME_HEAD_BYTES
from respkv.storage.bitcask.hint_rows import SLICE_ROWS, HintRows
from respkv.storage.bitcask.key_log import ListedFrame
from respkv.storage.bitcask.keydir import locate_all
from respkv.storage.bitcask.loading import KeydirLoader
from respkv.storage.bitcask.packed_leaf import split_keys
from respkv.storage.bitcask.sizes import RecordSizes
from respkv.storage.bitcask.slices import Steps, Task
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK, Records

log = structlog.get_logger(__name__)

MAGIC = b"RKVHINT1"
_HEAD = Struct("<8sIIII6Q3Q")
_COLUMN_CRC = Struct("<I")
_SUMMED = Struct("<II6Q3Q")


def _little_endian(column: array[int]) -> array[int]:
    """Converts a column between native and little-endian byte order, in either direction."""
    if sys.byteorder == "little":
        return column
    column = column[:]
    column.byteswap()
    return column


class Hint:
    """The content of one hint file. To build one, pass the records of a data file to `add` in order."""

    __slots__ = (
        "_blob",
        "_expiries",
        "_extents",
        "_lengths",
        "_special_rows",
        "cleared",
        "clock_ms",
        "data_bytes",
        "index",
        "put_bytes",
        "sizes",
        "term",
        "tombstone_bytes",
    )

    def __init__(self) -> None:
        self.cleared = False
        self.data_bytes = self.index = self.term = self.clock_ms = 0
        self.put_bytes = self.tombstone_bytes = 0
        self.sizes = RecordSizes()
        self._reset()

    def _reset(self) -> None:
        self._extents = array("Q")
        self._lengths = array("I")
        self._special_rows = array("Q")
        self._expiries = array("q")
        self._blob = bytearray()

    def copy_sizes_to(self, file: DataFile) -> None:
        """Sets the record count, record sizes and byte totals of `file`, which this hint describes."""
        file.rows = len(self)
        file.sizes = self.sizes
        file.put_bytes = self.put_bytes
        file.tombstone_bytes = self.tombstone_bytes

    def __len__(self) -> int:
        """The number of rows."""
        return len(self._extents)

    @property
    def size_bytes(self) -> int:
        """The size of the columns on disk."""
        return 12 * len(self._extents) + 16 * len(self._special_rows) + len(self._blob)

    def add(self, record_type: int, expire_ms: int, key: bytes, offset: int, size: int) -> None:
        """Adds one record, which the caller has verified."""
        if record_type == record.CLEAR and not key:
            self._reset()
            self.cleared = True
            self.tombstone_bytes += size
            return
        if record_type in (record.TOMBSTONE, record.CLEAR):
            self.tombstone_bytes += size
            expire_ms = record.TOMBSTONE_FIELD if record_type == record.TOMBSTONE else record.CLEAR_FIELD
        else:
            self.put_bytes += size
        if expire_ms:
            self._special_rows.append(len(self._extents))
            self._expiries.append(expire_ms)
        if size >= SIZE_MASK:
            self.sizes.add(offset, (size,))
        self._extents.append(offset << OFFSET_SHIFT | min(size, SIZE_MASK))
        self._lengths.append(len(key))
        self._blob += key

    def extend(self, records: Records) -> None:
        """Adds several records, which the caller has verified."""
        if records.specials:
            types, expiries = zip(*records.specials.values(), strict=True)
            if record.TOMBSTONE in types or record.CLEAR in types:
                for row in records.rows():
                    self.add(*row)
                return
            self._special_rows.extend(map(len(self).__add__, compress(records.specials, expiries)))
            self._expiries.extend(filter(None, expiries))
        self.put_bytes += records.size
        self.sizes.add(records.starts[0], map(sub, records.starts[1:], records.starts))
        self._extents.extend(records.extents())
        self._lengths.extend(map(len, records.keys))
        self._blob += b"".join(records.keys)

    def extend_listed(self, frame: ListedFrame) -> None:
        """Adds the records of a frame, which the caller has verified."""
        fields, offset = frame.fields, frame.offset + FRAME_HEAD_BYTES
        if fields and min(fields) <= record.CLEAR_FIELD:
            for row in frame.rows():
                self.add(*row)
            return
        if fields:
            self._special_rows.fromlist(list(compress(count(len(self)), fields)))
            self._expiries.fromlist(list(filter(None, fields)))
        self.put_bytes += (size_bytes := sum(frame.sizes))
        if size_bytes >= SIZE_MASK and max(frame.sizes) >= SIZE_MASK:
            self.sizes.add(offset, frame.sizes)
        self._extents.fromlist(list(locate_all(0, offset, frame.sizes)))
        self._lengths.fromlist(list(map(len, frame.keys)))
        self._blob += b"".join(frame.keys)

    def finish(self, data_bytes: int, index: int, term: int, clock_ms: int) -> None:
        """Records the length of the sealed data file, and the Raft index, term and timestamp of its last frame."""
        self.data_bytes, self.index, self.term, self.clock_ms = data_bytes, index, term, clock_ms

    def keys_and_extents(self, start_row: int, start_byte: int, count: int) -> tuple[list[bytes], array[int], int]:
        """Returns the keys and extents of up to `count` rows, and the end of their keys in the key column.

        `start_byte` is the offset of the first key in that column.
        """
        lengths = self._lengths[start_row : start_row + count]
        end_byte = start_byte + sum(lengths)
        keys = list(split_keys(self._blob[start_byte:end_byte], lengths))
        return keys, self._extents[start_row : start_row + count], end_byte

    def deleting_rows(self) -> dict[int, int]:
        """Returns the record type of each tombstone, and of each clear with a key, by row number."""
        specials = zip(self._special_rows, self._expiries, strict=True)
        return {row: record.DELETING_TYPES[field] for row, field in specials if field in record.DELETING_TYPES}

    def load_columns(self, columns: memoryview, rows: int, specials: int) -> None:
        """Loads the columns of a hint file whose lengths have been validated."""
        ends = list(accumulate((8 * rows, 4 * rows, 8 * specials, 8 * specials)))
        starts = [0, *ends]
        for column, start, end in zip(
            (self._extents, self._lengths, self._special_rows, self._expiries), starts, ends, strict=False
        ):
            column.frombytes(columns[start:end])
            if sys.byteorder != "little":
                column.byteswap()
        self._blob = bytearray(columns[ends[-1] :])
        self._derive_sizes(bytes(columns[: 8 * rows])[::8])

    def _derive_sizes(self, low_bytes: bytes) -> None:
        """`low_bytes` has the first byte of each extent, in which a search skips most small records."""
        extents, sizes = self._extents, self.sizes
        candidates = map(re.Match.start, re.finditer(b"\xff", low_bytes))
        for row in [row for row in candidates if extents[row] & SIZE_MASK == SIZE_MASK]:
            start = extents[row] >> OFFSET_SHIFT
            end = extents[row + 1] >> OFFSET_SHIFT if row + 1 < len(extents) else self.data_bytes
            sizes.add(start, (end - start,))
        if not sizes.offsets:
            return
        sizes.exact = array("I")
        if not self.cleared:  # otherwise the file may have dead records that are not listed
            total = sum(extent & SIZE_MASK for extent in extents) + sum(sizes.bounds) - SIZE_MASK * len(sizes.bounds)
            sizes.clean_bytes = total - sum(sizes.bound(extents[row]) for row in self.deleting_rows())

    def apply(self, loader: KeydirLoader, number: int) -> None:
        """Updates the keydir as replaying the data file would. `number` identifies that file in the keydir."""
        if self.cleared:
            loader.clear()
        name_start = first_special = 0
        for start in range(0, len(self), SLICE_ROWS):
            lengths = self._lengths[start : start + SLICE_ROWS]
            specials = slice(first_special, bisect_left(self._special_rows, start + SLICE_ROWS))
            fields = self._expiries[specials]
            if len(fields) < len(lengths):
                fields, rows = array("q", [0]) * len(lengths), map(sub, self._special_rows[specials], repeat(start))
                deque(map(fields.__setitem__, rows, self._expiries[specials]), maxlen=0)
            names = self._blob[name_start : name_start + sum(lengths)]
            loader.add(HintRows(number, names, lengths, self._extents[start : start + SLICE_ROWS], fields))
            name_start, first_special = name_start + len(names), specials.stop

    def equals(self, other: Hint) -> bool:
        """Whether both hints have the same content."""
        return all(getattr(self, name) == getattr(other, name) for name in self.__slots__ if name != "sizes")

    def write(self, path: Path, seed: int, disk: Disk) -> Steps:
        """Yields the blocking tasks that write and sync a hint file. The hint must not be modified meanwhile."""
        fd = disk.create(path)
        try:
            yield Task(lambda: self._write(fd, seed, disk), optional=True)
            yield Task(lambda: disk.sync(fd))
        finally:
            disk.close(fd)

    def _write(self, fd: int, seed: int, disk: Disk) -> None:
        columns: list[array[int] | bytearray] = [
            _little_endian(self._extents),
            _little_endian(self._lengths),
            _little_endian(self._special_rows),
            _little_endian(self._expiries),
            self._blob,
        ]
        column_crc = 0
        for column in columns:
            column_crc = crc32(column, column_crc)
        summed = self._checksummed_bytes(column_crc, seed)
        disk.write(fd, MAGIC + crc32(summed).to_bytes(4, "little") + summed, 0)
        offset = _HEAD.size
        for column in columns:
            data = memoryview(column).cast("B")
            if data:
                disk.write(fd, data, offset)
                offset += len(data)

    def _checksummed_bytes(self, column_crc: int, seed: int) -> bytes:
        last_frame = (self.data_bytes, self.index, self.term, self.clock_ms)
        sizes = (self.put_bytes, self.tombstone_bytes, len(self._extents), len(self._special_rows), len(self._blob))
        return _COLUMN_CRC.pack(column_crc) + _SUMMED.pack(seed, self.cleared, *last_frame, *sizes)


def verify(file: DataFile) -> Steps:
    """Stops using the hint of `file` if it is missing or corrupt. An unreadable one would fail every snapshot."""
    is_intact: list[bool] = []
    yield Task(lambda: is_intact.append(_read_valid(file.hint_path, file) is not None))
    if not all(is_intact):
        log.warning("hint_not_usable", file=str(file.hint_path))
        file.hinted = False


def read(path: Path, file: DataFile) -> Hint | None:
    """Loads the hint of `file`, or returns None if it is missing, corrupt or belongs to another file."""
    if (data := _read_valid(path, file)) is None:
        return None
    cleared, *numbers = _HEAD.unpack_from(data)[4:]
    hint = Hint()
    hint.cleared = bool(cleared)
    hint.finish(*numbers[:4])
    hint.put_bytes, hint.tombstone_bytes, rows, specials = numbers[4:8]
    hint.load_columns(memoryview(data)[_HEAD.size :], rows, specials)
    return hint


def _read_valid(path: Path, file: DataFile) -> bytes | None:
    try:
        data = path.read_bytes()
    except OSError:
        return None
    if len(data) < _HEAD.size:
        return None
    magic, head_crc, column_crc, seed, *_, rows, specials, blob_bytes = _HEAD.unpack_from(data)
    view = memoryview(data)
    is_valid = (
        magic == MAGIC
        and crc32(view[12 : _HEAD.size]) == head_crc
        and seed == file.seed
        and len(data) == _HEAD.size + 12 * rows + 16 * specials + blob_bytes
        and crc32(view[_HEAD.size :]) == column_crc
    )
    return data if is_valid else None
