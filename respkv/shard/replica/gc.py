"""What large collections leave behind when they are gone, however many items they had, is removed in slices: pages in
the memory of a replica, and records, for which the leader writes entries.

Rounds begin about once a second. One takes a few milliseconds where there is nothing to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from respkv.keyspace.collections.memory import SLICE_BYTES
from respkv.reply import Reply, RespError
from respkv.shard.pipeline.batcher import Caller
from respkv.shard.protocol.operations import SWEEP_OP
from respkv.storage.errors import Damaged
from respkv.system.threads import Worker

if TYPE_CHECKING:
    from respkv.shard.handle import Proposer


class Cleanup(Caller):
    """Of one replica, with its `proposer`. `fatal` is called with what must not happen.

    round        the last one that was begun
    is_removing  whether it may still remove records
    """

    def __init__(self, proposer: Proposer, worker: Worker, fatal: Callable[[BaseException], None]) -> None:
        super().__init__()
        self.round: asyncio.Task[None] | None = None
        self.is_removing = False
        self._proposer = proposer
        self._worker = worker
        self._fatal = fatal
        self._is_waiting = False

    def start(self) -> None:
        """Begins a round if the last one is over."""
        if self.round is None or self.round.done():
            self.is_removing = True
            self.round = asyncio.get_running_loop().create_task(self._clean_up())

    def stop(self) -> None:
        if self.round is not None:
            self.round.cancel()
            self.round = None
        self.is_removing = False

    async def _clean_up(self) -> None:
        try:
            with suppress(Damaged):  # the replica is told, and has it repaired
                await self._remove_orphans()
            self.is_removing = False
            machine = self._proposer.machine
            while machine is not None and machine.db.pages.free(SLICE_BYTES):
                await self._worker.pause()
        except Exception as error:  # noqa: BLE001 - nobody else hears of it
            self._fatal(error)

    async def _remove_orphans(self) -> None:
        proposer, machine = self._proposer, self._proposer.machine
        if machine is None or proposer.group is None or not proposer.group.readable:
            return
        for keys in machine.orphans.find():
            if machine is not proposer.machine or not proposer.group.readable:
                return
            if keys:
                self._is_waiting = True
                proposer.write(self, 0, [SWEEP_OP, *keys])
            await self._worker.pause()
            while self._is_waiting:
                await self._worker.pause()

    def put(self, token: int, value: Reply) -> None:
        """So many were there."""

    def fail(self, ok: bytes, error: RespError) -> None:
        """They will be found again."""

    def done(self) -> None:
        self._is_waiting = False
