"""The format of data files: a file header, followed without gaps by frames that each hold one atomic batch.

`respkv.storage.record` has the format of the records. All integers are little endian. The file header has 64 bytes:

| offset | bytes | field      | meaning                                                                          |
| ------ | ----- | ---------- | -------------------------------------------------------------------------------- |
| 0      | 8     | magic      | `RKVDATA1`                                                                       |
| 8      | 8     | salt       | random, the same in all files of a directory; part of every frame's checksum     |
| 16     | 8     | first_id   | the first file id that this file covers; a merge result may cover several        |
| 24     | 8     | last_id    | the last file id that this file covers                                           |
| 32     | 8     | base_index | the index of the last frame before this file                                     |
| 40     | 4     | generation | 0 as written by commits, incremented by each merge                               |
| 44     | 16    | -          | zero                                                                             |
| 60     | 4     | crc        | crc32 of the preceding 60 bytes                                                  |

A frame header has 48 bytes and is followed by `body_bytes` of records:

| offset | bytes | field        | meaning                                                                        |
| ------ | ----- | ------------ | ------------------------------------------------------------------------------ |
| 0      | 4     | magic        | `RKVB` for a batch; `RKVS` for the seal, an empty frame that ends a full file  |
| 4      | 4     | crc          | crc32 of the next 40 bytes, seeded with the file's seed plus the frame offset  |
| 8      | 8     | body_bytes   | the size of the records                                                        |
| 16     | 8     | index        | the index in the caller's log whose effects the frame holds; never decreases   |
| 24     | 8     | term         | the term at that index, stored for the caller                                  |
| 32     | 8     | clock_ms     | the caller's clock at that index, stored for the caller                        |
| 40     | 8     | synced_index | the highest index known to be durable when this frame was written              |

The seed is the crc32 of the salt, file ids and generation. A frame is therefore valid at only one offset of one file,
and a client cannot store a value that crash recovery would mistake for a frame.

A frame is complete if its header is valid and its records, each with a valid checksum, fill its body exactly.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple

from respkv.fileio.checksum import crc32
from respkv.fileio.reader import AHEAD_BYTES, Contents

FILE_HEAD_BYTES = 64
FRAME_HEAD_BYTES = 48
FILE_MAGIC = b"RKVDATA1"
BATCH_MAGIC = b"RKVB"
SEAL_MAGIC = b"RKVS"

_FILE_HEAD = Struct("<8sQQQQI16x")
_FRAME_HEAD = Struct("<4sI5Q")
_FRAME_FIELDS = Struct("<5Q")
_SEED = Struct("<4Q")
_U32 = Struct("<I")


class FileHead(NamedTuple):
    """The header of a data file."""

    salt: int
    first_id: int
    last_id: int
    base_index: int
    generation: int

    def encode(self) -> bytes:
        salt, first_id, last_id, base_index, generation = self
        data = _FILE_HEAD.pack(FILE_MAGIC, salt, first_id, last_id, base_index, generation)
        return data + _U32.pack(crc32(data))

    @classmethod
    def decode(cls, data: bytes) -> FileHead | None:
        """Decodes the header in the first 64 bytes of `data`, or returns None if it is invalid."""
        if len(data) < FILE_HEAD_BYTES or crc32(data[:60]) != _U32.unpack_from(data, 60)[0]:
            return None
        return cls.decode_unverified(data) if data[: len(FILE_MAGIC)] == FILE_MAGIC else None

    @classmethod
    def decode_unverified(cls, data: bytes) -> FileHead:
        """Decodes a header that may be corrupt or incomplete."""
        return cls(*_FILE_HEAD.unpack_from(bytes(data[:FILE_HEAD_BYTES]).ljust(FILE_HEAD_BYTES, b"\0"))[1:])

    @classmethod
    def recover_salt(cls, data: bytes) -> int:
        """Returns the salt in a corrupt header. If one byte of it has changed, the checksum shows which."""
        stored = cls.decode_unverified(data)
        salts = (stored.salt ^ (change << shift) for shift in range(0, 64, 8) for change in range(1, 256))
        return next((salt for salt in salts if stored._replace(salt=salt).encode()[60:] == data[60:64]), stored.salt)

    @property
    def seed(self) -> int:
        """The initial value for the checksums of this file's frame headers."""
        return crc32(_SEED.pack(self.salt, self.first_id, self.last_id, self.generation))


class Frame(NamedTuple):
    """A decoded frame header at `offset`. The frame's body is `buffer[body_start:body_end]`."""

    offset: int
    is_seal: bool
    body_start: int
    body_end: int
    index: int  # type: ignore[assignment]  # shadows the unused tuple.index
    term: int
    clock_ms: int
    synced_index: int


def encode_head(
    seed: int,
    offset: int,
    body_bytes: int,
    index: int,
    term: int,
    clock_ms: int,
    synced_index: int,
    magic: bytes = BATCH_MAGIC,
) -> bytes:
    """Encodes the header of a frame to be written at `offset` of a file with this seed."""
    fields = _FRAME_FIELDS.pack(body_bytes, index, term, clock_ms, synced_index)
    return magic + _U32.pack(crc32(fields, seed + offset & 0xFFFFFFFF)) + fields


def decode_head(buffer: Contents | bytes, seed: int, offset: int, end: int) -> Frame | None:
    """Decodes the frame header at `offset`. Returns None if it is invalid or the frame extends beyond `end`."""
    body_start = offset + FRAME_HEAD_BYTES
    if body_start > end:
        return None
    head = buffer[offset:body_start]
    magic, crc, body_bytes, index, term, clock_ms, synced_index = _FRAME_HEAD.unpack(head)
    if crc32(head[8:], seed + offset & 0xFFFFFFFF) != crc or magic not in (BATCH_MAGIC, SEAL_MAGIC):
        return None
    body_end = body_start + body_bytes
    if body_end > end:
        return None
    return Frame(offset, magic == SEAL_MAGIC, body_start, body_end, index, term, clock_ms, synced_index)


def frames(buffer: Contents | bytes, seed: int, start: int, end: int) -> Iterator[Frame]:
    """Yields the consecutive frames in `buffer[start:end]` up to the first invalid header. Bodies are not verified."""
    while (frame := decode_head(buffer, seed, start, end)) is not None:
        yield frame
        start = frame.body_end


def find_headers(buffer: Contents | bytes, seed: int, start: int, end: int) -> Iterator[Frame]:
    """Yields every valid frame header that begins in `start..end`, so that crash recovery can see past a bad frame.

    Bodies are neither verified nor skipped. A header whose body is cut off is included, since it was written.
    """
    prefix = BATCH_MAGIC[:3]
    end = min(end, len(buffer) - FRAME_HEAD_BYTES + 1)
    for first in range(start, end, AHEAD_BYTES):
        chunk = buffer[first : min(first + AHEAD_BYTES, end) + len(prefix) - 1]
        for match in re.finditer(prefix, chunk):
            if (frame := decode_head(buffer, seed, first + match.start(), 1 << 64)) is not None:
                yield frame
