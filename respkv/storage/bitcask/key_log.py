"""Key logs: a second copy of the keys of a data file that has no hint yet.

A corrupt record cannot be trusted to name its own key. The *key log* lists the keys and sizes in every synced frame, so
that recovery can continue past a corrupt frame, and knows which keys it affects. It also proves that those frames were
durable, and lets recovery verify a frame without parsing it. Each sync appends one block, and the key log is deleted
once the data file has a hint. It is optional: a write that fails is repeated by the next sync, and recovery lists
whatever is missing.

| bytes      | field      | meaning                                                                              |
| ---------- | ---------- | ------------------------------------------------------------------------------------ |
| 4          | crc        | crc32 of the rest of the block, seeded with the data file's seed                     |
| 4          | frames     | the number of frames that the block lists                                            |
| 8          | body_bytes | the size of the body                                                                 |
| 8          | end        | the offset in the data file at which the last of these frames ends                   |
| body_bytes | body       | for each frame, the MessagePack array `[offset, index, term, clock_ms, keys, sizes,  |
|            |            | fields]`, whose last three items are those of `Columns`                              |

All integers in the header are little endian.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.storage import record
from respkv.storage.bitcask.frame import FRAME_HEAD_BYTES
from respkv.storage.columns import Row

_HEAD: Final = Struct("<IQQ")
_CRC_BYTES: Final = 4
_ARRAY_32: Final = b"\xdd"  # MessagePack's header for an array with a 32-bit length


class ListedFrame(msgspec.Struct, array_like=True, gc=False):
    """One frame of a data file, as its key log describes it."""

    offset: int
    index: int
    term: int
    clock_ms: int
    keys: list[bytes]
    sizes: list[int]
    fields: list[int]

    @property
    def end(self) -> int:
        return self.offset + FRAME_HEAD_BYTES + sum(self.sizes)

    def rows(self) -> Iterator[Row]:
        """Yields the records. Every record with a value is given the type of a string."""
        offset = self.offset + FRAME_HEAD_BYTES
        for key, size, field in zip(self.keys, self.sizes, self.fields or [0] * len(self.keys), strict=True):
            yield record.DELETING_TYPES.get(field, record.STRING), field, key, offset, size
            offset += size


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[ListedFrame]).decode


class KeyLog:
    """The key log of the data file whose seed is `seed`. Its methods take its path, because the files may be moved.

    Attributes:
        end: the offset in the data file up to which the blocks so far list its frames.
    """

    def __init__(self, seed: int) -> None:
        self.end = 0
        self._seed = seed
        self._frames: list[bytes] = []  # those of the next block, encoded
        self._length = 0  # of the blocks that are durable
        self._unwritten = b""  # the blocks after those

    def load(self, path: Path) -> None:
        """Continues after the intact blocks of an existing key log."""
        for _, body, end in self._blocks(_read(path)):
            self._length += _CRC_BYTES + _HEAD.size + len(body)
            self.end = end

    def add(
        self,
        offset: int,
        index: int,
        term: int,
        clock_ms: int,
        keys: list[bytes],
        sizes: list[int],
        fields: Sequence[int],
    ) -> None:
        """Lists the frame that follows those listed so far."""
        self._frames.append(_encode((offset, index, term, clock_ms, keys, sizes, fields)))

    def prepare_write(self, end: int) -> KeyLogWrite | None:
        """Returns the write of all frames that are listed only in memory, the last of which ends at `end`."""
        if self._frames:
            body = b"".join(self._frames)
            block = _HEAD.pack(len(self._frames), len(body), end) + body
            self._unwritten += crc32(block, self._seed).to_bytes(_CRC_BYTES, "little") + block
            self._frames, self.end = [], end
        return KeyLogWrite(self, self._length, self._unwritten) if self._unwritten else None

    def written_to(self, length: int) -> None:
        if length > self._length:
            self._length, self._unwritten = length, self._unwritten[length - self._length :]

    def frames(self, path: Path) -> Iterator[list[ListedFrame]]:
        """Yields the listed frames in order, a block at a time. It ends early if the key log is corrupt."""
        stored = _read(path)[: self._length]
        blocks = [(count, body) for count, body, _ in self._blocks(stored + self._unwritten)]
        for count, body in [*blocks, (len(self._frames), memoryview(b"".join(self._frames)))]:
            yield _decode(_ARRAY_32 + count.to_bytes(4) + body)

    def _blocks(self, data: bytes) -> Iterator[tuple[int, memoryview, int]]:
        """Yields the number of frames, the body and the `end` of each block before the first invalid one."""
        start, view = 0, memoryview(data)
        while (body_start := start + _CRC_BYTES + _HEAD.size) <= len(data):
            count, body_bytes, end = _HEAD.unpack_from(data, start + _CRC_BYTES)
            stop = body_start + body_bytes
            crc = int.from_bytes(data[start : start + _CRC_BYTES], "little")
            if stop > len(data) or crc32(view[start + _CRC_BYTES : stop], self._seed) != crc:
                return
            yield count, view[body_start:stop], end
            start = stop


class KeyLogWrite:
    """Blocks that are appended to a key log once their frames are durable. Overlapping writes have the same bytes."""

    def __init__(self, key_log: KeyLog, offset: int, blocks: bytes) -> None:
        self._key_log = key_log
        self._offset = offset
        self._blocks = blocks
        self._is_durable = False

    def run(self, path: Path, disk: Disk) -> None:
        """Writes and syncs the blocks, and ignores disk errors. It may run in any thread."""
        with suppress(OSError):
            fd = disk.open(path) if path.exists() else disk.create(path)
            try:
                disk.write(fd, self._blocks, self._offset)
                disk.sync(fd)
            finally:
                disk.close(fd)
            if not self._offset:
                disk.sync_dir(path.parent)
            self._is_durable = True

    def finish(self) -> None:
        """Records the result of `run`. Call it in the thread that uses the `Bitcask`."""
        if self._is_durable:
            self._key_log.written_to(self._offset + len(self._blocks))


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
