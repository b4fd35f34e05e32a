"""Garbage collection for deleted large collections.

Deleting such a collection removes only the record of the key itself, not those of its pages. Every replica frees the
cached pages, and the leader proposes Raft entries that remove their records. Both are done in short slices, so that
even a huge collection does not block the event loop.

A *collection pass* does both. One starts twice a second, and whenever keys are evicted.
It reads nothing unless a collection was created or dropped (`respkv.keyspace.collections.dropped`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from respkv.keyspace.collections.generations import SLICE_BYTES
from respkv.replies.reply import RespError
from respkv.shard.pipeline.callers import awaited, fetched
from respkv.shard.protocol.operations import SWEEP_OP
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch
from respkv.system.threads import Worker

if TYPE_CHECKING:
    from respkv.shard.handle import ShardHandle
    from respkv.shard.state.machine import Machine

_Job = Callable[["Machine"], Awaitable[None]]


class GarbageCollector:
    """Runs the garbage collection passes of one replica. `fatal` is called with any unexpected error."""

    def __init__(self, handle: ShardHandle, worker: Worker, fatal: Callable[[BaseException], None]) -> None:
        self._tasks: dict[_Job, asyncio.Task[None]] = {}
        self._handle = handle
        self._worker = worker
        self._fatal = fatal

    def start(self) -> None:
        """Starts the jobs of a pass that are not in progress. Under load either may never end, so neither waits."""
        if (machine := self._handle.state.writer) is None:
            return
        for job in (self._remove_orphans, self._free_pages):
            if job not in self._tasks or self._tasks[job].done():
                self._tasks[job] = asyncio.get_running_loop().create_task(self._run(job, machine))

    def stop(self) -> None:
        while self._tasks:
            self._tasks.popitem()[1].cancel()
        if (machine := self._handle.state.writer) is not None:
            machine.db.stop_tracking_drops()

    async def _run(self, job: _Job, machine: Machine) -> None:
        try:
            with suppress(Damaged):  # the engine has reported it to the replica, which repairs it
                await job(machine)
        except Exception as error:  # noqa: BLE001 - nothing awaits this task
            self._fatal(error)

    async def _free_pages(self, machine: Machine) -> None:
        while machine.db.pages.free(SLICE_BYTES):
            await self._worker.pause()

    async def _remove_orphans(self, machine: Machine) -> None:
        handle, group = self._handle, self._handle.leadership.group
        if group is None or not group.leader:
            machine.db.stop_tracking_drops()
            return
        steps = machine.db.track_drops().find_without_waiting()
        while machine is handle.state.writer and group.readable and not machine.engine.closed:
            if (step := next(steps, None)) is None:
                return
            if isinstance(step, Fetch):
                await fetched(step)
            elif step and isinstance(await awaited(partial(handle.submit, [SWEEP_OP, *step])), RespError):
                return
            await self._worker.pause()
