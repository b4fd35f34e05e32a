"""A storage engine on RocksDB, whose memory does not depend on the number of keys.

Each Raft entry is one atomic write batch that includes its index. RocksDB's write-ahead log is off, because the Raft
journal already is one: a sync flushes the memtable, and a crash recovers the state after some entry at or above
`synced`.

RocksDB does its own file I/O, so `disk` performs only the operations on the files around it.
"""

from __future__ import annotations

import errno
import io
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final, Self

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk, is_out_of_descriptors, is_out_of_space
from respkv.storage import directory
from respkv.storage.engine import PendingSync, Snapshot
from respkv.storage.errors import Damaged, Failed, Locked, OnDamage, ignore_damage
from respkv.storage.fetching import Pool
from respkv.storage.record import CLEAR_FIELD, Columns, LargeRecord, pieces_of
from respkv.storage.rewrite import Rewrite
from respkv.storage.rocksdb import files, maintenance, restoring, rows, snapshot
from respkv.storage.rocksdb.database import Database, new_batch
from respkv.storage.rocksdb.maintenance import Compaction
from respkv.storage.rocksdb.reading import RocksDBReader
from respkv.storage.rocksdb.rewrite import PendingRewrite
from respkv.storage.rocksdb.rows import Layout
from respkv.storage.rocksdb.throttle import Throttle
from respkv.storage.rocksdb.update import Update

CLEARS_PER_MEMTABLE: Final = 64
"""After each clear, the next read indexes all range tombstones in the memtable again, so their number is limited."""
_FILE_BYTES_MIN: Final = 1 << 20
_FILE_BYTES_MAX: Final = 64 << 20
_OTHER_FILES: Final = 32  # the MANIFEST, logs, locks, and the files of flushes and of a verification
_ROW_OVERHEAD_BYTES: Final = 40  # roughly what a head or an index row takes on disk, beyond the key's records
_ENTRY_OVERHEAD_BYTES: Final = 48
_IDLE_CALLS: Final = 10  # calls of `maintain` without a write, after which the database counts as idle
_NOTHING: Final[Mapping[bytes, object]] = {}


class RocksDB(RocksDBReader):
    """An open RocksDB data directory. Implements `respkv.storage.engine.Engine`, which documents the members;
    `EngineOptions` there documents the arguments. `repairs_files` has no effect, because a corrupt block stays in its
    file and fails every compaction. Nor has `required_index`: the loss of any synced entry raises `Damaged`.
    `unpacked_keys_max` is not called, because the keys are on disk.

    Opening a database writes new files. On a full disk it is opened only for reading, and writes raise that `OSError`.
    The same holds while a frozen view or a reader keeps the engine alive that a full disk has made the caller close.

    Raises `Locked`, `WrongEngine`, `NewerFormat`, `Damaged` or `OSError`.
    """

    has_keys_in_memory = False
    expiry_index_bytes = 0

    def __init__(
        self,
        path: Path,
        *,
        buckets: int,
        bucket_of: Callable[[bytes], int],
        hidden: range,
        groups: Sequence[range],
        disk: Disk | None = None,
        segment_bytes: int = 128 << 20,
        merge_dead_ratio: float = 0.5,
        cache_bytes: int = 0,
        pause: Callable[[], None] = lambda: None,
        on_damage: OnDamage = ignore_damage,
        repairs_files: bool = False,
        required_index: int = 0,
        unpacked_keys_max: Callable[[], int] | None = None,
        tunables: Tunables = DEFAULT_TUNABLES,
    ) -> None:
        layout = Layout(buckets, bucket_of, hidden, groups)
        self.path = path
        self.tunables = tunables
        self.segment_bytes = segment_bytes
        self.merge_dead_ratio = merge_dead_ratio
        self.on_damage: OnDamage = ignore_damage  # corruption found while opening is only raised
        self.closed = self.is_busy = self.is_loading = self._failed = False
        self.reserve_bytes = self.written_bytes = self._synced_bytes = 0
        self._write_corruption: Damaged | None = None  # found by a compaction; RocksDB then rejects all writes
        self._failure_cause = ""  # a write can fail before the error of a flush in another thread is reported
        self._no_space: OSError | None = None  # the cause of the failure, if the disk was full
        self._disk = disk or Disk()
        self._sync_lock = threading.Lock()
        self._unsynced = snapshot.UnsyncedEntries()
        self._compaction: Compaction | None = None
        self._rewrite: PendingRewrite | None = None
        self._reclaim_requested = self._reclaim_wholly = self._is_reclaiming = False
        self._idle_calls = self._clears = 0
        with ExitStack() as on_error:
            self._lock_fd = directory.acquire(path, directory.ROCKSDB, self._disk)
            on_error.callback(os.close, self._lock_fd)
            database = on_error.enter_context(closing(self._open_database(cache_bytes // 3)))
            super().__init__(database, layout, cache_bytes - cache_bytes // 3)
            last = self._metadata.last
            self.applied, self.applied_term, self.clock_ms = last.index, last.term, last.clock_ms
            self.synced = self.applied
            self._manifest_copy = restoring.ManifestCopy(database, self._disk)
            self._throttle = Throttle(database.statistic, self.fetcher)
            # The bytes overwritten or deleted since the last manual compaction. After opening, only a bound is known.
            self._freed_bytes = self.file_bytes
            if not self._failed:
                self._delete_uncommitted_values()
            self._apply_snapshot_entries(pause)
            on_error.pop_all()
        self.on_damage = on_damage

    def _open_database(self, cache_bytes: int) -> Database:
        files.refuse_newer(self.path)
        snapshot.unpack(self.path, self._disk)
        if files.is_new(self.path):
            files.write_state(files.make_store(self.path, self._disk), 0, self._disk)
        store, self._recorded_synced = files.read_state(self.path)
        files.add_guard(self.path, self._disk)
        if files.is_created(store, self._recorded_synced):
            restoring.restore(store, self._recorded_synced, self._disk)
        checkedfile.repair(store / files.STATE_NAME, self._disk)
        open_database = partial(
            Database,
            store,
            cache_bytes=self.tunables.block_cache_bytes_min + cache_bytes,
            file_bytes=min(max(self.segment_bytes, _FILE_BYTES_MIN), _FILE_BYTES_MAX),
            compacts=not (store / snapshot.ENTRIES_NAME).exists(),  # a corrupt block would fail those entries
            on_damage=self._report,
        )
        try:
            return open_database(create=not self._recorded_synced)
        except Locked:  # by a cursor of this process, because it holds the directory's lock
            self._fail_with(OSError(errno.ENOSPC, "the database cannot be reopened until a read has ended", str(store)))
            return open_database(read_only=True)
        except OSError as error:
            if not is_out_of_space(error) or not (store / "CURRENT").exists():
                raise
            self._fail_with(error)
            return open_database(read_only=True)

    def _delete_uncommitted_values(self) -> None:
        """Deletes the value rows of an `append_in_slices` that was interrupted."""
        for section in range(len(self._layout.sections)):
            start = rows.value_row(rows.value_id(section, self._metadata.last.next_id))
            stop = rows.value_row(rows.value_id(section + 1, 0))
            with suppress(Damaged):  # the seek may read a corrupt block of other values
                if not self._database.keys(start, stop, 1):
                    continue
            batch = new_batch()
            batch.delete_range(start, stop)
            self._database.write(batch)

    def _apply_snapshot_entries(self, pause: Callable[[], None]) -> None:
        """Applies the entries that came with a snapshot, if this directory was just unpacked from one."""
        file = self._database.path / snapshot.ENTRIES_NAME
        if not file.exists():
            return
        received = snapshot.read_entries(file)
        for index, term, clock_ms, columns in received.entries:
            if index > self.applied:
                self.append(index, term, clock_ms, columns)
                pause()
        if self.applied != received.index:
            raise Damaged(file, 0, f"a snapshot up to index {received.index} reaches {self.applied}")
        self._sync()
        self._disk.unlink(file)
        self._disk.sync_dir(file.parent)
        self._database.enable_compactions()

    def _report(self, corruption: Damaged) -> None:
        self.on_damage(corruption)

    def start_fetching(self, pool: Pool, wake: Callable[[], None]) -> None:
        self.fetcher.start(pool, wake)

    def limit_caches(self, cache_bytes: int) -> None:
        self._database.limit_cache(self.tunables.block_cache_bytes_min + cache_bytes // 3)
        self.cache.limit_bytes = cache_bytes - cache_bytes // 3

    # --- writing

    def append(
        self, index: int, term: int, clock_ms: int, columns: Columns, written: Mapping[bytes, object] = _NOTHING
    ) -> None:
        if not len(columns.buckets) == len(columns.keys) == len(columns.sizes) or (
            sum(columns.sizes) != len(columns.records)
        ):
            raise ValueError("buckets, keys, sizes and records have inconsistent lengths")
        update = self._begin(index, term, clock_ms)
        try:
            for _ in update.add(columns, io.BytesIO(columns.records).read):
                pass
        except Damaged as corruption:
            self.on_damage(corruption)
            raise
        self._commit(update, columns, written)
        self._throttle.wrote(len(columns.records))

    def append_in_slices(
        self, index: int, term: int, clock_ms: int, columns: Columns, body: Iterable[bytes | memoryview | LargeRecord]
    ) -> Iterator[Callable[[], None]]:
        """The jobs write the value rows, which stay unreferenced until the heads are written at the end."""
        update = self._begin(index, term, clock_ms)
        slice_bytes = self.tunables.append_slice_bytes
        pieces = (piece for group in pieces_of(body, slice_bytes) for piece in group)
        if sum(columns.sizes) <= slice_bytes:  # small enough to be kept for snapshots
            columns = columns._replace(records=b"".join(pieces))
            steps = update.add(columns, io.BytesIO(columns.records).read)
        else:
            steps = update.add(columns, _Concatenation(pieces).read)
        outcome: list[Damaged | None] = []

        def write_slice() -> None:
            update.values, size_bytes = new_batch(), 0
            try:
                for step_bytes in steps:
                    self._database.write(update.values)  # one step at a time, because a write holds the GIL
                    update.values = new_batch()
                    size_bytes += step_bytes
                    if size_bytes >= slice_bytes:
                        break
                else:
                    outcome.append(None)
                if self._throttle.backlog():
                    self._database.flush()
            except Damaged as corruption:  # reported in the engine's own thread
                outcome.append(corruption)

        while not outcome:
            yield write_slice
        if (corruption := outcome[-1]) is not None:
            self.on_damage(corruption)
            raise corruption
        self._commit(update, columns, _NOTHING)

    def _begin(self, index: int, term: int, clock_ms: int) -> Update:
        self._check_writable()
        if index <= self.applied and not (self.is_loading and index == self.applied):
            raise ValueError(f"index {index} is not above {self.applied}")
        return Update(self._database, self._layout, self._metadata, self._heads, index, term, clock_ms)

    def _commit(self, update: Update, columns: Columns, written: Mapping[bytes, object]) -> None:
        summary, size_bytes = update.summary, sum(columns.sizes)
        if update.replaced and (listener := self.replacement_listener) is not None:
            listener.before_replacing({key: new for key, old, new in update.replaced if old in listener.types}, columns)
        self._metadata.write(update.batch, summary)
        try:
            if summary.cleared:
                self._clears += 1
                if self._clears % CLEARS_PER_MEMTABLE == 0:
                    self._database.flush(wait=False)
            self._database.write(update.batch)
        except BaseException as error:
            self._fail_with(error)
            if isinstance(error, Damaged):
                self.on_damage(error)
            raise
        self._metadata.advance(summary)
        self.applied, self.applied_term, self.clock_ms = summary.index, summary.term, summary.clock_ms
        self._heads.clear()
        if columns.fields and columns.fields[0] == CLEAR_FIELD:
            self.cache.clear()
        elif self.cache:
            self.cache.changed(columns.keys, written)
        self.deadlines.changed(summary.cleared, update.deadlines, update.removed_deadlines)
        if self.is_loading or len(columns.records) != size_bytes:
            self._unsynced.discard_through(summary.index)
        else:
            self._unsynced.add((summary.index, summary.term, summary.clock_ms, columns))
        self.written_bytes += _ENTRY_OVERHEAD_BYTES + size_bytes
        self._freed_bytes += update.freed_bytes
        self._idle_calls = 0

    def _check_writable(self) -> None:
        if (corruption := self._write_corruption) is not None and not self.closed:
            self.on_damage(corruption)
            raise corruption.with_traceback(None)  # not `Failed`, because the caller can repair corruption
        if self._no_space is not None and not self.closed:
            raise self._no_space.with_traceback(None)  # not `Failed`, because the caller can wait for space
        if self._failed:
            raise Failed(f"an earlier write to {self.path} failed{self._failure_cause}")
        if self.closed:
            raise Failed(f"{self.path} is closed")

    def fail(self) -> None:
        self._failed = True

    def _fail_with(self, error: BaseException) -> None:
        """Rejects further writes after a write or flush has raised `error`. May run in any thread."""
        if isinstance(error, Damaged):
            self._write_corruption = error
        elif isinstance(error, OSError) and is_out_of_space(error):
            self._no_space = error
        self._failure_cause = self._failure_cause or f": {error}"
        self._failed = True

    # --- durability

    def sync_point(self) -> PendingSync:
        self._check_writable()
        return _SyncPoint(self.applied, self.written_bytes, self._make_durable)

    def _make_durable(self, index: int) -> None:
        """Flushes the memtables, then records that `index` is durable. May run in any thread."""
        try:
            with self._sync_lock:
                self._database.flush()
                self._manifest_copy.update()
                if index > self._recorded_synced:
                    files.write_state(self._database.path, index, self._disk)
                    self._recorded_synced = index
        except BaseException as error:
            self._fail_with(error)
            raise

    def synced_to(self, point: PendingSync) -> None:
        assert isinstance(point, _SyncPoint)
        self.synced = max(self.synced, point.index)
        self._synced_bytes = max(self._synced_bytes, point.written_bytes)
        self._unsynced.discard_through(point.index)

    def _sync(self) -> None:
        point = self.sync_point()
        point.run()
        self.synced_to(point)

    def snapshot(self) -> Snapshot:
        """Blocks for a sync only if the unsynced entries were too large to be kept in memory."""
        if self.synced < self._unsynced.starts_after:
            try:
                self._sync()
            except (Damaged, Failed) as error:
                raise OSError(errno.EIO, str(error), str(self.path)) from error
        entries = self._unsynced.encode(self.applied, self.synced)
        return snapshot.take(self._database.path, self.applied, self.applied_term, self.clock_ms, entries)

    def move_to(self, path: Path) -> None:
        """RocksDB refers to its files by path, so the database is closed for the move and then reopened."""
        self._sync()
        self._database.close()
        self._failed = True  # until it is open again
        (self.path / directory.LOCK_NAME).unlink()
        directory.install(path, self.path, self._disk)
        old_lock_fd, self._lock_fd = self._lock_fd, directory.lock(path)
        os.close(old_lock_fd)
        self.path = path
        self._database.open(path / self._database.path.name)
        self._failed = False

    def close(self) -> None:
        """After a failure, RocksDB still tries to flush. That is harmless, because it holds only complete entries."""
        if self.closed:
            return
        self.fetcher.stop()
        try:
            if not self._failed:
                with suppress(Damaged):  # a compaction has found it; `synced` stays behind, as after any failure
                    self._sync()
        finally:
            self.closed = True
            if self._compaction is not None:
                self._database.stop_background_work()
                self._compaction.wait()
            self._database.close()
            if not self._failed:
                with suppress(OSError):  # the data is durable without it
                    self._copy_manifest()
            os.close(self._lock_fd)

    def free_index(self) -> Iterator[None]:
        assert self.closed
        self.cache.clear()
        self._heads.clear()
        yield
        self._unsynced.discard_through(self.applied)
        self._database.drop_cache()
        for counts in (self._metadata.keys, self._metadata.expiring):
            counts.reset([0] * self.bucket_count)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    # --- maintenance

    def maintain(self) -> Iterator[Callable[[], None] | None]:
        """Compacts the database on request, or if it is idle and mostly dead. RocksDB itself compacts only in response
        to writes."""
        self._idle_calls += 1
        self.deadlines.raise_floors(self.clock_ms)
        while self._compaction is not None or self._should_compact():
            if self._compaction is None:
                point, rewrite = self.sync_point(), self._rewrite
                yield point.run
                self.synced_to(point)
                if rewrite is not None:
                    rewrite.on_compaction()
                self._compaction, self._is_reclaiming = Compaction(self._database), self._reclaim_requested
                self._freed_bytes, self._reclaim_requested, self._reclaim_wholly = 0, False, False
            yield from self._compaction.run(self._has_room)
            self._compaction, self._is_reclaiming = None, False
        self._reclaim_requested = False
        if self._rewrite is not None:
            self._rewrite.poll()
            if self._rewrite.request.is_done:
                self._rewrite = None
        if not self._failed and self._manifest_copy.is_outdated:
            yield self._copy_manifest

    def _copy_manifest(self) -> None:
        with self._sync_lock:
            self._manifest_copy.update()

    def _should_compact(self) -> bool:
        if self._rewrite is not None and self._rewrite.is_due:
            return True
        if self._reclaim_requested:  # a full disk repeats the request, so skip it unless data was freed
            return self._reclaim_wholly or self._freed_bytes > self.file_bytes // 100
        if self._idle_calls < _IDLE_CALLS or self._freed_bytes < self.segment_bytes // 16:
            return False
        row_count = self._metadata.keys.total + 2 * self._metadata.expiring.total
        dead_bytes = self.file_bytes - self.measure_data() - _ROW_OVERHEAD_BYTES * row_count
        return dead_bytes > max(self.merge_dead_ratio * self.file_bytes, self.segment_bytes // 16)

    def _has_room(self, size_bytes: int) -> bool:
        try:
            return min(size_bytes, self.measure_data()) <= max(0, self._disk.free_bytes(self.path) - self.reserve_bytes)
        except OSError:  # the compaction itself will notice a full disk
            return True

    def reclaim(self, *, wholly: bool = False) -> None:
        self._reclaim_requested = True
        self._reclaim_wholly = wholly or self._reclaim_wholly

    def rewrite(self) -> Rewrite:
        self._rewrite = PendingRewrite(self._database)
        return self._rewrite.request

    @property
    def reclaiming(self) -> bool:
        return self._reclaim_requested or self._is_reclaiming

    def verify(self) -> Iterator[Callable[[], None] | None]:
        yield from maintenance.verify(self._database, self._marked)
        if not self._failed:
            yield self._repair_copies

    def _repair_copies(self) -> None:
        try:
            with self._sync_lock:
                checkedfile.repair(self._database.path / files.STATE_NAME, self._disk)
                self._manifest_copy.update(always=True)
        except OSError as error:
            if not is_out_of_descriptors(error):  # otherwise the next verification repairs them
                raise

    @property
    def corrupt_files(self) -> list[Path]:
        return []

    # --- statistics

    @property
    def file_count(self) -> int:
        """RocksDB opens files in its own threads, and one that it cannot open ends all writing. The count therefore
        includes the output of a compaction of all data, and the replaced files that cursors keep open."""
        size_bytes = self._database.statistic("total-sst-files-size") + self.written_bytes - self._synced_bytes
        return len(self._database.table_files()) + size_bytes // self._database.file_bytes + _OTHER_FILES

    @property
    def file_bytes(self) -> int:
        """The size of the SST files, and of the entries that are not yet synced to them."""
        return self._database.statistic("live-sst-files-size") + self.written_bytes - self._synced_bytes

    @property
    def live_bytes(self) -> int:
        return min(self.measure_data(), self.file_bytes)

    def measure_data(self) -> int:
        """Always exact, and at no cost to writes. The size is that before compression."""
        return sum(self._metadata.last.data_bytes)

    @property
    def is_data_measured(self) -> bool:
        return True

    def stop_measuring_data(self) -> None:
        """Does nothing: the total is always kept."""

    def index_bytes(self, buckets: range | None = None) -> int:
        """The memtables and the block cache. No part of them belongs to particular buckets."""
        names = ("size-all-mem-tables", "block-cache-usage", "estimate-table-readers-mem")
        return sum(map(self._database.statistic, names)) if buckets is None else 0

    def key_index_bytes(self, key: bytes) -> int:
        return 0


class _SyncPoint:
    """Implements `respkv.storage.engine.PendingSync`."""

    def __init__(self, index: int, written_bytes: int, make_durable: Callable[[int], None]) -> None:
        self.index = index
        self.written_bytes = written_bytes
        self._make_durable = make_durable

    def run(self) -> None:
        self._make_durable(self.index)

    def finish(self) -> None:
        """Does nothing: a flush keeps no files open."""


class _Concatenation:
    """Reads the concatenation of `pieces` sequentially."""

    def __init__(self, pieces: Iterator[bytes | memoryview]) -> None:
        self._pieces = pieces
        self._rest = memoryview(b"")

    def read(self, size_bytes: int) -> bytes:
        parts = []
        while size_bytes > len(self._rest):
            parts.append(self._rest)
            size_bytes -= len(self._rest)
            self._rest = memoryview(next(self._pieces))
        parts.append(self._rest[:size_bytes])
        self._rest = self._rest[size_bytes:]
        return b"".join(parts)
