"""Keeps a node's periodic checks of its data directory from blocking the event loop on FUSE.

There, even `stat` is a request to a daemon, which may answer only after the reads that came before it.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from respkv.fileio.disk import Disk
from respkv.system.fetch_pool import FetchPool

SAMPLE_S: Final = 0.1


class DirectoryWatch:
    """Samples the free space of `directory` in a thread, and passes it to `disk`. It does nothing unless it runs."""

    def __init__(self, directory: Path, disk: Disk, pool: FetchPool) -> None:
        self._directory = directory
        self._disk = disk
        self._pool = pool
        self._is_running = False
        self._sampled = asyncio.Event()

    async def run(self) -> None:
        self._is_running = True
        while True:
            self._sampled.clear()
            self._pool.submit_probes(self._sample(), lambda _has_failed, _has_read_disk: self._sampled.set())
            await self._sampled.wait()
            await asyncio.sleep(SAMPLE_S)

    async def responds(self) -> None:
        """Waits until the file system has just answered a request."""
        if self._is_running:
            self._sampled.clear()
            await self._sampled.wait()

    def _sample(self) -> Iterator[None]:
        sampled = {}
        with suppress(OSError):  # without a sample, the event loop asks, and reports the error
            sampled[self._directory] = shutil.disk_usage(self._directory).free
        self._disk.sampled_free_bytes = sampled
        yield
