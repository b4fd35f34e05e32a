"""Converts a data directory or a received snapshot from one storage engine to another.

Every record is copied as it was written, so chains, fingerprints and replica checksums stay equal. The copy is built in
a subdirectory and then installed atomically (`respkv.storage.directory`). Whenever the conversion is interrupted, the
directory therefore opens with all its data, in either the old or the new engine.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Unpack

from respkv.fileio.disk import Disk
from respkv.fileio.removal import remove_tree
from respkv.storage import directory, record
from respkv.storage.engine import Engine, EngineOptions, StoredRecord
from respkv.storage.errors import Damaged, OnDamage, StorageError, ignore_damage
from respkv.storage.opening import open_engine, require_available
from respkv.storage.record import OVERHEAD_BYTES, Columns

Progress = Callable[[int, int], None]
"""Receives the number of keys that were copied, and their total."""

_BATCH_RECORDS: Final = 256  # about 2 ms of work
_BATCH_BYTES: Final = 1 << 20
_SYNC_BYTES: Final = 32 << 20


def convert(
    path: Path,
    engine: str,
    progress: Progress = lambda _done, _total: None,
    reserve_bytes: int = 0,
    **options: Unpack[EngineOptions],
) -> bool:
    """Converts the data in the directory `path`, which must not be open, to `engine`. Needs disk space for a copy.

    Returns False, and changes nothing, if the data already belongs to `engine`. Files that belong to no engine are
    kept. `progress` or the option `pause` may raise an exception to cancel the conversion.

    Raises `StorageError` if the directory holds no data, `OSError` (ENOSPC) if the copy would leave less than
    `reserve_bytes` of the disk free, and otherwise like `open_engine`.
    """
    require_available(engine)
    found = directory.engine_of(path)
    if found is None:
        raise StorageError(f"{path} holds no data to convert")
    if found == engine:
        return False
    with open_engine(path, **options) as source, building(path, engine, source, reserve_bytes, **options) as loader:
        _copy(source, loader, progress)
    directory.install(path, path / directory.CONVERTING, options.get("disk") or Disk())
    for closed in (source, loader.target):
        for _ in closed.free_index():
            options.get("pause", lambda: None)()
    return True


@contextmanager
def building(
    path: Path, engine: str, source: Engine, reserve_bytes: int, **options: Unpack[EngineOptions]
) -> Iterator[Loader]:
    """Provides a loader that fills a new `engine` in the subdirectory `converting` of `path` with the keys of `source`.

    After the block, that directory has the index of `source` and can be installed. After an error it is removed.
    """
    pause, output = options.get("pause", lambda: None), path / directory.CONVERTING
    disk = options.get("disk") or Disk()

    def require_space(needed_bytes: int) -> None:
        needed_bytes, free_bytes = needed_bytes + reserve_bytes, disk.usable_bytes(source.path)
        if free_bytes < needed_bytes:
            reason = f"the conversion needs {-(-needed_bytes >> 20)} MiB of free space, but {free_bytes >> 20} are free"
            raise OSError(errno.ENOSPC, reason, str(path))

    def between_batches() -> None:
        require_space(0)  # the size of the copy is only estimated, and others write to the disk too
        pause()

    require_space(_copy_bytes(source))
    try:
        target = open_engine(output, engine, **options)
        try:
            loader = Loader(source, target, between_batches)
            yield loader
            loader.finish()
        except BaseException:
            target.fail()
            raise
        finally:
            target.close()
    except BaseException:
        with suppress(OSError):
            remove_tree(output)
        raise
    (output / directory.LOCK_NAME).unlink()


def estimate_copy_bytes(path: Path, **options: Unpack[EngineOptions]) -> int:
    """The approximate disk space that `convert` needs for the directory `path`. Raises like `open_engine`."""
    with open_engine(path, **options) as source:
        size_bytes = _copy_bytes(source)
    for _ in source.free_index():
        pass
    return size_bytes


def _copy_bytes(source: Engine) -> int:
    """The uncompressed size of the data. `live_bytes` may be compressed, and `measure_data` may be incomplete."""
    return max(source.live_bytes, source.measure_data())


def open_snapshot(
    path: Path,
    engine: str,
    reserve_bytes: int = 0,
    on_damage: OnDamage = ignore_damage,
    **options: Unpack[EngineOptions],
) -> Engine:
    """Opens the received snapshot in the directory `path` with `engine`, after converting it if another one took it.

    It may run in a background thread, and calls the option `pause` every few milliseconds. Raises like `convert`.
    """
    if directory.engine_of(path) is None:
        raise Damaged(path, 0, "the snapshot has no data files")
    convert(path, engine, reserve_bytes=reserve_bytes, **options)
    return open_engine(path, engine, on_damage, **options)


def _copy(source: Engine, loader: Loader, progress: Progress) -> None:
    everything, target = range(source.bucket_count), loader.target
    done, total = 0, source.key_count(everything)
    for stored in source.export():
        if stored.field >= 0:
            if done % _BATCH_RECORDS == 0:
                progress(done, total)
            done += 1
        loader.add(stored)
    loader.flush()
    copied = target.key_count(everything), target.expiring_count
    if copied != (total, source.expiring_count):
        raise Damaged(source.path, 0, f"it counts {total} keys, {source.expiring_count} expiring, but holds {copied}")
    progress(total, total)


class Loader:
    """Appends records to the new engine `target` in batches, and finally gives it the index of `source`.

    Only that final, empty entry has the source's index, so a copy that has lost data never passes for a complete one.
    All others have index 1, so it does not pass for the state at an earlier index either.
    """

    def __init__(self, source: Engine, target: Engine, pause: Callable[[], None]) -> None:
        self._source = source
        self.target = target
        self._pause = pause
        self._batch: list[tuple[bytes, int, int, bytes]] = []
        self._batch_bytes = self._synced_bytes = 0
        target.is_loading = True

    def add(self, stored: StoredRecord) -> None:
        key, record_type, field, value_bytes, chunks = stored
        if value_bytes < _BATCH_BYTES:
            self._batch.append((key, record_type, field, b"".join(chunks)))
            self._batch_bytes += len(key) + value_bytes
            if len(self._batch) >= _BATCH_RECORDS or self._batch_bytes >= _BATCH_BYTES:
                self.flush()
            return
        self.flush()
        columns = Columns([self.target.bucket_of(key)], [key], [OVERHEAD_BYTES + len(key) + value_bytes], b"", [field])
        body = record.encode_in_parts(record_type, field, key, value_bytes, chunks)
        for job in self.target.append_in_slices(*self._next_entry(), columns, body):
            job()
            self._pause()
        self._sync_if_due()

    def add_all(self, records: Iterable[StoredRecord]) -> None:
        for stored in records:
            self.add(stored)

    def apply(self, columns: Columns) -> None:
        """Appends the records of a log entry."""
        self.flush()
        self._append(columns)

    def finish(self) -> None:
        self.flush()
        source, target = self._source, self.target
        target.is_loading = False
        if source.applied:
            target.append(source.applied, source.applied_term, source.clock_ms, Columns([], [], [], b""))
        self._sync()

    def _next_entry(self) -> tuple[int, int, int]:
        source = self._source
        return min(1, source.applied - 1), source.applied_term, source.clock_ms

    def flush(self) -> None:
        """Appends the records that were added so far."""
        if not self._batch:
            return
        keys, types, fields, values = zip(*self._batch, strict=True)
        self._batch, self._batch_bytes = [], 0
        buckets = list(map(self.target.bucket_of, keys))
        self._append(Columns(buckets, list(keys), *record.encode_all(keys, types, fields, values), fields))

    def _append(self, columns: Columns) -> None:
        self.target.append(*self._next_entry(), columns)
        self._pause()
        self._sync_if_due()

    def _sync_if_due(self) -> None:
        if self.target.written_bytes - self._synced_bytes >= _SYNC_BYTES:
            self._sync()

    def _sync(self) -> None:
        target = self.target
        point, self._synced_bytes = target.sync_point(), target.written_bytes
        point.run()
        target.synced_to(point)
        for job in target.maintain():
            if job is not None:
                job()
            self._pause()
