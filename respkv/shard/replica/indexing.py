"""Runs a replica's background indexing and its slow queries, one time slice at a time."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog

from respkv.keyspace.prefetch import without_waiting
from respkv.search import libraries
from respkv.shard.replica.loading import SWITCH_INTERVAL_S
from respkv.storage.errors import Damaged
from respkv.system.imports import IMPORT_LOCK
from respkv.system.threads import Worker

if TYPE_CHECKING:
    from respkv.search.schema import Definition
    from respkv.shard.handle import ShardHandle
    from respkv.shard.state.machine import Machine

log = structlog.get_logger()

_SLICE_S_MIN: Final = 0.0005
_IMPORT_GC_THRESHOLDS: Final = 2000, 1  # one collection of all imported objects would take tens of milliseconds


def _has_work(machine: Machine) -> bool:
    return machine.indexes.has_work or bool(machine.slow_queries)


def _load_libraries(definitions: list[Definition]) -> None:
    """Runs in a thread, and holds the GIL only briefly at a time."""
    with IMPORT_LOCK:  # embedded servers share these settings
        usual_s, usual_thresholds = sys.getswitchinterval(), gc.get_threshold()
        gc.set_threshold(*_IMPORT_GC_THRESHOLDS)
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        try:
            libraries.load(definitions)
        finally:
            sys.setswitchinterval(usual_s)
            gc.set_threshold(*usual_thresholds)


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
            if self.is_importing:
                self._announce_stall()
            self._task = asyncio.get_running_loop().create_task(self._run())

    @property
    def is_importing(self) -> bool:
        """Whether an index needs a library that is not loaded yet. A query would wait for it on the event loop."""
        machine = self._handle.state.writer
        return machine is not None and machine.indexes.lacks_libraries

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
        indexes, now, has_worked = machine.indexes, self._handle.clock.now, False
        try:
            with suppress(Damaged):  # the engine has reported it to the replica, which repairs it
                while _has_work(machine) or self._handle.turns.throttle.is_awaited:
                    self._log_build(indexes.is_building)
                    # Repeating at once a slice that has only waited would spin.
                    await (self._worker.pause_unless_idle(now) if has_worked else self._worker.pause())
                    if indexes.lacks_libraries:
                        await self._worker.run(partial(_load_libraries, list(indexes.indexers)))
                    has_worked = not indexes.is_in_use and self._run_slice(machine)
                    self._handle.turns.throttle.report()
                    self._handle.turns.advance()
                self._log_build(indexes.is_building)  # another index may be waiting for its file
        except Exception as error:  # noqa: BLE001 - nothing awaits this task
            self._fatal(error)

    def _run_slice(self, machine: Machine) -> bool:
        """Returns whether it has found work to do."""
        indexes, queries, now = machine.indexes, machine.slow_queries, self._handle.clock.now
        began_at = now()
        indexes.advance()
        without_waiting(machine.fetcher, partial(queries.advance, may_begin=not indexes.is_suspended))
        if indexes.suspender.expects_stall or queries.suspender.expects_stall:
            self._announce_stall()
        # A step of a build that finds no documents is short too.
        is_building = any(each.is_building and each.has_work and each.pin is None for each in indexes.busy)
        return now() - began_at > (0 if is_building and indexes.suspender.fetch is None else _SLICE_S_MIN)

    def _log_build(self, is_building: bool) -> None:
        if is_building != self._is_building:
            self._is_building = is_building
            log.info("index_build_started" if is_building else "index_build_finished", shard=self._handle.shard)
