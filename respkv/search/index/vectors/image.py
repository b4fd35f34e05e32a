"""A *graph image* is a graph's file in usearch's format: a matrix with the vector of each node, and then the links.

usearch writes and loads an image in one call that holds the GIL, at about a millisecond per megabyte, and cannot leave
out the vectors. A large image is therefore written by a child process, like an RDB file in Redis. An image is never
loaded: the graph and the row blocks both use it in place.
"""

from __future__ import annotations

import mmap
import os
import select
import threading
import warnings
import weakref
from collections.abc import Iterator
from typing import Any, Final

from usearch.index import Index

from respkv.keyspace.suspension import Check
from respkv.search.arrays import Array, np
from respkv.search.index.vectors.saved import PART_BYTES, Image, Reader

MATRIX_OFFSET: Final = 8
IN_PROCESS_BYTES_MAX: Final = 32 << 20
_POLL_MS: Final = 5
_SILENT_POLLS_MAX: Final = 2000


def write(index: Index, check: Check) -> Iterator[bytes]:
    """Yields the image that `index` has when the first piece is requested. Raises an OSError if the child fails.

    That piece is empty, and precedes any check. The index may change from then on.
    """
    size = index.serialized_length
    if size <= IN_PROCESS_BYTES_MAX:
        whole = index.save()
        yield b""
        yield from pieces(whole)
        return
    reader, writer = os.pipe()
    with open(reader, "rb", buffering=0) as pipe:  # closing it also ends the child
        try:
            _save_in_child(index, writer)
        finally:
            os.close(writer)
        yield b""
        poller, piece, silent_polls = select.poll(), bytearray(), 0
        poller.register(pipe, select.POLLIN)
        while size:
            if poller.poll(_POLL_MS):
                if not (data := pipe.read(min(size, PART_BYTES))):
                    raise OSError("the process that saves a vector graph has exited early")
                piece += data
                size, silent_polls = size - len(data), 0
            elif (silent_polls := silent_polls + 1) > _SILENT_POLLS_MAX:
                raise TimeoutError("the process that saves a vector graph does not respond")
            if len(piece) >= PART_BYTES or not size:
                yield bytes(piece)
                piece.clear()
            check()


def _save_in_child(index: Index, descriptor: int) -> None:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # the child uses no other thread's lock
        child = os.fork()
    if not child:
        try:
            # The child must not keep the node's connections, ports and file locks.
            os.dup2(descriptor, 0)
            os.closerange(1, os.sysconf("SC_OPEN_MAX"))
            index.save("/dev/fd/0")
        finally:
            os._exit(0)
    # A large process takes as long to exit as to fork.
    threading.Thread(target=os.waitpid, args=(child, 0), name="graph-saver", daemon=True).start()


def pieces(image: Any) -> Iterator[bytes]:
    for start in range(0, len(image), PART_BYTES):
        yield bytes(image[start : start + PART_BYTES])


def read(reader: Reader, size: int, check: Check) -> mmap.mmap:
    try:
        image = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    except (OSError, OverflowError):
        raise ValueError(f"cannot allocate {size} bytes for a saved graph") from None
    while image.tell() < size:
        image.write(reader.take(Image).data)
        check()
    return image


def section(image: mmap.mmap, offset: int, shape: tuple[int, ...], dtype: np.dtype[Any]) -> Array:
    """An array in `image` that, like any other, returns its memory to the system when it is no longer referenced."""
    array: Array = np.ndarray(shape, dtype, image, offset)
    start, end = offset + -offset % mmap.PAGESIZE, (offset + array.nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
    if start < end:
        weakref.finalize(array, image.madvise, mmap.MADV_DONTNEED, start, end - start).atexit = False
    return array
