"""Overlaps the reads of value rows for a job that reads all keys.

Heads are stored in hash order and value rows in the order of their writes, so each value is a random read. This module
has its own threads, because exports, conversions and checks run without an event loop, and so without a fetch pool.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from respkv.storage.fetching import Fetcher
from respkv.storage.rocksdb.database import Database
from respkv.storage.rocksdb.rows import CHUNK_BYTES, Head
from respkv.system import platform

_THREADS: Final = 16
_JOB_ROWS: Final = 4  # handing a job to a thread costs more CPU time than reading a row
_JOB_BYTES: Final = 32 << 10
_AHEAD_BYTES: Final = 1 << 20

Item = tuple[bytes, Head]


class _Job:
    """A few keys whose value rows one thread reads."""

    def __init__(self) -> None:
        self.items: list[Item] = []
        self.row_keys: list[bytes] = []
        self.size_bytes = 0
        self.future: Future[list[None]] | None = None

    def wait(self, fetcher: Fetcher) -> list[Item]:
        if self.future is not None and not self.future.done():
            token = tuple(self.row_keys[:1])
            if fetcher.may_wait(token):
                fetcher.wait(token, map(Future.exception, [self.future]))
            else:
                self.future.exception()  # the caller's own read reports any error
        return self.items


def read_ahead(database: Database, heads: Iterable[Item]) -> Iterator[Item]:
    """Yields `heads`, each with its key, but postpones those with value rows until these are in the page cache.

    It starts no thread until the caller has read from the disk. The order does not depend on that. It waits through
    `Fetcher.on_cold` if that is set, which must then suspend the caller and not raise.
    """
    blocks, threads = platform.blocks_read(), ThreadPoolExecutor(_THREADS, "read-ahead")
    started: deque[_Job] = deque()
    job, ahead_bytes = _Job(), 0
    try:
        for key, head in heads:
            chain = head.chain
            if chain is None or not chain.base_id or chain.base_bytes + chain.delta_bytes > CHUNK_BYTES:
                yield key, head  # a value of several rows is read sequentially
                continue
            job.items.append((key, head))
            job.row_keys += chain.base_row_keys() + chain.delta_row_keys()
            job.size_bytes += chain.base_bytes + chain.delta_bytes
            if len(job.row_keys) < _JOB_ROWS and job.size_bytes < _JOB_BYTES:
                continue
            if platform.blocks_read() != blocks or database.fetcher.is_cold_on_fuse:
                with suppress(RuntimeError):  # the process may start no more threads
                    job.future = threads.submit(list, database.fetch_job(job.row_keys, fill_cache=False))
            started.append(job)
            job, ahead_bytes = _Job(), ahead_bytes + job.size_bytes
            while len(started) > 2 * _THREADS or ahead_bytes > _AHEAD_BYTES:
                ahead_bytes -= started[0].size_bytes
                yield from started.popleft().wait(database.fetcher)
        for last in (*started, job):
            yield from last.wait(database.fetcher)
    finally:
        threads.shutdown(wait=False, cancel_futures=True)
