"""Bitcask: a durable dictionary of bytes. An append-only log on disk; in memory, where each key's newest record lies.

After "Bitcask: A Log-Structured Hash Table for Fast Key/Value Data" (Sheehy, Smith, 2010), with batches that are there
as a whole or not at all, and that carry the caller's log index: after any crash, `applied` says which index the state
is that of, exactly.

What it promises:
- A commit is one append. After a crash the state is that after some commit, at least the last one known to be synced.
- Every read of a file verifies its record. A damaged one raises `Damaged`; it never becomes an answer.
- Reads never write, wait or allocate more than the value. Background work comes in slices (`maintain`).

What it leaves to others: durability per commit is not its own (`sync_point` when it is wanted), and of what was never
synced all is cut off behind the first frame that is not whole; whether a key has expired is the caller's business (a
merge keeps what nobody deletes); one thread uses an object at a time, except where a docstring says otherwise. All keys
are in memory, at about 140 bytes for one of 20 bytes.

What the disk does not give back, or somebody else has cut off, is damage like wrong bytes (see `respkv.fileio.reader`).
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Self

from respkv.fileio.disk import DIRECTORY_MODE, Disk
from respkv.storage.batch import Batch
from respkv.storage.bitcask import chain, snapshot
from respkv.storage.bitcask.chain import CHAIN_MIN, newest
from respkv.storage.bitcask.datafile import DataFile, lock
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FRAME_HEAD_BYTES, FileHead, encode_head
from respkv.storage.bitcask.keydir import FILE_BYTES_MAX, FILES_MAX, Keydir, locate, locate_all
from respkv.storage.bitcask.maintenance import Maintenance
from respkv.storage.bitcask.queries import KeydirQueries
from respkv.storage.bitcask.recovery import Recovery
from respkv.storage.bitcask.slices import Task, slices
from respkv.storage.bitcask.syncing import SyncPoint
from respkv.storage.bitcask.write_times import WriteTimes
from respkv.storage.engine import PendingSync, Snapshot
from respkv.storage.errors import Damaged, Failed
from respkv.storage.record import CLEAR_FIELD, TOMBSTONE_FIELD, Columns, LongRecord, pieces_of

_JOIN_BYTES_MAX = 1 << 20
_NOTHING: Mapping[bytes, object] = {}


class Bitcask(KeydirQueries):
    """An open directory. Implements `respkv.storage.engine.Engine`.

    Args:
        path: the directory; made when it is missing.
        buckets: in how many dicts the keys lie. A choice of this process alone; nothing of it is on the disk.
        bucket_of: the bucket of a key, `0 <= bucket < buckets`; the key's crc32 modulo `buckets` when not given.
        hidden: these buckets, or so many of the last, hold keys of the caller's own, which are neither counted nor
            listed.
        groups: ranges of buckets whose keys can be removed together (`Batch.clear`). Where that was done, the directory
            can be opened with the same groups only (`UnknownGroup`).
        segment_bytes: the size at which a data file is finished and a new one begun; a larger batch gets a larger file.
        disk: what makes the changes.
        merge_dead_ratio: a finished file is merged when more than this share of its bytes is dead.
        cache_bytes: memory for strings that were read and verified (`respkv.storage.cache`); a third of it is for the
            newest bytes of the log (`respkv.storage.bitcask.tail`).

    Raises `Locked`, `Damaged`, `OSError`.

        with Bitcask("data") as cask:
            cask.put(b"key", b"value")
            cask.flush()
            cask.get(b"key").value
    """

    def __init__(
        self,
        path: Path | str,
        *,
        buckets: int = 1024,
        bucket_of: Callable[[bytes], int] | None = None,
        hidden: int | range = 0,
        groups: Sequence[range] = (),
        segment_bytes: int = 128 << 20,
        disk: Disk | None = None,
        merge_dead_ratio: float = 0.5,
        cache_bytes: int = 0,
    ) -> None:
        if not 1024 <= segment_bytes < FILE_BYTES_MAX:
            raise ValueError(f"segment_bytes must be from 1024 to {FILE_BYTES_MAX - 1}, not {segment_bytes}")
        disk = disk or Disk()
        super().__init__(Path(path), Keydir(buckets, bucket_of, hidden, groups), disk, cache_bytes)
        self.segment_bytes = segment_bytes
        self._merge_dead_ratio = merge_dead_ratio
        self.failed = False
        """A write or sync failed: everything but reading is refused until the directory is opened again."""
        self._write_times = WriteTimes()
        self._appended = (0, 0, 0)  # file number, start and end of the records of the last frame
        self.written_bytes = 0
        """By commits, since the directory was opened."""
        self.reserve_bytes = 0
        """Background work leaves so much of the disk free."""
        self.is_appending = False
        """In slices: the active file has to remain it."""
        self.is_busy = False
        """Files fill up fast: background work leaves the newest finished one alone, most of which may soon be dead."""
        self.path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        self._lock_fd = lock(self.path)
        try:
            snapshot.finish_install(self.path, disk)
            recovery = Recovery(self.path, self._keydir, segment_bytes, disk)
            recovery.run()
            self._start(recovery)
        except BaseException:
            os.close(self._lock_fd)
            raise
        self._maintenance = Maintenance(self)

    def _start(self, recovery: Recovery) -> None:
        self.files: list[DataFile] = recovery.files
        """The log, oldest first; the last one is active. Others read it and leave changes to the engine."""
        self.numbered = list(self.files)
        self._last_reused = -1
        self._track_expires()
        self._salt = int.from_bytes(os.urandom(8), "little") if recovery.salt is None else recovery.salt
        last = self.files[-1] if self.files else None
        self.applied = last.index if last else 0
        self.applied_term = last.term if last else 0
        self.clock_ms = last.clock_ms if last else 0
        self.synced = self.applied
        self._logged_synced = recovery.synced_index  # what the log itself says about being synced
        if last is None or last.sealed:
            try:
                self._active = self._new_file(0, synced=True)
                self.disk.sync_dir(self.path)
            except BaseException:
                for file in self.files:
                    file.close()
                raise
            self._active.named = True
        else:
            self._active = last

    @property
    def merge_dead_ratio(self) -> float:
        """Share of dead bytes at which a finished file is merged; may be changed at any time."""
        return self._merge_dead_ratio

    @merge_dead_ratio.setter
    def merge_dead_ratio(self, ratio: float) -> None:
        if ratio != self._merge_dead_ratio:
            self._merge_dead_ratio = ratio
            self._maintenance.expect_dead()

    def appended_stamps(self) -> Container[int]:
        """The range of locations that the records of the last commit occupy."""
        number, start, end = self._appended
        return range(locate(number, start, 0), locate(number, end, 0))

    def mark_time(self) -> None:
        """Records how far the log has grown by `clock_ms`, for `written_ms`. Call it about once a second."""
        self._write_times.mark(self.files, self.clock_ms)

    def written_ms(self, keys: Iterable[bytes]) -> list[int]:
        """For each of `keys`, which must be stored, a time at or after its last write."""
        buckets, bucket_of = self.buckets, self.bucket_of
        locations = [newest(buckets[bucket_of(key)][key]) for key in keys]
        return self._write_times.of(locations, self.files, self.clock_ms)

    # ------------------------------------------------------------------ writing

    def append(
        self, index: int, term: int, clock_ms: int, columns: Columns, written: Mapping[bytes, object] = _NOTHING
    ) -> None:
        """Appends `columns` as one frame and applies them. Without any the frame records the index alone.
        `written`: what the caller knows of the new values (`Batch.changes`), for the cache.

        `index` must be above `applied` (`ValueError`). Raises `OSError` as it came when the write fails: then nothing
        is applied and the object refuses further writes with `Failed`, because what reached the file is not known.
        """
        keys, sizes, records = columns.keys, columns.sizes, columns.records
        if not len(columns.buckets) == len(keys) == len(sizes) or sum(sizes) != len(records):
            raise ValueError("buckets, keys, sizes and records do not belong together")
        self._take_over(columns, self._append(records, index, term, clock_ms), written)

    def append_puts(
        self,
        index: int,
        term: int,
        clock_ms: int,
        slots: list[int],
        keys: list[bytes],
        sizes: list[int],
        records: bytes,
    ) -> None:
        """`append` of plain string puts: `sizes, records = record.encode_puts(keys, values)`, `slots` are the buckets
        of the keys."""
        self.append(index, term, clock_ms, Columns(slots, keys, sizes, records))

    def batch(self) -> Batch:
        """A new, empty batch for `commit`. Only one at a time makes sense: it reads through to the store as it is."""
        return Batch(self)

    def commit(self, batch: Batch, index: int, term: int, clock_ms: int) -> None:
        """Appends the batch as one frame and applies it. An empty batch records the index alone.

        `index` must be above `applied` (`ValueError`). Raises `OSError` as it came when the write fails: then nothing
        is applied and the object refuses further writes with `Failed`, because what reached the file is not known.
        """
        self.append(index, term, clock_ms, batch.columns())

    def commit_in_slices(self, batch: Batch, index: int, term: int, clock_ms: int) -> Iterator[Callable[[], None]]:
        """`commit` for a batch with long records: yields what is to be run, in any thread, before it is resumed.

        Nothing else may be committed meanwhile; reads see the batch when the iterator has ended, not before. If that
        never happens, what was written is a torn end. Should running a slice raise, call `fail`.
        """
        yield from self.append_in_slices(index, term, clock_ms, *batch.in_parts())

    def append_in_slices(
        self, index: int, term: int, clock_ms: int, columns: Columns, body: Iterable[bytes | memoryview | LongRecord]
    ) -> Iterator[Callable[[], None]]:
        """`append` of `columns` whose records are in `body`, cut anywhere: see `commit_in_slices`."""
        self._check_next(index)
        body_bytes = sum(columns.sizes)
        try:
            active = self._file_for(FRAME_HEAD_BYTES + body_bytes)
        except OSError:
            self.failed = True
            raise
        offset = active.length
        self._tail.skip(active.number, offset + FRAME_HEAD_BYTES + body_bytes)
        at = offset + FRAME_HEAD_BYTES
        self.is_appending = True
        try:
            for pieces in pieces_of(body):
                yield partial(self._write_slice, active.fd, pieces, at)
                at += sum(map(len, pieces))
            head = encode_head(active.seed, offset, body_bytes, index, term, clock_ms, self.synced)
            yield partial(self.disk.write, active.fd, head, offset)
        finally:
            self.is_appending = False
        self._note_appended(FRAME_HEAD_BYTES + body_bytes, index, term, clock_ms)
        self._take_over(columns, offset + FRAME_HEAD_BYTES)

    def _write_slice(self, fd: int, pieces: list[bytes | memoryview], offset: int) -> None:
        for piece in pieces:
            self.disk.write(fd, piece, offset)
            offset += len(piece)
        self.disk.sync(fd)  # or the system lets it pile up, and then makes every writer wait for it

    def fail(self) -> None:
        """What reached the file is not known: refuses further writes."""
        self.failed = True

    def _take_over(self, columns: Columns, offset: int, written: Mapping[bytes, object] = _NOTHING) -> None:
        """Points the keydir at records that lie one behind the other at `offset` of the active file."""
        active, keydir = self._active, self._keydir
        buckets, keys, sizes, _, fields = columns
        if fields and fields[0] == CLEAR_FIELD:
            for key in keys[: fields.count(CLEAR_FIELD)]:
                keydir.clear(key)
            self.cache.clear()
            self._track_expires()
            self._maintenance.expect_dead()
        if self.cache:
            self.cache.changed(keys, written)
        gone_bytes = 0
        locations = locate_all(active.number, offset, sizes)
        if not fields or min(fields) > CLEAR_FIELD:
            keydir.put_all(buckets, keys, locations, fields)
        else:
            for bucket, key, location, size, field in zip(buckets, keys, locations, sizes, fields, strict=True):
                if field > CLEAR_FIELD:
                    keydir.put(bucket, key, location, field)
                    continue
                gone_bytes += size
                if field == TOMBSTONE_FIELD:
                    keydir.delete(bucket, key)
        if fields and self._deadlines is not None:
            self._deadlines.add_records(keys, fields)
        self._appended = active.number, offset, active.length
        active.rows += len(keys)
        active.put_bytes += sum(sizes) - gone_bytes
        active.tombstone_bytes += gone_bytes

    def _append(self, body: bytes, index: int, term: int, clock_ms: int) -> int:
        """Writes one frame to the active file, or to a new one, and returns the offset of its first record."""
        self._check_next(index)
        wanted = FRAME_HEAD_BYTES + len(body)
        try:
            active = self._file_for(wanted)
            offset = active.length
            head = encode_head(active.seed, offset, len(body), index, term, clock_ms, self.synced)
            if len(body) <= _JOIN_BYTES_MAX:
                self.disk.write(active.fd, head + body, offset)
            else:
                self.disk.write(active.fd, body, offset + FRAME_HEAD_BYTES)
                self.disk.write(active.fd, head, offset)
        except ValueError:
            raise
        except BaseException:
            self.failed = True
            raise
        self._note_appended(wanted, index, term, clock_ms)
        offset += FRAME_HEAD_BYTES
        self._tail.append(active.number, offset, body)
        return offset

    def _check_next(self, index: int) -> None:
        self._check_writable()
        if index <= self.applied:
            raise ValueError(f"index {index} is not above {self.applied}")

    def _file_for(self, frame_bytes: int) -> DataFile:
        """The active file, or a new one if a frame of this size does not fit."""
        active = self._active
        if active.length + frame_bytes + FRAME_HEAD_BYTES >= active.size:  # leaves room for the seal, and a byte to cut
            active = self._roll_over(frame_bytes)
        return active

    def _note_appended(self, frame_bytes: int, index: int, term: int, clock_ms: int) -> None:
        active = self._active
        active.length += frame_bytes
        self.written_bytes += frame_bytes
        self._logged_synced = self.synced
        self.applied = active.index = index
        self.applied_term = active.term = term
        self.clock_ms = active.clock_ms = clock_ms

    def _check_writable(self) -> None:
        if self.failed:
            raise Failed(f"an earlier write to {self.path} failed")
        self._check_open()

    def _roll_over(self, frame_bytes: int) -> DataFile:
        """Starts a new active file with room for a frame of this size; the old one waits to be sealed."""
        self._active = self._new_file(frame_bytes)
        return self._active

    def _new_file(self, frame_bytes: int, *, synced: bool = False) -> DataFile:
        new_id = self.files[-1].name.last_id + 1 if self.files else 1
        head = FileHead(self._salt, new_id, new_id, self.applied, 0)
        size = max(self.segment_bytes, len(head.encode()) + frame_bytes + FRAME_HEAD_BYTES + 1)
        if size >= FILE_BYTES_MAX:
            raise ValueError(f"a batch of {frame_bytes} bytes is too large for one file")
        file = DataFile.create(self.path, head, self.take_number(), size, self.disk, synced=synced)
        file.term, file.clock_ms = self.applied_term, self.clock_ms
        self.files.append(file)
        self.numbered[file.number] = file
        return file

    def take_number(self) -> int:
        """What locations will call a new file. Those of merged files are used again, the oldest first, once there are
        no others."""
        numbered = self.numbered
        if len(numbered) < FILES_MAX:
            numbered.append(None)
            return len(numbered) - 1
        following = (number % FILES_MAX for number in count(self._last_reused + 1))
        self._last_reused = next(number for number in following if numbered[number] is None)
        return self._last_reused

    # ------------------------------------------------------------------ writing, alone

    def put(self, key: bytes, value: bytes, expire_ms: int = 0) -> None:
        """Sets one key, as a commit of its own at the next index. Durable after `flush`."""
        batch = self.batch()
        batch.put(key, value, expire_ms=expire_ms)
        self.commit(batch, self.applied + 1, self.applied_term, self.clock_ms)

    def delete(self, key: bytes) -> bool:
        """Removes one key, as a commit of its own; returns whether it was there (if not, nothing is written)."""
        batch = self.batch()
        there = batch.delete(key)
        if there:
            self.commit(batch, self.applied + 1, self.applied_term, self.clock_ms)
        return there

    def merge(self) -> None:
        """Does all background work that is due (see `maintain`), and returns when there is none left."""
        self._maintenance.expect_dead()
        for task in self.maintain():
            if task is not None:
                task()

    # ------------------------------------------------------------------ durability

    def sync_point(self) -> SyncPoint:
        """What is to be done so that everything applied so far is durable; `run` it, then pass it to `synced_to`."""
        self._check_writable()
        unsynced = [file for file in self.files if file.synced_length < file.length and not file.sealed]
        return SyncPoint(self, unsynced)

    def synced_to(self, point: PendingSync) -> None:
        """Takes note of a sync point whose `run` has returned. Points may come back in any order."""
        point.finish()
        if point.index > self.synced:
            self.synced = point.index

    def flush(self) -> None:
        """Returns once everything applied is durable. Blocks; raises `OSError`, and then the object has failed."""
        point = self.sync_point()
        point.run()
        self.synced_to(point)

    def close(self) -> None:
        """Flushes and closes; may be called twice. After a failed write it only closes.

        Afterwards the memory is free as soon as nobody refers to the object.
        """
        if self.closed:
            return
        try:
            self._maintenance.close()
            if not self.failed:
                self._close_cleanly()
        finally:
            self.closed = True
            for file in self.files:
                file.close()
            os.close(self._lock_fd)

    def _close_cleanly(self) -> None:
        """Leaves a last frame that says that all is synced, so that the next opening need not write it again."""
        if self._logged_synced == self.applied:
            return
        self.flush()
        active = self._active
        offset = active.length
        if offset + 2 * FRAME_HEAD_BYTES < active.size:
            head = encode_head(active.seed, offset, 0, self.applied, self.applied_term, self.clock_ms, self.synced)
            self.disk.write(active.fd, head, offset)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # ------------------------------------------------------------------ upkeep

    def maintain(self) -> Iterator[Callable[[], None] | None]:
        """Background work, in slices: finished files are sealed and get hints, dead bytes are counted, files merged.

        Yields None after each slice of at most about 2 ms, for the caller to do other things; yields a callable that
        blocks (an fdatasync, a very large record), to be run in any thread before resuming. Ends when there is nothing
        to do, at once when there was nothing; call it again later. It may be dropped at any yield: the next call goes
        on from there. Commits, reads and snapshots may come between slices; only one `maintain` is resumed at a time.

        A merge or a hint that finds the disk full is undone, and tried anew by a later call. Raises `OSError` when the
        disk refuses otherwise, and `Damaged` when a record is damaged: later calls leave its file as it is.
        """
        return self._maintenance.run()

    def reclaim(self, *, wholly: bool = False) -> None:
        """For a disk that is nearly full: has `maintain` count what is dead, end the active file if much of it is,
        and do one merge, for a small gain if there is no larger one; `wholly`: one after the other, as long as there is
        something to gain. `reclaiming` tells whether it still has to."""
        self._maintenance.reclaiming = True
        self._maintenance.reclaims_wholly = wholly or self._maintenance.reclaims_wholly

    @property
    def reclaiming(self) -> bool:
        """Whether `maintain` still has to do what `reclaim` asked for."""
        return self._maintenance.reclaiming

    def verify(self) -> Iterator[Callable[[], None] | None]:
        """Reads and verifies all that was written by now, in slices as `maintain`, not to be mixed with those.

        Raises `Damaged`, of which `on_damage` is told.
        """
        try:
            for file in self.files.copy():
                if FileHead.decode(file.contents(ahead_bytes=0)[0:FILE_HEAD_BYTES]) != file.head:
                    raise Damaged(file.path, 0, "its head is not intact")
                for step in slices(file):
                    yield step if isinstance(step, Task) else None
        except Damaged as damaged:
            self.on_damage(damaged)
            raise

    def snapshot(self) -> Snapshot:
        """The state as of now as a set of open files; merges and writes that follow do not change it."""
        return snapshot.take(self)

    @staticmethod
    def install(path: Path | str, incoming: Path | str, disk: Disk | None = None) -> None:
        """Replaces the content of the directory `path`, not open at the time, by the files in the directory `incoming`.

        See `snapshot.install`.
        """
        snapshot.install(Path(path), Path(incoming), disk or Disk())

    @property
    def file_count(self) -> int:
        """The number of open data files."""
        return len(self.files)

    @property
    def file_bytes(self) -> int:
        """The bytes in use of all data files."""
        return sum(file.length for file in self.files)

    @property
    def live_bytes(self) -> int:
        """About how many of `file_bytes` belong to records in use, as of the last count; newer files count in full."""
        return sum(file.live_bytes if file.tallied else file.length for file in self.files)

    @property
    def dead_ratio(self) -> float:
        """The share of `file_bytes` that merging could give back, as far as is known."""
        return 1 - self.live_bytes / max(1, self.file_bytes)

    @property
    def spare_bytes(self) -> float:
        """How much background work may write."""
        if not self.reserve_bytes:
            return math.inf
        try:
            return max(0, self.disk.free_bytes(self.path) - self.reserve_bytes)
        except OSError:  # should there be no room, writing tells
            return math.inf

    def require_room(self, size_bytes: int) -> None:
        """For background work that is about to write so much. Raises `OSError` as a full disk does."""
        if size_bytes > self.spare_bytes:
            reason = f"less than the reserve of {self.reserve_bytes} bytes would be free"
            raise OSError(errno.ENOSPC, reason, str(self.path))

    def end_file(self) -> None:
        """For the maintenance: finishes the active file and begins a new one, not while `is_appending`."""
        self._roll_over(0)

    def replace_files(self, merged: list[DataFile], into: DataFile) -> None:
        """For the merge: `into` takes the place of `merged` in the log."""
        start = self.files.index(merged[0])
        self.files[start : start + len(merged)] = [into]

    def relocate(self, key: bytes, old: int, new: int) -> None:
        """For the merge: a record of `key` is at `new` if it is in use and still at `old`."""
        bucket = self.buckets[self.bucket_of(key)]
        place = bucket.get(key)
        if place == old:
            bucket[key] = new
        elif place is not None and place >= CHAIN_MIN:
            bucket[key] = chain.relinked(place, old, new)

    def let_go(self, file: DataFile) -> None:
        """For the merge: no location names this file any more."""
        self.numbered[file.number] = None
        self._measured.clear()
        file.retire()

    def discard(self) -> bool:
        """Frees a slice of the memory of cleared keys; False when there is none left."""
        return self._keydir.discard()
