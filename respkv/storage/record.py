"""The record format: one key with its value, or a deletion.

All integers are little endian.

| offset | bytes       | field       | meaning                                                                   |
| ------ | ----------- | ----------- | ------------------------------------------------------------------------- |
| 0      | 1           | type        | 0 tombstone, 1 string, 2..254 other data types, 255 clear                 |
| 1      | 8           | expire_ms   | i64, milliseconds since the epoch; 0: no expiry; negative: a delta,       |
|        |             |             | which changes part of the value (`respkv.storage.delta`)                  |
| 9      | 4           | key_bytes   | u32                                                                       |
| 13     | 4           | value_bytes | u32                                                                       |
| 17     | key_bytes   | key         |                                                                           |
|        | value_bytes | value       | empty in a tombstone and in a clear                                       |
|        | 4           | crc         | crc32 (zlib) of all preceding bytes                                       |

The checksum comes last so that one `crc32` call verifies a whole record: the CRC of any data followed by its own CRC is
the constant `CRC_RESIDUE`. A clear with an empty key deletes every key written before it; a clear with a key deletes
only the keys in that key's bucket group.

This module only encodes and decodes records. The layout of data files is defined elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from struct import Struct
from typing import NamedTuple

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.fileio.checksum import crc32
from respkv.fileio.reader import AHEAD_BYTES, Contents

TOMBSTONE = 0
STRING = 1
CLEAR = 255

HEADER_BYTES = 17
TRAILER_BYTES = 4
OVERHEAD_BYTES = HEADER_BYTES + TRAILER_BYTES
CRC_RESIDUE = 0x2144DF1C
"""`crc32(record)` of every intact record."""

PLAIN = b"\x01" + bytes(8)
"""The first bytes of the record of a *plain string*, which is one without expiry."""

KEY_BYTES_MAX = VALUE_BYTES_MAX = 0xFFFFFFFF

TOMBSTONE_FIELD = -(1 << 63)
CLEAR_FIELD = TOMBSTONE_FIELD + 1
"""These two values mark a tombstone and a clear in `Columns.fields`, which otherwise holds `expire_ms`."""
DELETING_FIELDS = {TOMBSTONE: TOMBSTONE_FIELD, CLEAR: CLEAR_FIELD}
DELETING_TYPES = {field: record_type for record_type, field in DELETING_FIELDS.items()}

MARKER = 253
MARKER_VALUE = b"\0respkv: the value is lost"
"""The type and value of a marker (`respkv.storage.unreadable`). A user of `Bitcask` may store other values with this
type."""

_HEADER = Struct("<BqII")
_PLAIN_HEADER = Struct("<9sII")
_CRC = Struct("<I")


class Columns(NamedTuple):
    """Encoded, concatenated `records`, with parallel lists of the bucket, key and size in bytes of each.

    `fields` holds each record's `expire_ms`, or `TOMBSTONE_FIELD` or `CLEAR_FIELD`; clears must come first. It is empty
    if all records are strings without expiry.
    """

    buckets: list[int]
    keys: list[bytes]
    sizes: list[int]
    records: bytes
    fields: Sequence[int] = ()


class Record(NamedTuple):
    """The stored type, expiry and value of a key. `expire_ms` is 0 for no expiry, and may be in the past."""

    type: int
    expire_ms: int
    value: bytes


make_record: Callable[[tuple[int, int, bytes]], Record] = partial(tuple.__new__, Record)
"""Like `Record._make`, for per-command paths: it makes no Python call, and takes two thirds as long as `Record()`."""


class BadRecord(Exception):
    """The bytes at `offset` of the buffer being parsed are not a valid record."""

    def __init__(self, offset: int) -> None:
        super().__init__(offset)
        self.offset = offset


def encode(record_type: int, expire_ms: int, key: bytes, value: bytes) -> bytes:
    """Encodes one record of any type. Raises `struct.error` if a field is out of range."""
    head = _HEADER.pack(record_type, expire_ms, len(key), len(value))
    return b"".join((head, key, value, _CRC.pack(crc32(value, crc32(key, crc32(head))))))


def encode_in_parts(
    record_type: int, expire_ms: int, key: bytes, value_bytes: int, chunks: Iterable[bytes]
) -> Iterator[bytes]:
    """Encodes one record whose value is the concatenation of `chunks`. The last part is the checksum."""
    head = _HEADER.pack(record_type, expire_ms, len(key), value_bytes) + key
    crc = crc32(head)
    yield head
    for chunk in chunks:
        crc = crc32(chunk, crc)
        yield chunk
    yield _CRC.pack(crc)


def encode_puts(keys: Sequence[bytes], values: Sequence[bytes]) -> tuple[list[int], bytes]:
    """Encodes records that set each of `keys` to the corresponding string in `values`, without expiry.

    Returns the size of each record in bytes, and the concatenated records. If a key repeats, its last record wins.
    """
    count, key_sizes, value_sizes = len(keys), list(map(len, keys)), list(map(len, values))
    heads: Iterable[bytes]
    # Uniform sizes are common.
    if count and key_sizes.count(key_sizes[0]) == value_sizes.count(value_sizes[0]) == count:
        heads = repeat(_PLAIN_HEADER.pack(PLAIN, key_sizes[0], value_sizes[0]), count)
        sizes = [OVERHEAD_BYTES + key_sizes[0] + value_sizes[0]] * count
    else:
        heads = map(_PLAIN_HEADER.pack, repeat(PLAIN), key_sizes, value_sizes)
        sizes = [OVERHEAD_BYTES + key + value for key, value in zip(key_sizes, value_sizes, strict=True)]
    return sizes, _join(heads, keys, values)


def encode_all(
    keys: Sequence[bytes], types: Sequence[int], expiries: Sequence[int], values: Sequence[bytes]
) -> tuple[list[int], bytes]:
    """Like `encode_puts`, but for records of any type and with the `expire_ms` fields in `expiries`."""
    key_sizes, value_sizes = list(map(len, keys)), list(map(len, values))
    sizes = [OVERHEAD_BYTES + key + value for key, value in zip(key_sizes, value_sizes, strict=True)]
    return sizes, _join(map(_HEADER.pack, types, expiries, key_sizes, value_sizes), keys, values)


def _join(heads: Iterable[bytes], keys: Sequence[bytes], values: Sequence[bytes]) -> bytes:
    """Builds the records from their headers, keys and values, appends their checksums, and concatenates them."""
    bodies = list(map(b"".join, zip(heads, keys, values, strict=True)))
    parts: list[bytes] = bodies * 2  # preallocated: bodies and checksums alternate
    parts[::2] = bodies
    parts[1::2] = map(_CRC.pack, map(crc32, bodies))
    return b"".join(parts)


class LargeRecord:
    """The record of a large string without expiry, whose value is kept and written in chunks to avoid copying it."""

    __slots__ = ("_head", "_value", "_value_bytes")

    def __init__(
        self, key: bytes, value: list[memoryview], chunk_bytes: int = DEFAULT_TUNABLES.value_chunk_bytes
    ) -> None:
        self._value = [part[at : at + chunk_bytes] for part in value for at in range(0, len(part), chunk_bytes)]
        self._value_bytes = sum(map(len, value))
        self._head = _PLAIN_HEADER.pack(PLAIN, len(key), self._value_bytes) + key

    def __len__(self) -> int:
        return len(self._head) + self._value_bytes + TRAILER_BYTES

    @property
    def sizes(self) -> list[int]:
        """The size of each part that iteration yields."""
        return [len(self._head), *map(len, self._value), TRAILER_BYTES]

    def __iter__(self) -> Iterator[bytes | memoryview]:
        """Yields the record's parts in order, computing the checksum incrementally to spread its cost."""
        crc = crc32(self._head)
        yield self._head
        for part in self._value:
            crc = crc32(part, crc)
            yield part
        yield _CRC.pack(crc)

    def __bytes__(self) -> bytes:
        return b"".join(self)

    @property
    def value(self) -> bytes:
        return b"".join(self._value)


def pieces_of(
    parts: Iterable[bytes | memoryview | LargeRecord], slice_bytes: int
) -> Iterator[list[bytes | memoryview]]:
    """Yields the bytes of `parts` in order, grouped into lists of about `slice_bytes`."""
    pieces: list[bytes | memoryview] = []
    size = 0
    for part in parts:
        for piece in part if isinstance(part, LargeRecord) else (part,):
            pieces.append(piece)
            size += len(piece)
            if size >= slice_bytes:
                yield pieces
                pieces, size = [], 0
    yield pieces


def contents(record: bytes, key: bytes) -> Record | None:
    """Decodes a complete, verified record. Returns None if its key length differs from that of `key`."""
    record_type, expire_ms, key_bytes, _ = _HEADER.unpack_from(record)
    if key_bytes != len(key):
        return None
    return make_record((record_type, expire_ms, record[HEADER_BYTES + key_bytes : -TRAILER_BYTES]))


def read(buffer: Contents | bytes, offset: int, end: int) -> tuple[bytes, Record] | None:
    """Returns the key and contents of the record at `offset`, or None if it is corrupt or extends beyond `end`.

    The value is copied only once, whatever its size.
    """
    if offset + OVERHEAD_BYTES > end:
        return None
    head = buffer[offset : offset + HEADER_BYTES]
    record_type, expire_ms, key_bytes, value_bytes = _HEADER.unpack(head)
    value_start = offset + HEADER_BYTES + key_bytes
    value_end = value_start + value_bytes
    if value_end + TRAILER_BYTES > end:
        return None
    key = buffer[offset + HEADER_BYTES : value_start]
    value = buffer[value_start:value_end]
    trailer = buffer[value_end : value_end + TRAILER_BYTES]
    if crc32(value, crc32(key, crc32(head))) != _CRC.unpack(trailer)[0]:
        return None
    return key, Record(record_type, expire_ms, value)


def header_at(buffer: Contents | bytes, offset: int) -> tuple[int, int, int, int]:
    """Returns the unverified type, expire_ms, key_bytes and value_bytes of the record at `offset`."""
    record_type, expire_ms, key_bytes, value_bytes = _HEADER.unpack(buffer[offset : offset + HEADER_BYTES])
    return record_type, expire_ms, key_bytes, value_bytes


def size_at(buffer: Contents | bytes, offset: int) -> int:
    """Returns the size in bytes of the record at `offset`, without verifying its checksum."""
    _type, _expire_ms, key_bytes, value_bytes = header_at(buffer, offset)
    return OVERHEAD_BYTES + key_bytes + value_bytes


def fingerprint_at(buffer: Contents | bytes, offset: int) -> bytes:
    """Returns the 21-byte fingerprint of the record at `offset`: its header and its unverified checksum."""
    _type, _expire_ms, key_bytes, value_bytes = header_at(buffer, offset)
    end = offset + HEADER_BYTES + key_bytes + value_bytes
    return buffer[offset : offset + HEADER_BYTES] + buffer[end : end + TRAILER_BYTES]


def fingerprint_of(key: bytes, found: Record | None) -> bytes:
    """Returns the fingerprint (header and checksum) that `found` has when stored under `key`, or b"" for None."""
    return b"" if found is None else fingerprint_at(encode(found.type, found.expire_ms, key, found.value), 0)


def fingerprint_with(record_type: int, expire_ms: int, key: bytes, value_bytes: int, crc: int) -> bytes:
    """Returns the fingerprint of a record whose checksum `crc` is already known."""
    return _HEADER.pack(record_type, expire_ms, len(key), value_bytes) + _CRC.pack(crc)


def intact(buffer: Contents | bytes, offset: int, size: int) -> bool:
    """Whether the `size` bytes at `offset` are a record with a valid checksum."""
    if size <= AHEAD_BYTES:
        return crc32(buffer[offset : offset + size]) == CRC_RESIDUE
    crc, end = 0, offset + size
    for at in range(offset, end, AHEAD_BYTES):
        crc = crc32(buffer[at : min(at + AHEAD_BYTES, end)], crc)
    return crc == CRC_RESIDUE
