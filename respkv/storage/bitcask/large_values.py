"""Streams a large value from its data file in chunks, and verifies it before the last one."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

from respkv.fileio.checksum import crc32
from respkv.fileio.reader import Read
from respkv.storage.delta import Piece, changed
from respkv.storage.errors import Damaged
from respkv.storage.record import (
    HEADER_BYTES,
    TRAILER_BYTES,
)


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
