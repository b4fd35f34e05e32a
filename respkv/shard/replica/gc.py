"""Garbage collection for deleted large collections.

Deleting such a collection removes only the record of the key itself, not those of its pages. Every replica frees the
cached pages, and the leader proposes Raft entries that remove their records. Both are done in short slices, so that
even a huge collection does not block the event loop.

A *collection pass* removes the records and then frees the cached pages. One starts about once a second, and takes a few
milliseconds if there is nothing to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from respkv.keyspace.collections.page_cache import SLICE_BYTES
from respkv.reply import Reply
from respkv.shard.protocol.operations import SWEEP_OP
from respkv.storage.errors import Damaged
from respkv.system.threads import Worker

if TYPE_CHECKING:
    from respkv.shard.handle import ShardHandle


class GarbageCollector:
    """Runs the garbage collection passes of one replica. `fatal` is called with any unexpected error.

    Attributes:
        is_removing: whether the current pass may still propose removals.
    """

    def __init__(self, handle: ShardHandle, worker: Worker, fatal: Callable[[BaseException], None]) -> None:
        self._task: asyncio.Task[None] | None = None
        self.is_removing = False
        self._handle = handle
        self._worker = worker
        self._fatal = fatal
        self._is_waiting = self._must_search = False

    def start(self) -> None:
        """Starts a pass unless one is in progress."""
        if self._task is None or self._task.done():
            self.collect()

    def collect(self) -> None:
        """Removes the pages of all collections deleted so far. A pass in progress searches again."""
        self.is_removing = self._must_search = True
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run_pass())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self.is_removing = False

    async def _run_pass(self) -> None:
        try:
            while self._must_search:
                self._must_search = False
                with suppress(Damaged):  # the engine has reported it to the replica, which repairs it
                    await self._remove_orphans()
                self.is_removing = self._must_search
                machine = self._handle.state.writer
                while not self._must_search and machine is not None and machine.db.pages.free(SLICE_BYTES):
                    await self._worker.pause()
        except Exception as error:  # noqa: BLE001 - nothing awaits this task
            self._fatal(error)

    async def _remove_orphans(self) -> None:
        handle, machine = self._handle, self._handle.state.writer
        if machine is None or handle.group is None or not handle.group.readable or machine.orphans.skips_round():
            return
        for keys in machine.orphans.find():
            if machine is not handle.state.writer or not handle.group.readable:
                return
            if keys:
                self._is_waiting = True
                handle.submit([SWEEP_OP, *keys], self._on_swept)
            await self._worker.pause()
            while self._is_waiting:
                await self._worker.pause()

    def _on_swept(self, _reply: Reply) -> None:
        """Ignores errors, because the next search finds the same records again."""
        self._is_waiting = False
