"""The node's journal: the Raft logs of all its shards in one append-only set of files, with group commit.

`Journal.open` recovers everything that `flush` wrote in frames with a sequence number at or below `synced`. A loop
iteration costs one write and at most one fdatasync, however many shards it touched. A disk error is reported once to
`on_failure`, and nothing counts as durable afterwards. Trimming never rewrites data: a segment whose entries are all at
or below their shards' bases is recycled. `respkv.raft.segment` describes the format.

Opening compacts the journal: the live records are written to a fresh segment and synced, and the old segments are
deleted. A torn tail is therefore never appended to, and data that a failed fdatasync left only in the page cache is not
assumed to be on the disk. If the disk is too full for a segment of the usual size, a small one is used. If the fresh
segment does not fit next to the old ones at all, those are rewritten in place and continued; after a torn tail, in a
new small segment.

The caller decides when to sync and on which thread: `sync_request` is called with the descriptors and the sequence
number, and the caller then calls `sync_done` on the event loop.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from mmap import PAGESIZE
from pathlib import Path
from typing import Final

import structlog

from respkv.fileio.disk import DIRECTORY_MODE, Disk, is_out_of_space
from respkv.fileio.finding import Finding
from respkv.raft.log import ShardLog, VoterStatus
from respkv.raft.segment import (
    ENTRY,
    FRAME,
    HEAD_BYTES,
    SALT_BYTES,
    Frame,
    FrameKey,
    Head,
    JournalCorrupt,
    encode_frame,
    head_of,
    list_segments,
    scan,
    segment_path,
)

log = structlog.get_logger()

SMALL_SEGMENT_BYTES = 256 << 10
"""The space for frames in a segment whose full size does not fit on the disk. Client writes are refused in that state,
so there are few frames."""

FREE_SPACE_DIVISOR: Final = 8
"""A new segment takes at most this fraction (1/n) of the free disk space. Writes are refused in stages as the disk
fills, and one large allocation would skip the stages in which clients can still delete keys."""

CLEARED_BYTES: Final = 8 << 20
"""How much of the first segment startup fills with zeros, after its opening frame. `Journal.clear_rest` does the rest.
"""
_CLEAR_STEP_BYTES: Final = 1 << 20  # a sync of the journal may have to wait for this much

SyncRequest = Callable[[tuple[int, ...], int], None]
Submit = Callable[[Callable[[], None], Callable[[BaseException | None], None]], object]
"""Runs the first argument in a thread, then calls the second on the event loop with the job's error or None."""


@dataclass(slots=True)
class _Segment:
    """An open segment file.

    Attributes:
        frame_key: the mark and CRC seed of its frames.
        size: the offset up to which frames may be written.
        last: the sequence number of its newest frame.
        asked: the sequence number of the newest sync request that included it.
        top: the highest index that it holds of each shard.
    """

    number: int
    frame_key: FrameKey
    path: Path
    fd: int
    size: int
    last: int = 0
    asked: int = 0
    top: dict[int, int] = field(default_factory=dict)


class JournalInUse(Exception):
    """Another process has locked the journal's directory."""


class ForeignJournal(JournalCorrupt):
    """The journal is intact but belongs to another node or another topology."""


class Journal:
    """All Raft logs of one node.

    Attributes:
        logs: each shard's `ShardLog`, by shard number.
        sequence: the number of the newest frame written.
        synced: the number of the newest frame known to be on the disk.
        synced_at: the Unix time of the last completed sync.
        frame_bytes: the size of the newest frame.
    """

    def __init__(self, directory: Path, shards: Iterable[int], *, segment_bytes: int, disk: Disk) -> None:
        self.directory = directory
        self.sequence = 0
        self.synced = 0
        self.synced_at = time.time()
        self.frame_bytes = 0
        self.sync_request: SyncRequest | None = None
        self.on_failure: Callable[[BaseException], None] = _raise
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._records: list[bytes] = []
        self._dirty: list[ShardLog] = []
        self.logs = {shard: ShardLog(shard, self._records, self._dirty.append) for shard in shards}
        self._segments: list[_Segment] = []
        self._unsynced: list[_Segment] = []
        self._spare: Path | None = None
        self._salt = b""
        self._at = 0
        self._failed = False
        self._lock = -1

    @classmethod
    def open(
        cls,
        directory: Path,
        shards: Iterable[int],
        *,
        segment_bytes: int = 64 << 20,
        disk: Disk | None = None,
        status_if_new: VoterStatus = VoterStatus.VOTER,
        locked: Callable[[], None] = lambda: None,
    ) -> Journal:
        """Reads and compacts the journal in `directory`, creating it if necessary, and returns it ready for appending.

        Logs that it does not contain start empty, with the voter status `status_if_new`. `locked` is called once the
        directory is locked, before anything is allocated.

        Raises:
            JournalCorrupt: synced data is corrupt.
            JournalInUse: another process has it open.
            OSError: a disk error.
        """
        disk = disk or Disk()
        directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        journal = cls(directory, shards, segment_bytes=segment_bytes, disk=disk)
        journal._take_lock()
        try:
            locked()
            journal._recover(status_if_new)
        except BaseException:
            journal.close()
            raise
        return journal

    # -- the hot path

    def flush(self) -> None:
        """Writes the records buffered since the last call as one frame and requests its sync."""
        if not self._records or self._failed:
            return
        try:
            self._write_frame(self._records)
        except OSError as error:
            self._fail(error)
            return
        self._records.clear()
        top, sequence = self._segments[-1].top, self.sequence
        for shard_log in self._dirty:
            shard_log.written(sequence)
            top[shard_log.shard] = max(top.get(shard_log.shard, 0), shard_log[-1][1])
        self._dirty.clear()
        if self.sync_request is not None:
            self.sync_request(self.ask_sync(), sequence)

    def ask_sync(self) -> tuple[int, ...]:
        """Returns the descriptors to sync before calling `sync_done(sequence)`. They stay open until that call."""
        for segment in self._unsynced:
            segment.asked = self.sequence
        return tuple(segment.fd for segment in self._unsynced)

    def count_written(self) -> list[ShardLog]:
        """Counts written frames as durable (`appendfsync` other than `always`). Returns the logs that advanced."""
        return [shard_log for shard_log in self.logs.values() if shard_log.counted(self.sequence)]

    def sync_done(self, sequence: int, error: BaseException | None = None) -> list[ShardLog]:
        """Records that frames up to `sequence` are on the disk. Returns the logs whose durable state advanced."""
        if error is not None or self._failed:
            if error is not None:
                self._fail(error)
            return []
        self.synced, self.synced_at = max(self.synced, sequence), time.time()
        while len(self._unsynced) > 1 and self._unsynced[0].last <= sequence:
            del self._unsynced[0]
        return [shard_log for shard_log in self.logs.values() if shard_log.synced(sequence)]

    def saved_at(self) -> float:
        """Returns the Unix time up to which everything written is on the disk."""
        return time.time() if self.synced >= self.sequence else self.synced_at

    @property
    def rolled(self) -> bool:
        """Whether a segment other than the active one still needs a sync."""
        return len(self._unsynced) > 1

    def flush_and_wait(self) -> None:
        """Writes the buffered records and syncs them before returning. For startup, before `sync_request` is set."""
        self.flush()
        if self._failed:
            return
        try:
            for descriptor in self.ask_sync():
                self._disk.sync(descriptor)
        except OSError as error:
            self._fail(error)
            raise
        self.sync_done(self.sequence)

    # -- maintenance

    @property
    def file_bytes(self) -> int:
        return sum(segment.size for segment in self._segments)

    def pinned(self) -> dict[int, int]:
        """Returns the index to which each shard must be trimmed to free the oldest segment; empty if there is none to
        free."""
        if len(self._segments) < 2:
            return {}
        top = self._segments[0].top
        return {shard: index for shard, index in top.items() if index > self.logs[shard].base_index}

    def release(self) -> None:
        """Frees the oldest segments that no log needs any more, keeping one for reuse."""
        while len(self._segments) > 1 and self._is_free(self._segments[0]):
            segment = self._segments.pop(0)
            try:
                self._disk.close(segment.fd)
                if self._spare is None and segment.size == self._segment_bytes:
                    self._spare = segment.path.with_suffix(".spare")
                    self._disk.rename(segment.path, self._spare)
                else:
                    self._disk.unlink(segment.path)
            except OSError as error:
                self._fail(error)
                return

    def clear_rest(self, submit: Submit) -> None:
        """Fills the rest of the first segment with zeros in a thread. That space is used only after this succeeds."""
        segment = self._segments[-1]
        cleared, size = segment.size, segment.path.stat().st_size

        def clear() -> None:
            fd = self._disk.open(segment.path)  # a separate descriptor, because each one reports a disk error only once
            try:
                for start in range(cleared, size, _CLEAR_STEP_BYTES):
                    self._disk.clear(fd, start, min(start + _CLEAR_STEP_BYTES, size))
                    self._disk.sync(fd)
            finally:
                self._disk.close(fd)

        def done(error: BaseException | None) -> None:
            if error is None:
                segment.size = size

        submit(clear, done)

    def _is_free(self, segment: _Segment) -> bool:
        logs = self.logs
        unsynced = segment.asked > self.synced or any(segment is other for other in self._unsynced)
        return not unsynced and all(index <= logs[shard].durable_base for shard, index in segment.top.items())

    def close(self) -> None:
        """Writes and syncs the buffered records and unlocks the directory."""
        if not self._failed and self._segments:
            with contextlib.suppress(OSError):
                if self._records:
                    self._write_frame(self._records)
                for segment in self._unsynced:
                    self._disk.sync(segment.fd)
        self._failed = True
        for segment in self._segments:
            with contextlib.suppress(OSError):
                self._disk.close(segment.fd)
        self._segments.clear()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    # -- internals

    def _take_lock(self) -> None:
        self._lock = os.open(self.directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.lockf(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            self._lock = -1
            raise JournalInUse(f"{self.directory}: in use by another process") from None

    def _recover(self, status_if_new: VoterStatus) -> None:
        for leftover in (*self.directory.glob("*.tmp"), *self.directory.glob("*.spare")):
            self._disk.unlink(leftover)
        frames, torn = scan(self.directory)
        if torn is not None:
            log.warning("torn_tail_cut", file=str(torn[0]), offset=torn[1])
        known: set[int] = set()
        for frame in frames:
            self.sequence = frame.sequence
            for kind, shard, index, term, payload in frame.records():
                known.add(shard)
                if shard not in self.logs:
                    raise ForeignJournal(frame.file, frame.offset, f"records of shard {shard}, which is not held here")
                try:
                    self.logs[shard].replay(kind, index, term, payload)
                except ValueError as error:
                    raise JournalCorrupt(frame.file, frame.offset, f"shard {shard}: {error}") from None
        for shard, shard_log in self.logs.items():
            if shard not in known:
                shard_log.voter_status = status_if_new
            if shard_log.has_gap:
                raise JournalCorrupt(
                    self.directory, 0, f"shard {shard}: entries up to {shard_log.base_index} are missing"
                )
        self._compact(frames, torn=torn is not None)

    def _compact(self, frames: list[Frame], *, torn: bool) -> None:
        """Writes all live records to a fresh segment, then deletes the old segments, which contain `frames`."""
        old = list_segments(self.directory)
        number = old[-1][0] + 1 if old else 1
        self._salt = os.urandom(SALT_BYTES)
        head = Head(self._salt, number, fresh=True)
        parts: list[bytes] = []
        for shard_log in self.logs.values():
            parts += shard_log.checkpoint()
            parts += shard_log.entries_as_records()
        opening = head.encode() + encode_frame(head.frame_key, HEAD_BYTES, self.sequence + 1, self.sequence, parts)
        path = segment_path(self.directory, number)
        temporary = path.with_suffix(".tmp")
        fd = self._disk.create(temporary)
        try:
            size = min(self._allocate(fd, len(opening)), len(opening) + CLEARED_BYTES)
            self._disk.clear(fd, len(opening), size)
        except OSError as error:
            self._disk.close(fd)
            self._disk.unlink(temporary)
            if not frames or not is_out_of_space(error):
                raise
            log.warning("journal_not_compacted", needed_bytes=len(opening), reason=error.strerror)
            self._continue_in_place(frames, torn=torn)
            return
        self._disk.write(fd, opening, 0)
        self._disk.sync(fd)
        self._disk.rename(temporary, path)
        self._disk.sync_dir(self.directory)
        self.sequence += 1
        self.synced = self.sequence
        self._at = len(opening)
        top = {shard: shard_log.last_index for shard, shard_log in self.logs.items()}
        segment = _Segment(number, head.frame_key, path, fd, size, last=self.sequence, top=top)
        self._segments = [segment]
        self._unsynced = [segment]
        for _, stale in old:
            self._disk.unlink(stale)

    def _continue_in_place(self, frames: list[Frame], *, torn: bool) -> None:
        """Rewrites `frames` in place, so that the next sync is certain to cover them, and continues after them."""
        paths = {frame.file for frame in frames}
        for number, path in list_segments(self.directory):
            head = head_of(number, path)
            if path not in paths or head is None:  # superseded, or part of a torn tail
                self._disk.unlink(path)
                continue
            fd = self._disk.open(path)
            segment = _Segment(number, head.frame_key, path, fd, os.fstat(fd).st_size)
            self._segments.append(segment)
            self._unsynced.append(segment)
            self._salt = head.salt
            self._disk.write(fd, head.encode(), 0)
        segments = {segment.path: segment for segment in self._segments}
        for frame in frames:
            segment = segments[frame.file]
            again = encode_frame(segment.frame_key, frame.offset, frame.sequence, frame.synced, [frame.body])
            self._disk.write(segment.fd, again, frame.offset)
            segment.last = frame.sequence
            for kind, shard, index, _, _ in frame.records():
                if kind == ENTRY:
                    segment.top[shard] = max(segment.top.get(shard, 0), index)
        self._at = frames[-1].offset + FRAME.size + len(frames[-1].body)
        if torn:
            self._roll(0)
        self.flush_and_wait()

    def _allocate(self, fd: int, needed: int) -> int:
        """Preallocates a segment and returns its size, which is below `segment_bytes` if the disk is nearly full."""
        size, small = self._segment_bytes, needed + SMALL_SEGMENT_BYTES
        with contextlib.suppress(OSError):  # the file system does not report its free space
            size = min(size, max(small, self._disk.free_bytes(self.directory) // FREE_SPACE_DIVISOR))
        size = max(size, needed)
        try:
            self._disk.allocate(fd, size)
        except OSError as error:
            if not is_out_of_space(error) or small >= size:
                raise
            log.warning("journal_segment_scant", bytes=small, wanted_bytes=size, reason=error.strerror)
            self._disk.truncate(fd, 0)  # the failed allocation may have reserved some space
            self._disk.allocate(fd, small)
            return small
        return size

    def _write_frame(self, parts: list[bytes]) -> None:
        frame_bytes = FRAME.size + sum(map(len, parts))
        if self._at + frame_bytes > self._segments[-1].size:
            self._roll(frame_bytes)
        self._append(encode_frame(self._segments[-1].frame_key, self._at, self.sequence + 1, self.synced, parts))

    def _append(self, frame: bytes) -> None:
        """Writes a frame, padded with zeros to the end of the page.

        In a recycled segment the kernel would otherwise have to read the page first, which blocks the event loop.
        """
        segment, end = self._segments[-1], self._at + len(frame)
        self._disk.write(segment.fd, frame + bytes(min(-end % PAGESIZE, segment.size - end)), self._at)
        self.sequence += 1
        self.frame_bytes = len(frame)
        segment.last = self.sequence
        self._at = end

    def _roll(self, frame_bytes: int) -> None:
        number = self._segments[-1].number + 1
        head = Head(self._salt, number, fresh=False)
        parts: list[bytes] = []
        for shard_log in self.logs.values():
            parts += shard_log.checkpoint()
        opening = head.encode() + encode_frame(head.frame_key, HEAD_BYTES, self.sequence + 1, self.synced, parts)
        needed = len(opening) + frame_bytes
        path = segment_path(self.directory, number)
        if self._spare is not None and needed <= self._segment_bytes:
            self._disk.rename(self._spare, path)
            self._spare = None
            fd, size = self._disk.open(path), self._segment_bytes
        else:
            fd = self._disk.create(path)
            size = self._allocate(fd, needed)
        self._disk.sync_dir(self.directory)
        segment = _Segment(number, head.frame_key, path, fd, size)
        self._segments.append(segment)
        self._unsynced.append(segment)
        self._at = 0
        self._append(opening)

    def _fail(self, error: BaseException) -> None:
        if not self._failed:
            self._failed = True
            log.error("journal_failed", error=str(error), directory=str(self.directory))
            self.on_failure(error)


def _raise(error: BaseException) -> None:
    raise error


def read_logs(directory: Path) -> tuple[dict[int, ShardLog], tuple[Path, int] | None]:
    """Returns a journal's logs by shard, and the file and offset of a torn tail. Read-only. Raises JournalCorrupt."""
    logs: dict[int, ShardLog] = {}
    frames, torn = scan(directory)
    for frame in frames:
        for kind, shard, index, term, payload in frame.records():
            try:
                logs.setdefault(shard, ShardLog(shard, [], lambda _: None)).replay(kind, index, term, payload)
            except ValueError as error:
                raise JournalCorrupt(frame.file, frame.offset, f"shard {shard}: {error}") from None
    return logs, torn


def check(directory: Path) -> tuple[list[Finding], dict[int, int]]:
    """Checks the journal of a stopped node without changing it.

    Returns the corruption and torn writes found, and for each shard the index that its data files must reach to leave
    no gap before the log.
    """
    if not list_segments(directory):
        return [Finding(directory, 0, "damage", "the journal's segments are missing")], {}
    try:
        logs, torn = read_logs(directory)
    except JournalCorrupt as error:
        return [Finding(error.file, error.offset, "damage", error.detail)], {}
    findings = [
        Finding(directory, 0, "damage", f"shard {shard_log.shard}: entries up to {shard_log.base_index} are missing")
        for shard_log in logs.values()
        if shard_log.has_gap
    ]
    if torn is not None:
        findings.append(Finding(*torn, "torn", "an unfinished write at the end"))
    return findings, {shard: shard_log.base_index for shard, shard_log in logs.items()}
