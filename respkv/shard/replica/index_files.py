"""Saves a replica's search indexes in the background, and loads them when its storage engine has been opened.

An *index file* is a cache of one index (`respkv.search.saving`). It is named after the hash of the definition, and
written under a temporary name. No error here has any effect but a longer build. The file is a sequence of frames:

| bytes  | field   | meaning                                                                    |
| ------ | ------- | -------------------------------------------------------------------------- |
| 4      | size    | of the payload; little endian                                              |
| 4      | crc     | crc32 of the payloads of this and all earlier frames                       |
| `size` | payload | first the code version and the definition, then the parts, and last none   |
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from struct import Struct
from typing import TYPE_CHECKING, Final

import msgspec
import structlog
from xxhash import xxh3_64_hexdigest

from respkv.constants.tunables import Tunables
from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk, is_out_of_space
from respkv.keyspace.suspension import Suspender
from respkv.replies.reply import RespError
from respkv.search.catalog import INDEXES_MAX
from respkv.search.schema import Definition
from respkv.shard.replica.quarantine import DELETE_PAUSE_S, INDEX_SUFFIX, delete_in_steps, index_files_in
from respkv.shard.replica.store import ReplicaStore
from respkv.shard.state.indexes import Indexes
from respkv.system.clock import Clock
from respkv.system.threads import Job, Worker
from respkv.text.printable import printable

if TYPE_CHECKING:
    from respkv.search.indexer import Indexer

log = structlog.get_logger()

_POLL_S: Final = 1.0
_CATCH_UP_POLL_S: Final = 0.1
_UNSAVED_DIVISOR: Final = 16  # an index is saved when this fraction of it has changed
_REST_FACTOR: Final = 10  # the pause after saving, as a multiple of the time that it took
_FULL_DISK_REST_S: Final = 3600.0  # the free space may not reflect a quota, which each attempt would use up again
_SYNC_BYTES: Final = 4 << 20  # a larger sync would delay those of the journal
_FRAME_HEAD: Final = Struct("<II")


class _Frames:
    """Writes or reads a file from its start. It keeps no descriptor between calls, so it can be dropped at any time."""

    def __init__(self, path: Path, disk: Disk) -> None:
        self.offset = 0
        self._crc = 0
        self._path = path
        self._disk = disk

    def write(self, payloads: list[bytes]) -> None:
        """Appends frames, and syncs them. Raises OSError."""
        pieces = []
        for payload in payloads:
            self._crc = crc32(payload, self._crc)
            pieces += [_FRAME_HEAD.pack(len(payload), self._crc), payload]
        data, disk = b"".join(pieces), self._disk
        fd = disk.open(self._path) if self.offset else disk.create(self._path)
        try:
            disk.write(fd, data, self.offset)
            disk.sync(fd)
        finally:
            disk.close(fd)
        self.offset += len(data)

    def read(self) -> bytes:
        """Returns the next payload. Raises ValueError if it is corrupt, or OSError."""
        with self._path.open("rb") as file:
            fd, start = file.fileno(), self.offset + _FRAME_HEAD.size
            size, crc = _FRAME_HEAD.unpack(self._disk.read(fd, _FRAME_HEAD.size, self.offset).ljust(_FRAME_HEAD.size))
            if start + size > os.fstat(fd).st_size:
                raise ValueError(f"the frame at {self.offset} is incomplete")
            payload = self._disk.read(fd, size, start)
        if crc32(payload, self._crc) != crc:
            raise ValueError(f"the frame at {self.offset} has a wrong checksum")
        self.offset, self._crc = start + size, crc
        return payload


def _header(definition: Definition) -> bytes:
    from respkv.search.saving import CODE_VERSION  # a node without an index never loads the search libraries

    return b"RKVINDX1" + CODE_VERSION + msgspec.msgpack.encode(definition)


@lru_cache(4 * INDEXES_MAX)
def _path_in(directory: Path, definition: Definition) -> Path:
    return directory / (xxh3_64_hexdigest(msgspec.msgpack.encode(definition)) + INDEX_SUFFIX)


class IndexFiles:
    """The index files in the directory of `store`. `lacks_space` says whether the replica needs their disk space."""

    def __init__(
        self,
        shard: int,
        store: ReplicaStore,
        disk: Disk,
        worker: Worker,
        *,
        clock: Clock,
        tunables: Tunables,
        lacks_space: Callable[[], bool],
    ) -> None:
        self._shard = shard
        self._store = store
        self._disk = disk
        self._worker = worker
        self._now = clock.now
        self._tunables = tunables
        self._lacks_space = lacks_space
        self._indexes: Indexes | None = None
        self._files: set[Path] = set()  # those that may exist, including temporary ones
        self._task: asyncio.Task[None] | None = None
        self._suspender = Suspender(clock.now)
        self._awaited: Callable[[], Awaitable[None]] = worker.pause  # what the suspended work is waiting for
        self._lock = threading.Lock()  # held by each job while it uses the directory
        self._poll_at = self._save_at = 0.0
        self._is_saving = False
        self._last_failure = ""

    def start(self, indexes: Indexes) -> None:
        """Takes on the new `indexes` of a storage engine. Those that have a file wait for it instead of building."""
        self._indexes, self._poll_at, self._files = indexes, 0.0, set()
        with suppress(OSError):
            self._files = index_files_in(self._store.path)
        for definition in indexes.indexers:
            if self._path(definition) in self._files:
                with suppress(RespError):  # the search libraries cannot be loaded
                    indexes.indexer_of(definition).is_loading = True

    def stop(self) -> None:
        """Abandons all work. No job touches the directory afterwards."""
        with self._lock:
            self._indexes, self._is_saving = None, False
        self._suspender.abandon()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def tick(self) -> None:
        indexes = self._indexes
        if indexes is None or not (indexes.indexers or self._files) or self._now() < self._poll_at:
            return
        if self._task is None or self._task.done():
            self._poll_at = self._now() + _POLL_S
            self._task = asyncio.get_running_loop().create_task(self._run(indexes))

    @property
    def is_save_pending(self) -> bool:
        """Whether an index is being saved, or has changed enough to be saved."""
        return self._is_saving or (self._indexes is not None and any(map(self._is_due, self._indexes.started)))

    async def _run(self, indexes: Indexes) -> None:
        for indexer in indexes.busy:
            if indexer.is_loading:
                await self._load(indexes, indexer)
        await self._delete_unwanted(indexes)
        began_at = self._now()
        if began_at >= self._save_at:
            for indexer in filter(self._is_due, indexes.started):
                await self._save(indexes, indexer)
                await self._delete_unwanted(indexes)
                rest_s = max(self._tunables.index_save_every_s, _REST_FACTOR * (self._now() - began_at))
                self._rest(rest_s)

    def _rest(self, seconds: float) -> None:
        self._save_at = max(self._save_at, self._now() + seconds)

    def _path(self, definition: Definition) -> Path:
        return _path_in(self._store.path, definition)

    async def _run_job(self, job: Job, *, is_slow: bool = True) -> None:
        indexes = self._indexes

        def guarded() -> None:
            with self._lock:
                if self._indexes is indexes:
                    job()

        await self._worker.run(guarded, is_slow=is_slow)

    async def _run_in_slices(
        self, work: Callable[[], None], is_wanted: Callable[[], bool], pause: Callable[[], Awaitable[None]]
    ) -> None:
        """Runs `work`, which may call `_wait_for`, until it ends or is no longer wanted. Raises its errors."""
        suspender = self._suspender
        try:
            has_ended = not is_wanted() or suspender.begin(work)
            while not has_ended:
                await (self._awaited() if suspender.is_waiting else pause())
                has_ended = not is_wanted() or suspender.resume()
        except Exception:  # not `finally`, which the garbage collector may run in another greenlet
            suspender.abandon()
            raise
        suspender.abandon()

    def _wait_for(self, job: Job, *, is_slow: bool = True) -> None:
        self._awaited = partial(self._run_job, job, is_slow=is_slow)
        self._suspender.wait()
        self._awaited = self._worker.pause  # releases the job's buffers

    # -- loading

    async def _load(self, indexes: Indexes, indexer: Indexer) -> None:
        path, began_at = self._path(indexer.definition), self._now()
        fields = {"shard": self._shard, "index": printable(indexer.definition.name)}
        frames, payloads = _Frames(path, self._disk), list[bytes]()

        def read() -> bytes:
            self._wait_for(lambda: payloads.append(frames.read()), is_slow=False)
            return payloads.pop()

        def load() -> None:
            if read() != _header(indexer.definition):
                raise ValueError("it was written for another index, or by another version of respkv or of a library")
            indexer.restore(iter(read, b""), self._suspender.check)
            duration_ms = round(1000 * (self._now() - began_at))
            log.info("index_loaded", **fields, documents=len(indexer.index), duration_ms=duration_ms)

        try:
            await self._run_in_slices(
                load,
                lambda: indexer.is_loading and indexes.is_active(indexer),
                partial(self._worker.pause_unless_idle, self._now),
            )
        except Exception as error:  # noqa: BLE001 - whatever is wrong with the file, a build replaces it
            log.info("index_file_ignored", **fields, file=str(path), reason=str(error))
        indexer.is_loading = False
        indexes.on_work()

    # -- saving

    def _deserves_file(self, indexer: Indexer) -> bool:
        assert self._indexes is not None
        is_large = indexer.is_building or self._indexes.memory_bytes_of(indexer) >= self._tunables.index_save_bytes_min
        return is_large and not indexer.is_broken  # its file may be the cause

    def _is_due(self, indexer: Indexer) -> bool:
        if indexer.is_building or not self._deserves_file(indexer):
            return False
        has_changed = indexer.unsaved > len(indexer.index) // _UNSAVED_DIVISOR
        return has_changed or self._path(indexer.definition) not in self._files

    def _has_space(self, size_bytes: int) -> bool:
        """Whether the disk would still be far from refusing writes if `size_bytes` more were used."""
        config = self._store.config
        reserve_bytes = 2 * (config.disk_headroom_bytes + config.journal_segment_bytes)
        with suppress(OSError):  # the file system may not report its free space
            if self._disk.free_bytes(config.dir) - size_bytes < reserve_bytes:
                return False
        return not self._lacks_space()

    async def _save(self, indexes: Indexes, indexer: Indexer) -> None:
        began_at, index, self._is_saving = self._now(), indexer.index, True
        fields = {"shard": self._shard, "index": printable(indexer.definition.name)}

        def save() -> None:
            size_bytes, self._last_failure = self._write(indexer), ""
            log.info("index_saved", **fields, bytes=size_bytes, duration_ms=round(1000 * (self._now() - began_at)))

        def is_wanted() -> bool:  # FT.ALTER replaces the index, whose export would then be inconsistent
            return indexes.is_active(indexer) and indexer.index is index

        try:
            await self._run_in_slices(save, is_wanted, self._worker.pause)
        except Exception as error:  # only the cache is lost
            indexer.unsaved_extra = len(indexer.index) + 1  # it stays due
            if is_out_of_space(error):
                self._rest(_FULL_DISK_REST_S)
            if repr(error) != self._last_failure:
                log.warning("index_save_failed", **fields, reason=str(error), exc_info=not isinstance(error, OSError))
            self._last_failure = repr(error)
        self._is_saving = False

    def _write(self, indexer: Indexer) -> int:
        """Replaces the index's file, and returns its size."""
        path, disk = self._path(indexer.definition), self._disk
        new, old = path.with_name(f"{path.name}.new"), path.with_name(f"{path.name}.old")
        frames, payloads = _Frames(new, disk), [_header(indexer.definition)]

        def require_space() -> None:  # with a margin, so that the file is not deleted again at once
            if not self._has_space(max(_SYNC_BYTES, 2 * indexer.index.memory_bytes - frames.offset)):
                raise OSError("the disk is nearly full")

        def finish() -> None:
            frames.write([*payloads, b""])
            with suppress(FileNotFoundError):  # freeing all its blocks at once would stall other syncs
                disk.rename(path, old)
            disk.rename(new, path)
            disk.sync_dir(path.parent)

        require_space()
        self._files |= {new, old, path}
        for part in indexer.export(self._suspender.check):
            payloads.append(part)
            if sum(map(len, payloads)) >= _SYNC_BYTES:
                self._wait_for(partial(frames.write, payloads))
                payloads.clear()
                require_space()
            self._awaited = self._worker.pause  # a failed job has not reset it
            self._suspender.wait()  # nothing waits for the file, so clients wait for one part at most
        self._wait_for(finish)
        return frames.offset

    # -- deleting

    async def erase(self) -> bool:
        """Deletes all files, so that later ones hold nothing that was removed before. Returns whether it has."""
        indexes = self._indexes
        if indexes is None:
            return False
        for definition in list(indexes.indexers):
            await self._erase_removed(indexes, definition)
        while self._task is not None and not self._task.done():
            await asyncio.wait([self._task])
        if self._indexes is indexes:
            self._task = asyncio.get_running_loop().create_task(self._delete_all(self._files))
            await asyncio.wait([self._task])
        return self._indexes is indexes and not index_files_in(self._store.path)

    async def _erase_removed(self, indexes: Indexes, definition: Definition) -> None:
        """Waits until the index has caught up with the writes so far."""
        stale: set[bytes] | None = None
        while self._indexes is indexes and (indexer := indexes.indexers.get(definition)) and not indexer.is_broken:
            stale = indexer.stale_keys if stale is None else stale & indexer.stale_keys
            if not (stale or indexer.is_loading or indexer.is_building):
                indexes.indexer_of(definition).index.erase_removed()
                indexes.on_work()
                return
            await asyncio.sleep(_CATCH_UP_POLL_S)

    async def _delete_unwanted(self, indexes: Indexes) -> None:
        """Deletes temporary files and those of dropped, failed or small indexes; or all, if disk space is short."""
        if not self._files:
            return
        if self._lacks_space():
            self._rest(_FULL_DISK_REST_S)
        wanted = (each for each, indexer in indexes.indexers.items() if indexer is None or self._deserves_file(indexer))
        await self._delete_all(self._files.difference(map(self._path, wanted) if self._has_space(0) else ()))

    async def _delete_all(self, paths: set[Path]) -> None:
        for path in sorted(paths):
            with suppress(OSError):  # the next pass tries again
                await self._run_job(partial(self._delete, path))
                self._files.discard(path)

    def _delete(self, path: Path) -> None:
        def pause() -> None:  # the file has no name any more, so `stop` need not wait
            self._lock.release()
            self._worker.sleep(DELETE_PAUSE_S)
            self._lock.acquire()

        if path.exists():
            delete_in_steps(path, self._disk, pause)
