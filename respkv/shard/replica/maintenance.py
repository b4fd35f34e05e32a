"""Background maintenance of a replica's files, in passes about once a second.

A pass syncs the storage engine if enough was written, enough time has passed, or the journal needs trimming. It then
trims the shard's Raft log up to the *synced index*, the last entry whose writes are durable in the data files, verifies
the data files if a follower needs them as a snapshot, and runs the engine's own maintenance (Bitcask hint files and
merges).

Trimming normally leaves a tail for followers that takes `journal-keep-bytes` of memory. If few writes are arriving and
that tail keeps an old segment from being deleted, the entries that all members of the shard have are trimmed too.
Entries that the archiver of a continuous backup has not stored are exempt from both, up to a limit. Trimmed
entries that a member lacks go to the log spool (`respkv.shard.replica.retention`).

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
from respkv.raft.log import ENTRY_OVERHEAD_BYTES
from respkv.shard.replica.retention import Retention
from respkv.storage.engine import BUSY_PASSES, Maintenance
from respkv.storage.errors import Damaged
from respkv.system.threads import Worker

ARCHIVE_TIMES_MAX = 4  # for a lagging archiver, the journal may grow to this multiple of `journal-keep-bytes`
SCRUB_EVERY_S = 6 * 3600  # a lost key makes comparisons fail, and they are then repeated every hour
OVERSHOOT_BYTES_MIN = 1 << 20  # so that a very short log does not cause a sync at each step of a merge
RELEASE_ENTRIES = 50_000  # per pass, of those that were kept for an archiver: trimming millions would block the loop


class ReplicaMaintenance:
    """Maintains one replica's storage engine and its Raft group's part of the journal.

    Corruption is passed to the engine's `on_damage`. `fatal` is called for any other error, after which the disk
    cannot be trusted. `needed_by_archivers` is that of `ServerHooks`.
    """

    def __init__(
        self,
        engine: Maintenance,
        group: Group,
        config: Config,
        journal: Journal,
        *,
        worker: Worker,
        fatal: Callable[[BaseException], None],
        retention: Retention,
        needed_by_archivers: Callable[[int], int | None],
    ) -> None:
        self.files = threading.Lock()
        self.verify_requested = False
        self.unwanted_through = 0  # the entries up to this index are trimmed as soon as nobody needs them
        self.engine = engine
        self.group = group
        self.task: asyncio.Task[None] | None = None
        self._config = config
        self._journal = journal
        self._worker = worker
        self._now = group.clock.now
        self._tunables = engine.tunables
        self._fatal = fatal
        self._retention = retention
        self._needed_by_archivers = needed_by_archivers
        self._held_after: int | None = None  # the index after which entries are kept for an archiver
        self._synced_at = self._slice_began_at = self._now()
        self._synced_bytes = self._seen_bytes = engine.written_bytes
        self._verified_at = self._scrubbed_at = float("-inf")
        self._stored_by_all = 0  # the index up to which all members have the log
        self._candidate: tuple[float, int] | None = None  # a time, and the index that was replicated by then

    @property
    def recently_verified(self) -> bool:
        """Whether all files passed verification within the last `snapshot_verified_for_s`."""
        return self._now() - self._verified_at < self._tunables.snapshot_verified_for_s

    def scrub(self) -> None:
        """Verifies all files in the next pass, unless this was requested within the last `SCRUB_EVERY_S`."""
        if self._now() - self._scrubbed_at >= SCRUB_EVERY_S:
            self._scrubbed_at, self.verify_requested = self._now(), True

    def expire_verification(self) -> None:
        """Makes the next snapshot wait for a new verification."""
        self._verified_at = float("-inf")

    def use(self, engine: Maintenance) -> None:
        """Switches to the storage engine that replaces the current one after a snapshot or repair. Call `stop`
        first."""
        self.engine = engine
        self._synced_bytes = self._seen_bytes = engine.written_bytes
        self.expire_verification()

    def start(self) -> None:
        """Starts a pass unless one is in progress."""
        if self.task is None or self.task.done():
            self.task = asyncio.get_running_loop().create_task(self._run_pass())

    def stop(self) -> None:
        if self.task is not None:
            self.task.cancel()
            self.task = None

    async def _run_pass(self) -> None:
        engine = self.engine
        engine.is_busy = (engine.written_bytes - self._seen_bytes) * BUSY_PASSES >= engine.segment_bytes
        self._seen_bytes = engine.written_bytes
        self._track_members()
        try:
            if self._should_sync():
                await self._sync(engine)
            self._trim()
            self._slice_began_at = self._now()
            if self.verify_requested:
                await self._verify(engine)
            for task in engine.maintain():
                if self.verify_requested:
                    break  # the next pass resumes it
                await self._step(engine, task)
        except Damaged as corruption:
            if engine is self.engine:
                engine.on_damage(corruption)
        except Exception as error:  # noqa: BLE001 - after any error the disk cannot be trusted
            if engine is self.engine:
                self._fatal(error)

    @property
    def _exceeds_sync_bytes(self) -> bool:
        return self.engine.written_bytes - self._synced_bytes >= self._tunables.data_sync_every_bytes

    @property
    def _unsynced_log_bytes(self) -> int:
        """Estimates the memory of the applied entries that cannot be trimmed before the next sync."""
        engine = self.engine
        return engine.written_bytes - self._synced_bytes + ENTRY_OVERHEAD_BYTES * (engine.applied - engine.synced)

    def _should_sync(self) -> bool:
        if self.engine.synced >= self.engine.applied or not self.group.follower.may_apply:
            return False
        engine = self.engine
        if engine.synced < self.unwanted_through:
            return True
        due = self._exceeds_sync_bytes or self._now() - self._synced_at >= self._tunables.data_sync_every_s
        if engine.has_keys_in_memory:  # Bitcask's syncs are cheap
            fills_log = self.group.log.memory_bytes > self._keep_bytes // 2
            return due or fills_log or self.group.shard in self._journal.pinned()
        # Only unsynced entries keep the log from being trimmed, and each sync costs RocksDB a table file.
        fills_log = self._unsynced_log_bytes >= self._keep_bytes // 2
        return due or fills_log or self._journal.pinned().get(self.group.shard, 0) > engine.synced

    async def _sync(self, engine: Maintenance) -> None:
        point, written_bytes = engine.sync_point(), engine.written_bytes
        await self._run_job(engine, point.run)
        if engine is self.engine:
            engine.synced_to(point)
            self._synced_at, self._synced_bytes = self._now(), written_bytes

    async def _verify(self, engine: Maintenance) -> None:
        try:
            for task in engine.verify():
                await self._step(engine, task)
        finally:
            self.verify_requested = False
        self._verified_at = self._now()

    async def _step(self, engine: Maintenance, task: Callable[[], None] | None) -> None:
        """Runs `task` in the worker thread, or only yields to the event loop if it is None.

        Then syncs the engine and trims the log if much was written, because a pass can take hours.
        """
        if task is not None:
            await self._run_job(engine, task)
        elif self._now() > self._slice_began_at:
            await self._worker.pause_unless_idle(self._now)
        else:  # a clock that has not advanced cannot tell whether the event loop is idle
            await self._worker.pause()
        overshoots = self._unsynced_log_bytes >= max(self._keep_bytes // 4, OVERSHOOT_BYTES_MIN)
        if self._exceeds_sync_bytes or (overshoots and self.group.follower.may_apply):
            await self._sync(engine)
            self._trim()
        self._slice_began_at = self._now()

    async def _run_job(self, engine: Maintenance, job: Callable[[], None]) -> None:
        """Runs `job` in the worker thread, unless the engine has been closed by then."""

        def guarded() -> None:
            with self.files:
                if not engine.closed:
                    job()

        await self._worker.run(guarded)

    @property
    def _keep_bytes(self) -> int:
        if self.group.is_halted:  # its node needs the space more than a follower will need the entries
            return 0
        return self._config.journal_keep_bytes // max(1, len(self._journal.logs))

    def _track_members(self) -> None:
        """Advances the index up to which all members have the log."""
        group, now = self.group, self._now()
        if not all(map(group.is_connected, group.nodes)):
            self._candidate = None
            return
        if self._candidate is not None:
            since, index = self._candidate
            if now - since < self._tunables.members_connected_s:
                return
            self._stored_by_all = index
        self._candidate = now, min([group.applied, *map(group.matched, group.nodes if group.leader else ())])

    def _trim(self) -> None:
        """Trims the shard's Raft log up to the synced index, except for a tail that followers or archivers may need."""
        synced = min(self.engine.synced, self.group.applied)
        unneeded = self._archived(synced)
        index = max(self._tail(unneeded, 1), self._tail(synced, ARCHIVE_TIMES_MAX))
        if self._journal.is_idle and self.group.shard in self._journal.pinned():
            index = max(index, min(self._stored_by_all, unneeded))
        stored = self._stored_by_all if self.group.nodes else synced
        index = max(index, min(self.unwanted_through, stored, unneeded))
        self._retention.trim(index, self._stored_by_all)

    def trim_unneeded(self) -> None:
        """Trims the synced entries that no member and no archiver needs, as in an idle journal.

        A follower presumes that the members which have stayed connected have them.
        """
        stored = self._stored_by_all if self.group.nodes else self.group.applied
        self.group.log.trim(self._archived(min(self.engine.synced, self.group.applied, stored)))

    def _archived(self, limit: int) -> int:
        """Returns the index, at most `limit`, up to which no entry is kept for an archiver."""
        base = self.group.log.base_index
        index = self._needed_by_archivers(base)
        if self._held_after is not None:
            released = max(base, self._held_after) + RELEASE_ENTRIES
            if released < (limit if index is None else index):
                index = released
        self._held_after = index
        return limit if index is None else min(index, limit)

    def _tail(self, limit: int, times: int) -> int:
        """Returns the index, at most `limit`, up to which the Raft log must be trimmed to fit the retention size.

        For the journal, that size is `journal-keep-bytes` multiplied by `times`. Each shard's log gets an equal share.
        """
        shard_log, config = self.group.log, self._config
        index, excess = shard_log.base_index, shard_log.memory_bytes - times * self._keep_bytes
        while excess > 0 and index < limit:
            index += 1
            excess -= ENTRY_OVERHEAD_BYTES + len(shard_log[index - shard_log.base_index][0])
        if self._journal.file_bytes > times * config.journal_keep_bytes + 2 * config.journal_segment_bytes:
            index = max(index, min(self._journal.pinned().get(self.group.shard, 0), limit))
        return index
