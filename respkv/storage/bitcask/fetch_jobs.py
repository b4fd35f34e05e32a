"""The jobs that look for a key's records in the kernel's cache, and bring them there (`respkv.storage.fetching`)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from respkv.fileio.disk import Disk

STEP_BYTES: Final = 1 << 20
_PROBED_BYTES_MAX: Final = 64 << 10


def are_cached(disk: Disk, extents: list[tuple[int, int, int]]) -> bool:
    """Probes each (descriptor, offset, size) until one misses. Of a large extent, it checks only samples."""
    for fd, offset, size in extents:
        if size <= _PROBED_BYTES_MAX:
            if disk.read_cached(fd, size, offset) is None:
                return False
        elif any(disk.read_cached(fd, 1, offset + at) is None for at in (*range(0, size, STEP_BYTES), size - 1)):
            return False
    return True


def read_extents(disk: Disk, extents: list[tuple[int, int, int]]) -> Iterator[None]:
    """Reads each (descriptor, offset, size). Raises `OSError`, or `EOFError` in a truncated file."""
    for fd, offset, size in extents[1:]:  # so that the records of a chain are read in parallel
        disk.prefetch(fd, offset, min(size, STEP_BYTES))
    for fd, offset, size in extents:
        for at in range(0, size, STEP_BYTES):
            step_bytes = min(STEP_BYTES, size - at)
            if len(disk.read(fd, step_bytes, offset + at)) < step_bytes:
                raise EOFError
            yield
