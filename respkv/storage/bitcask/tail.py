"""The tail cache: an in-memory copy of the newest bytes of the data file that is being appended to.

A read soon after a write then needs neither a system call nor a checksum.
"""

from __future__ import annotations

import mmap
from typing import Final

from respkv.storage.bitcask.keydir import NUMBER_SHIFT
from respkv.storage.columns import OFFSET_SHIFT

_BYTES_MIN: Final = mmap.PAGESIZE


class Tail:
    """A ring buffer whose size is the largest power of two within `limit_bytes`, or 0 if that is less than a memory
    page.

    The byte at `offset` of the file is at `offset & mask` of `ring`. If a record wraps around, slicing the ring returns
    fewer bytes than the record has, and the caller must read it from the file.

    Attributes:
        least, end: the range of keydir locations that the cache holds.
    """

    __slots__ = ("end", "least", "mask", "ring")

    def __init__(self, limit_bytes: int) -> None:
        size = 1 << limit_bytes.bit_length() - 1 if limit_bytes >= _BYTES_MIN else 0
        self.mask = size - 1
        private = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        self.ring = mmap.mmap(-1, size, flags=private) if size else b""  # pages are allocated on first use
        self.least = self.end = 0

    def append(self, number: int, offset: int, data: bytes) -> None:
        """Caches the records `data`, which were just appended at `offset` of file `number`."""
        ring, size = self.ring, self.mask + 1
        if len(data) > size or isinstance(ring, bytes):
            self.skip(number, offset + len(data))
            return
        at = offset & self.mask
        available = size - at
        if len(data) <= available:
            ring[at : at + len(data)] = data
        else:
            ring[at:] = data[:available]
            ring[: len(data) - available] = data[available:]
        start = number << NUMBER_SHIFT
        if self.end != start + (1 << NUMBER_SHIFT):  # another file
            self.least, self.end = start | offset << OFFSET_SHIFT, start + (1 << NUMBER_SHIFT)
        oldest = offset + len(data) - size
        if oldest > 0 and (least := start | oldest << OFFSET_SHIFT) > self.least:
            self.least = least

    def skip(self, number: int, offset: int) -> None:
        """Empties the cache, which then continues at `offset` of file `number`. Call it for a write that is not
        cached."""
        start = number << NUMBER_SHIFT
        self.least, self.end = start | offset << OFFSET_SHIFT, start + (1 << NUMBER_SHIFT)
