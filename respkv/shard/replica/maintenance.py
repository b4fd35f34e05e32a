"""Background maintenance of a replica's files, in rounds about once a second.

A round syncs the storage engine if enough was written, enough time has passed, or the journal needs trimming. It then
trims the journal up to the synced index, verifies the files if a snapshot is needed, and runs the engine's own
maintenance (hints and merges).

Blocking work runs as jobs in the worker thread. Each job holds the lock `files`, and so does the code that closes the
engine.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

from respkv.config import Config
from respkv.raft.group import Group
from respkv.raft.journal import Journal
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.system.threads import Worker

SYNC_EVERY_S = 10.0
SYNC_EVERY_BYTES = 8 << 20
"""Kept small so that each sync is short: clients wait for journal syncs, which go to the same disk."""
BUSY_ROUNDS = 240
"""The write load counts as heavy if it would fill a data file within this many rounds."""
VERIFIED_FOR_S = 5.0
KEEP_TIMES_MAX = 8  # during snapshot transfers, the journal may grow to this multiple of `journal-keep-bytes`


class ReplicaMaintenance:
    """Maintains one replica's storage engine and its Raft group's part of the journal.

    `on_corruption` is called when corruption is found. `fatal` is called for any other error, after which the disk
    cannot be trusted. `trimmable` lowers a trim index to what snapshot transfers allow.
    """

    def __init__(
        self,
        engine: Engine,
        group: Group,
        config: Config,
        journal: Journal,
        *,
        worker: Worker,
        now: Callable[[], float],
        on_corruption: Callable[[Damaged], None],
        fatal: Callable[[BaseException], None],
        trimmable: Callable[[int], int],
    ) -> None:
        self.files = threading.Lock()
        self.verify_wanted = False
        self.engine = engine
        self.group = group
        self.round: asyncio.Task[None] | None = None
        self._config = config
        self._journal = journal
        self._worker = worker
        self._now = now
        self._on_corruption = on_corruption
        self._fatal = fatal
        self._trimmable = trimmable
        self._synced_at = now()
        self._synced_bytes = self._seen_bytes = engine.written_bytes
        self._verified_at = float("-inf")

    @property
    def recently_verified(self) -> bool:
        """Whether all files passed verification within the last `VERIFIED_FOR_S`."""
        return self._now() - self._verified_at < VERIFIED_FOR_S

    def use(self, engine: Engine) -> None:
        """Switches to another engine. Call `stop` first."""
        self.engine = engine
        self._synced_bytes = self._seen_bytes = engine.written_bytes
        self._verified_at = float("-inf")

    def start(self) -> None:
        """Starts a round unless one is in progress."""
        if self.round is None or self.round.done():
            self.round = asyncio.get_running_loop().create_task(self._run_round())

    def stop(self) -> None:
        if self.round is not None:
            self.round.cancel()
            self.round = None

    async def _run_round(self) -> None:
        engine = self.engine
        engine.is_busy = (engine.written_bytes - self._seen_bytes) * BUSY_ROUNDS >= engine.segment_bytes
        self._seen_bytes = engine.written_bytes
        try:
            if self._should_sync():
                await self._sync(engine)
            self._trim()
            if self.verify_wanted:
                await self._verify(engine)
            for task in engine.maintain():
                if self.verify_wanted:
                    break  # the next round resumes it
                await self._step(engine, task)
        except Damaged as corruption:
            if engine is self.engine:
                self._on_corruption(corruption)
        except Exception as error:  # noqa: BLE001 - after any error the disk cannot be trusted
            if engine is self.engine:
                self._fatal(error)

    @property
    def _exceeds_sync_bytes(self) -> bool:
        return self.engine.written_bytes - self._synced_bytes >= SYNC_EVERY_BYTES

    def _should_sync(self) -> bool:
        if self.engine.synced >= self.engine.applied:
            return False
        shard_log = self.group.log
        due = self._exceeds_sync_bytes or self._now() - self._synced_at >= SYNC_EVERY_S
        return due or shard_log.bytes > self._keep_bytes // 2 or self.group.shard in self._journal.pinned()

    async def _sync(self, engine: Engine) -> None:
        point, written_bytes = engine.sync_point(), engine.written_bytes
        await self._run_job(engine, point.run)
        if engine is self.engine:
            engine.synced_to(point)
            self._synced_at, self._synced_bytes = self._now(), written_bytes

    async def _verify(self, engine: Engine) -> None:
        try:
            for task in engine.verify():
                await self._step(engine, task)
        finally:
            self.verify_wanted = False
        self._verified_at = self._now()

    async def _step(self, engine: Engine, task: Callable[[], None] | None) -> None:
        """Runs one maintenance job, or yields to the event loop for None. Then syncs if enough was written
        meanwhile."""
        if task is None:
            await self._worker.pause()
        else:
            await self._run_job(engine, task)
        if self._exceeds_sync_bytes:
            await self._sync(engine)
            self._trim()

    async def _run_job(self, engine: Engine, job: Callable[[], None]) -> None:
        """Runs `job` in the worker thread, unless the engine has been closed by then."""

        def guarded() -> None:
            with self.files:
                if not engine.closed:
                    job()

        await self._worker.run(guarded)

    @property
    def _keep_bytes(self) -> int:
        return self._config.journal_keep_bytes // max(1, len(self._journal.logs))

    def _trim(self) -> None:
        """Trims the journal up to the synced index, except for a tail that followers may still need."""
        shard_log = self.group.log
        synced = min(self.engine.synced, self.group.applied)
        index = max(self._tail(self._trimmable(synced), 1), self._tail(synced, KEEP_TIMES_MAX))
        if index > shard_log.base_index:
            shard_log.trim(index)

    def _tail(self, limit: int, times: int) -> int:
        """The trim index, at most `limit`, that shrinks the Raft log and the journal to `times` their retention
        size."""
        shard_log, config = self.group.log, self._config
        index, excess = shard_log.base_index, shard_log.bytes - times * self._keep_bytes
        while excess > 0 and index < limit:
            index += 1
            excess -= len(shard_log[index - shard_log.base_index][0])
        if self._journal.file_bytes > times * config.journal_keep_bytes + 2 * config.journal_segment_bytes:
            index = max(index, min(self._journal.pinned().get(self.group.shard, 0), limit))
        return index
