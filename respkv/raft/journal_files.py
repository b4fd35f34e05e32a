"""The files of a node's journal: allocation, appending, rollover, reuse and compaction of its segments.

This module knows a frame only as bytes with a sequence number. `respkv.raft.journal` decides what frames contain and
when they are synced, and `respkv.raft.segment` describes the format.

Compaction writes the log entries, terms and votes that are still needed to a fresh segment, syncs it and deletes the
old segments. If the disk is too full for a segment of the usual size, a small one is used. If the fresh segment does
not fit next to the old ones at all, those are rewritten in place and continued.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import structlog

from respkv.fileio.disk import Disk, is_out_of_space
from respkv.raft.receipt import FIELDS, ReceiptFile
from respkv.raft.segment import (
    ENTRY,
    FRAME,
    SALT_BYTES,
    TOMBSTONE,
    Frame,
    FrameKey,
    Head,
    encode_frame,
    encode_opening,
    head_of,
    list_segments,
    segment_path,
)

log = structlog.get_logger()

IDLE_SPARE: Final = "idle.spare"

SMALL_SEGMENT_BYTES = 256 << 10
"""The space for frames in a segment whose full size does not fit on the disk. Client writes are refused in that state,
so there are few frames."""

FREE_SPACE_DIVISOR: Final = 8
"""A new segment takes at most this fraction (1/n) of the free disk space. Writes are refused in stages as the disk
fills, and one large allocation would skip the stages in which clients can still delete keys."""

CLEARED_BYTES: Final = 8 << 20
"""How many bytes after the first frame of a compacted segment are zero-filled during startup. A worker thread fills the
rest later."""


@dataclass(slots=True)
class Segment:
    """An open segment file.

    Attributes:
        frame_key: the four bytes that start each of its frames, and the seed of their CRCs.
        size: the offset up to which frames may be written.
        last: the sequence number of its newest frame.
        asked: the sequence number of the newest sync request that included this segment.
        top: by shard, the highest Raft log index in this segment.
        kept_until: the sequence number of a frame that removes one of its shards from the node. The segment must not be
            freed before that frame is synced.
        may_grow: it was made small because the journal was idle, so it may be extended when writes resume.
    """

    number: int
    frame_key: FrameKey
    path: Path
    fd: int
    size: int
    last: int = 0
    asked: int = 0
    top: dict[int, int] = field(default_factory=dict)
    kept_until: int = 0
    may_grow: bool = False


class JournalInUse(Exception):
    """Another process has locked the journal's directory."""


class SegmentFiles:
    """The segment files of one journal. Every method that touches the disk may raise OSError.

    Attributes:
        segment_bytes: the usual size of a segment.
        segments: the open segments, oldest first. The last one is the active segment.
        unsynced: the segments that the next sync must cover. They reach from that of the newest synced frame to the
            active segment.
        freed: the sequence number of the newest frame that was freed or compacted.
        offset: where the next frame starts in the active segment.
        spare, spare_bytes: the path and size of the spare segment, if there is one.
    """

    def __init__(self, directory: Path, segment_bytes: int, page_bytes: int, disk: Disk) -> None:
        self.directory = directory
        self.segment_bytes = segment_bytes
        self.disk = disk
        self.segments: list[Segment] = []
        self.unsynced: list[Segment] = []
        self.freed = self.offset = 0
        self.spare: Path | None = None
        self.spare_bytes = 0
        self.receipt = ReceiptFile(directory, disk)
        self._receipt_sequence = 0
        self._page_bytes = page_bytes
        self._salt = b""
        self._lock = -1
        self._superseded: list[Segment] = []  # deleted by a compaction, but a sync may still use their descriptors

    # -- opening and closing

    def lock(self) -> None:
        """Locks the directory against other processes. Raises JournalInUse if another process holds the lock."""
        self._lock = os.open(self.directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.lockf(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            self._lock = -1
            raise JournalInUse(f"{self.directory}: in use by another process") from None

    def remove_leftovers(self) -> None:
        """Deletes the temporary files and spare segments of an earlier process."""
        for pattern in ("*.tmp", "[0-9]*.spare", IDLE_SPARE):
            for leftover in list(self.directory.glob(pattern)):
                self.disk.unlink(leftover)

    def compact(self, sequence: int, parts: list[bytes], top: dict[int, int], *, may_skip: bool) -> bool:
        """Writes `parts` as frame `sequence` of a fresh segment, syncs it, and deletes all other segments.

        `top` is the highest log index in `parts`, by shard. With `may_skip`, a full disk is not an error: the old
        segments stay as they are, and the result is False.
        """
        old = list_segments(self.directory)
        number = old[-1][0] + 1 if old else 1
        head = Head(os.urandom(SALT_BYTES), number, fresh=True)
        opening = encode_opening(head, sequence, sequence - 1, parts)
        path = segment_path(self.directory, number)
        temporary = path.with_suffix(".tmp")
        try:
            fd = self.disk.create(temporary)
            with self._undoing_on_error(fd, temporary):
                size = min(self._allocate(fd, len(opening)), len(opening) + CLEARED_BYTES)
                self.disk.clear(fd, len(opening), size)
                self.disk.write(fd, opening, 0)
        except OSError as error:
            if not may_skip or not is_out_of_space(error):
                raise
            log.warning("journal_not_compacted", needed_bytes=len(opening), reason=error.strerror)
            return False
        with self._closing_on_error(fd):
            self.disk.sync(fd)
            self.disk.rename(temporary, path)
            self.disk.sync_dir(self.directory)
        self.freed, self.offset = sequence - 1, len(opening)
        segment = Segment(number, head.frame_key, path, fd, size, last=sequence, top=top)
        self._salt = head.salt
        self._superseded += self.segments
        self.segments = [segment]
        self.unsynced = [segment]
        for _, stale in old:
            self.disk.unlink(stale)
        if old:  # if they came back, a corrupt header of the fresh segment would make them current again
            self.disk.sync_dir(self.directory)
        self._receipt_sequence = sequence
        self.commit_receipt()
        return True

    def delete_spare(self) -> None:
        """Deletes the spare segment, which still has the frames of its last use."""
        if self.spare is not None:
            spare, self.spare = self.spare, None
            self.disk.unlink(spare)

    def close_superseded(self, synced: int) -> None:
        """Closes the segments that a compaction has deleted, once frame `synced` shows that no sync uses them."""
        while self._superseded and self._superseded[-1].asked <= synced:
            with contextlib.suppress(OSError):
                self.disk.close(self._superseded.pop().fd)

    def continue_in_place(self, frames: list[Frame]) -> None:
        """Reopens the old segments for appending, when there is no room to compact them.

        `frames`, which were read from them, are rewritten in place, so that the next sync is certain to cover them.
        """
        paths = {frame.file for frame in frames}
        for number, path in list_segments(self.directory):
            head = head_of(number, path)
            if path not in paths or head is None:  # superseded, or part of a torn tail
                self.disk.unlink(path)
                continue
            fd = self.disk.open(path)
            segment = Segment(number, head.frame_key, path, fd, os.fstat(fd).st_size)
            self.segments.append(segment)
            self.unsynced.append(segment)
            self._salt = head.salt
            self.disk.write(fd, head.encode(), 0)
        segments = {segment.path: segment for segment in self.segments}
        for frame in frames:
            segment = segments[frame.file]
            again = encode_frame(segment.frame_key, frame.offset, frame.sequence, frame.synced, [frame.body])
            self.disk.write(segment.fd, again, frame.offset)
            segment.last = frame.sequence
            for kind, shard, index, _, _ in frame.records():
                if kind == ENTRY:
                    segment.top[shard] = max(segment.top.get(shard, 0), index)
                elif kind == TOMBSTONE:
                    self.forget_entries(shard, frames[-1].sequence)
        self.offset = frames[-1].offset + FRAME.size + len(frames[-1].body)

    def close(self) -> None:
        """Closes the segments without syncing them, and unlocks the directory."""
        for segment in (*self._superseded, *self.segments):
            with contextlib.suppress(OSError):
                self.disk.close(segment.fd)
        self.receipt.close()
        self._superseded.clear()
        self.segments.clear()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    # -- appending

    def write_frame(self, sequence: int, synced: int, parts: list[bytes]) -> int:
        """Appends a frame to the active segment, which must have room for it. Returns the frame's size.

        `parts` are the frame's content, and `synced` is the number of the newest frame known to be on the disk.
        """
        segment, offset = self.segments[-1], self.offset
        return self._write(segment, offset, encode_frame(segment.frame_key, offset, sequence, synced, parts), sequence)

    def _write(self, segment: Segment, offset: int, frame: bytes, sequence: int) -> int:
        """Writes a frame, padded with zeros to the end of the page.

        In a recycled segment the kernel would otherwise have to read the page first, which blocks the event loop.
        """
        end = offset + len(frame)
        self.disk.write(segment.fd, frame + bytes(min(-end % self._page_bytes, segment.size - end)), offset)
        segment.last = sequence
        self.offset = end
        return len(frame)

    def roll(self, sequence: int, synced: int, parts: list[bytes], frame_bytes: int) -> int:
        """Starts a new active segment whose first frame holds `parts`, with room for `frame_bytes` more.

        `sequence` is that frame's number, and `synced` the number of the newest frame known to be on the disk. Returns
        the number of bytes written. If the disk is full, the active segment stays the same.
        """
        number = self.segments[-1].number + 1
        head = Head(self._salt, number, fresh=False)
        opening = encode_opening(head, sequence, synced, parts)
        needed = len(opening) + frame_bytes
        path = segment_path(self.directory, number)
        if self.spare is not None and needed <= self.spare_bytes:
            self.disk.rename(self.spare, path)
            self.spare = None
            fd, size = self.disk.open(path), self.spare_bytes
            may_grow = size < self.segment_bytes
        else:
            fd = self.disk.create(path)
            with self._undoing_on_error(fd, path):
                size, may_grow = self._allocate(fd, needed), False
        segment = Segment(number, head.frame_key, path, fd, size, may_grow=may_grow)
        with self._undoing_on_error(fd, path):
            self.disk.sync_dir(self.directory)
            written_bytes = self._write(segment, 0, opening, sequence)
        self.segments.append(segment)
        self.unsynced.append(segment)
        return written_bytes

    @contextlib.contextmanager
    def _undoing_on_error(self, fd: int, path: Path) -> Iterator[None]:
        """Like `_closing_on_error`, but also deletes the file if the disk is full."""
        try:
            with self._closing_on_error(fd):
                yield
        except OSError as error:
            if is_out_of_space(error):
                self.disk.unlink(path)
            raise

    @contextlib.contextmanager
    def _closing_on_error(self, fd: int) -> Iterator[None]:
        """Closes `fd` if the block raises. For a new segment that is not in `segments` yet."""
        try:
            yield
        except BaseException:
            self.disk.close(fd)
            raise

    # -- the receipt

    def note_sync(self, synced: int, last_write: int) -> None:
        """Records that the frames up to `synced` are on the disk. Only outlines follow frame `last_write`."""
        # A segment must outlast the sync of its successor's first frame, which repeats the terms and votes.
        while len(self.unsynced) > 1 and self.unsynced[0].last < synced:
            del self.unsynced[0]
        self._receipt_sequence = min(synced, last_write)
        self.receipt.update(self._receipt_fields())

    def commit_receipt(self) -> None:
        """Blocks until the receipt on the disk claims no more than the present segments and their sizes."""
        self.receipt.commit(self._receipt_fields())

    def _receipt_fields(self) -> bytes:
        newest = self.unsynced[0]
        return FIELDS.pack(self._salt, self._receipt_sequence, self.segments[0].number, newest.number, newest.size)

    # -- disk space

    def allowed_bytes(self, least: int) -> int:
        """Returns the size for a segment: `segment_bytes`, which a nearly full disk reduces, but not below `least`."""
        try:
            return min(self.segment_bytes, max(least, self.disk.free_bytes(self.directory) // FREE_SPACE_DIVISOR))
        except OSError:  # the file system does not report its free space
            return self.segment_bytes

    def _allocate(self, fd: int, needed: int) -> int:
        """Preallocates a segment and returns its size, which is below `segment_bytes` if the disk is nearly full."""
        small = needed + SMALL_SEGMENT_BYTES
        size = max(self.allowed_bytes(small), needed)
        try:
            self.disk.allocate(fd, size)
        except OSError as error:
            if not is_out_of_space(error) or small >= size:
                raise
            log.warning("journal_segment_scant", bytes=small, wanted_bytes=size, reason=error.strerror)
            self.disk.truncate(fd, 0)  # the failed allocation may have reserved some space
            self.disk.allocate(fd, small)
            return small
        return size

    def forget_entries(self, shard: int, sequence: int) -> None:
        """Stops the entries of a removed `shard` from keeping segments in use.

        `sequence` is the frame that records the removal. Those segments may be freed only once it is synced.
        """
        for segment in self.segments:
            if segment.top.pop(shard, None) is not None:
                segment.kept_until = sequence

    def free_oldest(self) -> None:
        """Closes the oldest segment, and keeps its file as the spare or deletes it."""
        segment = self.segments.pop(0)
        self.freed = segment.last
        self.disk.close(segment.fd)
        self.commit_receipt()
        if not segment.path.exists():  # lost, but no longer needed
            return
        if self.spare is None and segment.size == self.segment_bytes:
            self.spare, self.spare_bytes = segment.path.with_suffix(".spare"), segment.size
            self.disk.rename(segment.path, self.spare)
        else:
            self.disk.unlink(segment.path)
