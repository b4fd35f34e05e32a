"""Wraps `rocksdict`, which no other module imports: configures RocksDB and translates its errors.

It avoids these pitfalls of the library:

- `items()` and `keys()` end silently at a corrupt block, so only raw iterators are used, and their status is checked.
- The iterator of a `Snapshot` sees later writes; a plain iterator does not.
- An iterator borrows its upper bound without keeping it alive, and keeps the whole database open until it is freed.
- A corrupt MANIFEST can send RocksDB into an endless loop (see `manifest`).
- Unless `column_families` is passed, a reopened database takes its options from its files and gets an 8 MiB cache.
- Opening writes a file, even for reading, and accepts only a path that is valid UTF-8.
- Only a `get` of a list releases the GIL. It ignores its read options, and uses those of its `Rdict`.
- `key_may_exist` reports an empty value if an index block is not cached, and an absent row after an error.
- Writes, point reads, iterators, opening and checkpoints hold the GIL. RocksDB's write stalls are therefore given
  very high thresholds (see `throttle`), and checkpoints are not used (see `snapshot`).
"""

from __future__ import annotations

import errno
import os
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import rocksdict

from respkv.fileio.disk import is_out_of_space
from respkv.storage.errors import Damaged, Failed, Locked, OnDamage, StorageError, ignore_damage
from respkv.storage.fetching import Fetch, Fetcher, NotCached
from respkv.storage.rocksdb.files import current_manifest, discarding_settings
from respkv.storage.rocksdb.manifest import RocksManifest
from respkv.storage.rocksdb.views import Cursor, RowView

MEMTABLE_BYTES: Final = 32 << 20
_FETCH_STEP_ROWS: Final = 4
_MULTI_GET_MIN: Final = 8
_FILE_NAME: Final = re.compile(r"\d+\.sst|MANIFEST-\d+|CURRENT")
_FAILED_READ: Final = re.compile(r"While (pread|reading) ")
_OFFSET: Final = re.compile(r"offset (\d+)")


class WriteBatch(Protocol):
    """Row changes that are applied atomically, in order."""

    def put(self, key: bytes, value: bytes, /) -> None: ...

    def delete(self, key: bytes, /) -> None: ...

    def delete_range(self, start: bytes, stop: bytes, /) -> None: ...


class TableFile(NamedTuple):
    """A live SST file, with its lowest and highest row key."""

    name: str
    size_bytes: int
    level: int
    first: bytes
    last: bytes


def new_batch() -> WriteBatch:
    batch: WriteBatch = rocksdict.WriteBatch(raw_mode=True)
    return batch


def _initial_options() -> Any:
    """Loads the `OPTIONS` file of this package. The result is in raw mode; any other mode unpickles values."""
    try:
        return rocksdict.Options.load_latest(str(Path(__file__).parent))[0]
    except Exception:  # noqa: BLE001 - an upgrade may be replacing the package, and the file affects only latency
        return rocksdict.Options(raw_mode=True)


def _options(cache: Any, file_bytes: int, create: bool) -> Any:
    table = rocksdict.BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_bloom_filter(12, False)
    # Indexes and filters are partitioned and count toward the cache; otherwise memory would grow with the keys.
    table.set_cache_index_and_filter_blocks(True)
    table.set_index_type(rocksdict.BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    # Dense partitions: a lookup then rarely has to read more than its data block.
    table.set_metadata_block_size(8 << 10)
    table.set_index_block_restart_interval(16)
    table.set_pin_top_level_index_and_filter(True)
    options = _initial_options()
    options.set_block_based_table_factory(table)
    options.create_if_missing(create)
    options.set_advise_random_on_open(False)  # keeps the kernel's read-ahead; see `Database.cursor`
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_write_buffer_size(MEMTABLE_BYTES)
    options.set_memtable_prefix_bloom_ratio(0.02)
    options.set_memtable_whole_key_filtering(True)
    options.set_target_file_size_base(file_bytes)
    options.set_level_compaction_dynamic_level_bytes(True)
    # Each sync makes a small file in level 0, and each compaction of that level rewrites all of the next one.
    options.set_max_bytes_for_level_base(512 << 20)
    options.set_level_zero_file_num_compaction_trigger(12)
    options.add_compact_on_deletion_collector_factory(50_000, 25_000, 0.0)  # iterators must step over tombstones
    options.set_max_write_buffer_number(12)
    options.set_level_zero_slowdown_writes_trigger(400)
    options.set_level_zero_stop_writes_trigger(400)
    options.set_soft_pending_compaction_bytes_limit(0)
    options.set_hard_pending_compaction_bytes_limit(0)
    options.set_max_background_jobs(3)  # one flush and two compactions
    options.set_max_file_opening_threads(1)
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_bytes_per_sync(1 << 20)  # so that journal syncs do not wait for a burst of writeback
    options.set_max_manifest_file_size(1 << 20)
    options.set_manifest_preallocation_size(64 << 10)
    options.set_max_log_file_size(1 << 20)
    options.set_keep_log_file_num(2)
    options.set_stats_dump_period_sec(0)
    return options


class Database:
    """An open RocksDB database in the directory `path`, without a write-ahead log: writes are durable after `flush`.

    `get`, `get_uncached`, `keys`, `corruption` and the views pass corruption to `on_damage`. The other methods only
    raise it, and may run in any thread. Errors name files as if they were in `reported_path`, if that is given. With
    `open_files_max`, table files are opened when they are first read, and not all at once.

    Raises `Damaged` if a file is missing, truncated or corrupt, `Locked`, or `OSError`.
    """

    def __init__(
        self,
        path: Path,
        *,
        cache_bytes: int = 8 << 20,
        file_bytes: int = 64 << 20,
        create: bool = False,
        compacts: bool = True,
        read_only: bool = False,
        open_files_max: int | None = None,
        reported_path: Path | None = None,
        on_damage: OnDamage = ignore_damage,
    ) -> None:
        self._on_damage = on_damage
        self.fetcher = Fetcher()
        self._fetching = 0  # the threads that are inside the database, which cannot be closed meanwhile
        self._fetch_lock = threading.Lock()
        self._fetch_ended = threading.Condition(self._fetch_lock)
        self.file_bytes = file_bytes
        self._cache_bytes = cache_bytes
        self._cache = rocksdict.Cache(cache_bytes)
        self._options = _options(self._cache, file_bytes, create)
        self._options.set_disable_auto_compactions(not compacts)
        if open_files_max is not None:
            self._options.set_max_open_files(open_files_max)
            self._options.set_table_cache_num_shard_bits(0)  # each shard of that cache would keep a file open
            self._options.set_skip_stats_update_on_db_open(True)
        self._is_read_only = read_only
        self._reported_path = reported_path
        self.closed = True
        self.open(path)

    def open(self, path: Path) -> None:
        """Opens the database again after `close`; its files may have been moved to `path` meanwhile."""
        self.path = path
        self.read_manifest()
        try:
            self._db = self._open_rdict()
        except OSError as error:
            if not (self._is_read_only and is_out_of_space(error)):
                raise
            with discarding_settings(path):
                self._db = self._open_rdict()
        options = rocksdict.WriteOptions()
        options.disable_wal = True
        self._db.set_write_options(options)
        read_options = rocksdict.ReadOptions()
        read_options.fill_cache(False)
        self._uncached = self._db.get_column_family("default")  # its reads add nothing to the block cache
        self._uncached.set_read_options(read_options)
        self.closed = False

    def _open_rdict(self) -> Any:
        access = rocksdict.AccessType.read_only(False) if self._is_read_only else rocksdict.AccessType.read_write()
        try:
            return rocksdict.Rdict(str(self.path), self._options, {"default": self._options}, access)
        except Exception as error:  # noqa: BLE001 - rocksdict raises plain `Exception`
            raise self._translate(error) from None

    @property
    def reported_path(self) -> Path:
        return self._reported_path or self.path

    def enable_compactions(self) -> None:
        """Starts the automatic compactions of a database that was opened without `compacts`."""
        self._options.set_disable_auto_compactions(False)
        try:
            self._db.set_options({"disable_auto_compactions": "false"})
        except Exception as error:  # noqa: BLE001
            raise self._translate(error) from None

    def stop_background_work(self) -> None:
        """Aborts compactions and waits for them. Only reads and `close` are allowed afterwards."""
        self._db.cancel_all_background(True)

    def close(self) -> None:
        """Closes the database without reporting errors, so call `flush` first. Open views remain usable."""
        if not self.closed:
            with self._fetch_ended:
                self.closed = True
                self._fetch_ended.wait_for(lambda: not self._fetching)
            self.stop_background_work()
            for handle in (self._uncached, self._db):
                with suppress(Exception):  # it tries to flush, which fails once background work has stopped
                    handle.close()

    # --- reading

    def get(self, row_key: bytes, may_wait: bool = True) -> bytes | None:
        """Unless it `may_wait`, a cold read raises `NotCached`."""
        fetcher = self.fetcher
        while fetcher.is_cold and (fetcher.may_wait(row_key) if may_wait else fetcher.needs_fetch(row_key)):
            may_exist, cached = self._db.key_may_exist(row_key, True)
            if not may_exist:
                break  # the lookup tells an absent row from an error
            if cached:
                return bytes(cached)
            if not may_wait:
                raise NotCached
            fetcher.wait(row_key, self.fetch_job([row_key]))
        try:
            value: bytes | None = fetcher.block(self._db.get, row_key)
        except Exception as error:  # noqa: BLE001
            raise self.report(self.read_error(error)) from None
        return value

    def begin_fetch(self, row_key: bytes) -> Fetch | None:
        """Starts the fetch for which `get` would wait, if any."""
        if not self.fetcher.needs_fetch(row_key):
            return None
        may_exist, cached = self._db.key_may_exist(row_key, True)
        return self.fetcher.begin_lookup(row_key, self.fetch_job) if may_exist and not cached else None

    def get_uncached(self, row_key: bytes) -> bytes | None:
        """Looks up a row without adding it to the block cache. A cold read blocks."""
        try:
            value: bytes | None = self.fetcher.block(self._uncached.get, row_key)
        except Exception as error:  # noqa: BLE001
            raise self.report(self.read_error(error)) from None
        return value

    def get_all(self, row_keys: list[bytes]) -> list[bytes | None]:
        block, get = self.fetcher.block, self._db.get
        try:
            values: list[bytes | None] = (
                block(get, row_keys) if len(row_keys) >= _MULTI_GET_MIN else block(list, map(get, row_keys))
            )
        except Exception as error:  # noqa: BLE001
            raise self.read_error(error) from None
        return values

    def is_cached(self, row_key: bytes) -> bool:
        """Whether a row exists, is not empty, and is in a memtable or in the block cache."""
        return bool(self._db.key_may_exist(row_key, True)[1])

    def fetch_job(self, row_keys: Iterable[bytes], *, fill_cache: bool = True) -> Iterator[None]:
        """Reads a few rows in each step, in another thread. It ends early if the database is closed."""
        rest = iter(row_keys)
        while step := list(islice(rest, _FETCH_STEP_ROWS)):
            with self._fetch_lock:
                if self.closed:
                    return
                self._fetching += 1
            try:
                (self._db if fill_cache else self._uncached).get(step)
            finally:
                with self._fetch_lock:
                    self._fetching -= 1
                    if not self._fetching:
                        self._fetch_ended.notify()
            yield

    def cursor(self, stop: bytes, *, fill_cache: bool = False, verifies: bool = True) -> Cursor:
        """A point-in-time view of the rows below `stop`. It must be closed. Unless it `verifies`, rows may be wrong.

        It relies on the kernel's read-ahead, which is asynchronous and continues from one cursor to the next. That of
        RocksDB starts small in each cursor, and hides the sequential reads from the kernel.
        """
        self._check_open()
        options = rocksdict.ReadOptions()
        options.set_iterate_upper_bound(stop)
        options.fill_cache(fill_cache)
        options.set_verify_checksums(verifies)
        if verifies:  # past the end of a truncated file, this option makes RocksDB return uninitialized memory
            options.set_readahead_size(1)  # 0 would select RocksDB's automatic read-ahead
        return Cursor(self, self._db.iter(options), stop)

    def view(self) -> RowView:
        """A point-in-time view of all rows, which adds nothing to the block cache. It must be closed."""
        self._check_open()
        return RowView(self, self._uncached.snapshot())

    def _check_open(self) -> None:
        if self.closed:
            raise Failed(f"{self.path} is closed")

    def keys(self, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        """The first `limit` row keys from `start` up to, but excluding, `stop`."""
        with self.cursor(stop, fill_cache=True) as cursor:
            return cursor.keys(start, limit)

    def limit_cache(self, cache_bytes: int) -> None:
        self._cache_bytes = cache_bytes
        self._cache.set_capacity(cache_bytes)

    def drop_cache(self) -> None:
        """Evicts all cached blocks, so that later reads verify the files again."""
        self._cache.set_capacity(0)
        self._cache.set_capacity(self._cache_bytes)

    def read_manifest(self) -> RocksManifest | None:
        """Reads the current MANIFEST; None if it cannot be read. Raises `Damaged` if a record has an invalid type."""
        return RocksManifest.read(self.path, self.reported_path)

    def verify_manifest(self) -> None:
        """Verifies the checksums in RocksDB's MANIFEST file, which it otherwise reads only when opening."""
        while True:
            before = current_manifest(self.path)
            self.read_manifest()
            try:
                rocksdict.Rdict.list_cf(str(self.path), self._options)
            except Exception as error:  # noqa: BLE001
                if current_manifest(self.path) == before:  # otherwise RocksDB has just replaced the MANIFEST
                    raise self._translate(error) from None
            else:
                return

    # --- writing

    def write(self, batch: WriteBatch) -> None:
        try:
            self._db.write(batch)
        except Exception as error:  # noqa: BLE001
            raise self._translate(error) from None

    def flush(self, *, wait: bool = True) -> None:
        """Starts a new memtable and, with `wait`, blocks until all earlier writes are durable."""
        try:
            self._db.flush(wait)
        except Exception as error:  # noqa: BLE001
            raise self._translate(error) from None

    def compact(self, first: bytes | None, last: bytes | None) -> None:
        """Blocks until the rows from `first` to `last` are compacted. Errors surface in later writes."""
        options = rocksdict.CompactOptions()
        options.set_exclusive_manual_compaction(False)
        options.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force_optimized())
        self._db.compact_range(first, last, options)

    # --- statistics and errors

    def statistic(self, name: str) -> int:
        """The integer property `rocksdb.<name>`; 0 once the database is closed."""
        return 0 if self.closed else self._db.property_int_value(f"rocksdb.{name}") or 0

    @property
    def sequence(self) -> int:
        """RocksDB's sequence number of the last write."""
        return int(self._db.latest_sequence_number())

    def table_files(self) -> list[TableFile]:
        return [
            TableFile(file["name"].lstrip("/"), file["size"], file["level"], file["start_key"], file["end_key"])
            for file in (() if self.closed else self._db.live_files())
        ]

    def corruption(self, reason: str) -> StorageError:
        """Reports and returns the error for rows that contradict each other."""
        return self.report(Damaged(self.reported_path, 0, reason))

    def report(self, error: StorageError) -> StorageError:
        """Passes `error` to `on_damage` if it is corruption of an open database, and returns it."""
        if isinstance(error, Damaged) and not self.closed:
            self._on_damage(error)
        return error

    def read_error(self, error: Exception) -> StorageError:
        """Translates the error of a read. As in Bitcask, data that cannot be read counts as corrupt."""
        if isinstance(error, rocksdict.DbClosedError):
            return Failed(f"{self.path} is closed")
        return self._damaged(str(error))

    def _translate(self, error: Exception) -> StorageError | OSError:
        """Translates an error that may be due to corruption or to the operating system.

        A write or flush also reports the error of an earlier compaction. Only the text says whether that was a read.
        """
        text = str(error)
        if isinstance(error, rocksdict.DbClosedError):
            return Failed(f"{self.path} is closed")
        if isinstance(error, UnicodeEncodeError):
            return OSError(errno.EILSEQ, "RocksDB needs a path that is valid UTF-8", str(self.path))
        if "lock hold by current process" in text or "While lock file" in text:
            return Locked(self.path)
        matches = [code for code in errno.errorcode if os.strerror(code) in text]
        code = max(matches, key=lambda each: len(os.strerror(each)), default=0)
        if code == errno.ENOENT or _FAILED_READ.search(text) or not (code or text.startswith("IO error")):
            return self._damaged(text)
        return OSError(code or errno.EIO, text, str(self.path))

    def _damaged(self, text: str) -> Damaged:
        directory = self.reported_path
        name, offset = _FILE_NAME.search(text), _OFFSET.search(text)
        reason = text.replace(f"{self.path}/", "").replace(str(self.path), str(directory)).replace("Corruption: ", "")
        return Damaged(directory / name[0] if name else directory, int(offset[1]) if offset else 0, reason)
