"""A buffer-like view of an open file that uses ordinary reads.

It avoids `mmap`, with which an I/O error or a truncated file kills the process with SIGBUS. Here both are reported as
corruption, and are rejected or repaired like any other.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from respkv.system import platform

AHEAD_BYTES = 256 << 10
BLOCK_BYTES: Final = 4096  # the unit in which a disk loses data
_READ_ONCE_BYTES_MIN: Final = 128 << 10  # smaller reads often share pages, which would be read from the disk again

Read = Callable[[int, int, int], bytes]
"""The signature of `os.pread`: descriptor, number of bytes, offset."""


def is_unreadable(error: OSError) -> bool:
    """Whether the error of a read means a bad sector, or a checksum mismatch that the file system has found."""
    return error.errno in (errno.EIO, errno.EBADMSG)


def read_once(fd: int, size_bytes: int, offset: int, read: Read | None = None) -> bytes:
    """Works like `read`, by default `os.pread`, for data that is not worth keeping in the page cache.

    A `read` that is not this module's or the system's, such as that of a simulated disk, is never bypassed.
    """
    if size_bytes >= _READ_ONCE_BYTES_MIN and read in (None, os.pread, read_or_zeros):
        data = platform.read_without_caching(fd, size_bytes, offset)
        if data is not None:
            return data
    return (read or os.pread)(fd, size_bytes, offset)


def read_or_zeros(fd: int, size_bytes: int, offset: int) -> bytes:
    """Works like `os.pread`, but returns zeros for unreadable blocks. `offset` must be the start of a block."""
    try:
        return os.pread(fd, size_bytes, offset)
    except OSError as error:
        if not is_unreadable(error):
            raise
    end = min(offset + size_bytes, os.fstat(fd).st_size)
    if size_bytes <= BLOCK_BYTES:
        return bytes(max(0, end - offset))
    return b"".join(read_or_zeros(fd, min(BLOCK_BYTES, end - at), at) for at in range(offset, end, BLOCK_BYTES))


class Contents:
    """A view of the first `size` bytes of the file `path`, open as `fd`. It supports slicing, `len` and `find`.

    It reads ahead by `ahead_bytes` for sequential scans; 0 disables that. Buffered bytes are not read again, so create
    a new view if the file may have changed. It is not thread-safe. Raises `make_error(path, offset, reason)` for bytes
    that cannot be read.
    """

    __slots__ = ("_ahead", "_ahead_at", "_ahead_bytes", "_fd", "_make_error", "_path", "_read", "_size")

    def __init__(
        self,
        path: Path,
        fd: int,
        size: int,
        make_error: type[Exception],
        *,
        ahead_bytes: int = AHEAD_BYTES,
        read: Read = os.pread,
    ) -> None:
        self._path = path
        self._fd = fd
        self._size = size
        self._make_error = make_error
        self._ahead_bytes = ahead_bytes
        self._read = read
        self._ahead = b""
        self._ahead_at = 0

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        """Returns a slice, truncated at the end of the file. Both bounds must be given."""
        start, stop = part.start, min(part.stop, self._size)
        at = start - self._ahead_at
        if at < 0 or stop - self._ahead_at > len(self._ahead):
            if stop - start >= self._ahead_bytes:
                return self._fetch(start, stop)
            try:
                self._ahead = self._fetch(start, min(start + self._ahead_bytes, self._size))
            except self._make_error:  # the fault may lie beyond the slice
                self._ahead_bytes = 0  # each read of a bad sector can take seconds
                return self._fetch(start, stop)
            self._ahead_at, at = start, 0
        return self._ahead[at : at + stop - start]

    def buffered(self, start: int) -> bytes:
        """Returns what has been read ahead from `start` on, without reading the file."""
        return self._ahead[start - self._ahead_at :] if start >= self._ahead_at else b""

    def _fetch(self, start: int, stop: int) -> bytes:
        """Reads from the file, repeating short reads (one read returns at most about 2 GiB)."""
        data = b""
        while start + len(data) < stop:
            try:
                piece = self._read(self._fd, stop - start - len(data), start + len(data))
            except OSError as error:
                raise self._make_error(self._path, start, f"it cannot be read: {error.strerror}") from error
            if not piece:
                raise self._make_error(self._path, start + len(data), f"the file ends here instead of at {self._size}")
            data = data + piece if data else piece
        return data

    def find(self, pattern: bytes, start: int, stop: int | None = None) -> int:
        """Returns the offset of the first `pattern` that lies within `start..stop`, or -1."""
        stop = self._size if stop is None else min(stop, self._size)
        while start + len(pattern) <= stop:
            end = min(start + AHEAD_BYTES, stop)
            found = self[start:end].find(pattern)
            if found >= 0:
                return start + found
            start = end - len(pattern) + 1
        return -1
