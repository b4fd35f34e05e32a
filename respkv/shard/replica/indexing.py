"""Runs a replica's background indexing and its slow queries, one time slice at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import structlog

from respkv.storage.errors import Damaged
from respkv.system.threads import Worker

if TYPE_CHECKING:
    from respkv.shard.handle import ShardHandle
    from respkv.shard.state.machine import Machine

log = structlog.get_logger()


def _has_work(machine: Machine) -> bool:
    return machine.indexes.has_work or bool(machine.slow_queries)


class IndexingTask:
    """Indexes the keys of the replica behind `handle`. `fatal` is called with any unexpected error.

    `announce_stall` is that of `ServerHooks`. A follower needs it too, because its node may lead other shards.
    """

    def __init__(
        self,
        handle: ShardHandle,
        worker: Worker,
        announce_stall: Callable[[], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._task: asyncio.Task[None] | None = None
        self._is_building = False
        self._handle = handle
        self._worker = worker
        self._announce_stall = announce_stall
        self._fatal = fatal

    def start(self) -> None:
        """Starts the task if there is work and it is not running."""
        machine = self._handle.state.writer
        if (self._task is None or self._task.done()) and machine is not None and _has_work(machine):
            self._task = asyncio.get_running_loop().create_task(self._run())

    def stop(self) -> None:
        """Abandons all work, because the storage engine is about to be closed."""
        if (machine := self._handle.state.writer) is not None:
            machine.slow_queries.clear()
            machine.indexes.stop()
        if self._task is not None:  # last, because an abandoned query calls `start`
            self._task.cancel()
            self._task = None

    async def _run(self) -> None:
        machine = self._handle.state.writer
        assert machine is not None
        indexes = machine.indexes
        try:
            with suppress(Damaged):  # the engine has reported it to the replica, which repairs it
                while _has_work(machine):
                    self._log_build(indexes.is_building)
                    await self._worker.pause()
                    if not indexes.is_in_use:
                        indexes.advance()
                        machine.slow_queries.advance(may_begin=not indexes.is_suspended)
                        if indexes.suspender.expects_stall or machine.slow_queries.suspender.expects_stall:
                            self._announce_stall()
                    if self._handle.leader_role is not None and self._handle.leader_role.has_waiting_writes:
                        self._handle.wake()
                self._log_build(is_building=False)
        except Exception as error:  # noqa: BLE001 - nothing awaits this task
            self._fatal(error)

    def _log_build(self, is_building: bool) -> None:
        if is_building != self._is_building:
            self._is_building = is_building
            log.info("index_build_started" if is_building else "index_build_finished", shard=self._handle.shard)
