"""Runs the reads of bulk jobs, such as a comparison or a snapshot transfer, in the threads that run fetches.

A bulk read differs from a fetch in that it returns its data. That is safe because it reads bytes that never change,
and it lets the data bypass the kernel's cache. It does not make the engine cold, and does not count as a cold read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Generic, TypeVar

from respkv.storage.fetching import Fetch, Pool
from respkv.system.thread_call import ThreadCall

BULK_BYTES: Final = 512 << 10
"""What a bulk job reads at a time. A sync of the journal may wait behind it, for 4 ms on a volume of 125 MB/s."""

T = TypeVar("T")


class BulkRead(Fetch, Generic[T]):
    """Calls `read` in a thread of `pool`, or at once without a pool. Ignore the result if its file has been closed."""

    __slots__ = ("_call",)

    def __init__(self, pool: Pool | None, read: Callable[[], T]) -> None:
        super().__init__()
        self._call = ThreadCall(read)
        if pool is None:
            self._call.run()
            self.finish()
        else:
            pool.submit(self._job(), lambda _has_failed, _has_read_disk: self.finish())

    def _job(self) -> Iterator[None]:
        self._call.run()
        yield

    def result(self) -> T:
        """Returns or raises what `read` did. The read must be done."""
        return self._call.result()


class ChunkReader:
    """Reads files of the given `lengths` in chunks, and stays `BULK_BYTES` ahead of a sequential consumer.

    `read` takes the number of a file, a size and an offset.
    """

    def __init__(
        self, pool: Pool | None, read: Callable[[int, int, int], bytes], lengths: list[int], chunk_bytes: int
    ) -> None:
        self._pool = pool
        self._read = read
        self._lengths = lengths
        self._chunk_bytes = chunk_bytes
        self._ahead: dict[tuple[int, int], BulkRead[bytes]] = {}

    def chunk(self, number: int, offset: int) -> BulkRead[bytes]:
        """Returns the read of the chunk at `offset`, which must lie within file `number`."""
        offsets = range(offset, min(offset + BULK_BYTES + 1, self._lengths[number]), self._chunk_bytes)
        self._ahead = {(number, at): self._ahead.get((number, at)) or self._start(number, at) for at in offsets}
        return self._ahead.pop((number, offset))

    def _start(self, number: int, offset: int) -> BulkRead[bytes]:
        size_bytes = min(self._chunk_bytes, self._lengths[number] - offset)
        return BulkRead(self._pool, partial(self._read, number, size_bytes, offset))
