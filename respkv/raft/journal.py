"""The node's journal: the Raft logs of all its shards in one append-only set of files, with group commit.

`Journal.open` recovers everything that `flush` wrote in frames with a sequence number at or below `synced`. A loop
iteration costs one write and at most one fdatasync, however many shards it touched. A disk error is reported once to
`on_failure`, and nothing counts as durable afterwards. Trimming never rewrites data: a segment whose entries are all at
or below their shards' log bases is recycled. `respkv.raft.segment` describes the format.

A write that finds the disk full is not an error. The journal is then *full*: its records stay buffered, and so do not
become durable, until `retry` has written them. A failed sync is an error whatever its cause, because it is unknown what
the kernel has dropped.

Opening compacts the journal: the journal records that are still needed are written to a fresh segment and synced, and
the old segments are deleted. A torn tail is therefore never appended to, and data that a failed fdatasync left only in
the page cache is not assumed to be on the disk.

Membership changes add and drop shards. A shard tombstone is repeated at the start of every segment until the shard is
added again.

The caller decides when to sync and on which thread: it syncs the descriptors from `start_sync`, and then calls
`sync_done` on the event loop.

`respkv.raft.journal_files` manages the segment files, `respkv.raft.journal_resizer` resizes them in the background, and
`respkv.raft.journal_reader` reads them. `respkv.raft.salvage` explains how a corrupt journal is opened, and
`respkv.raft.receipt` how the loss of its end is noticed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from itertools import takewhile
from pathlib import Path

import structlog

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.fileio.disk import DIRECTORY_MODE, Disk, is_out_of_space
from respkv.fileio.reader import BLOCK_BYTES
from respkv.raft.journal_files import Segment, SegmentFiles
from respkv.raft.journal_reader import Reading, read_frames, refuse_gaps, replay
from respkv.raft.journal_resizer import Resizer
from respkv.raft.log import ShardLog, Tombstone, VoterStatus
from respkv.raft.outline import outline_record
from respkv.raft.segment import (
    FRAME,
    JournalCorrupt,
    list_segments,
    scan,
)
from respkv.system.clock import SYSTEM_CLOCK, Clock
from respkv.system.platform import disable_copy_on_write

log = structlog.get_logger()

OnFailure = Callable[[BaseException], None]


def _raise(error: BaseException) -> None:
    raise error


class Journal:
    """All Raft logs of one node.

    Attributes:
        logs: each shard's `ShardLog`, by shard number.
        tombstones: the shards that were dropped and not added again.
        sequence: the number of the newest frame written.
        synced: the number of the newest frame known to be on the disk.
        synced_at: the Unix time of the last completed sync.
        frame_bytes: the size of the newest frame.
        written_bytes: the size of all frames appended since it was opened.
        is_idle: whether little has been written recently. The journal's owner sets it.
        receipt: the file of the receipt, which the journal's owner syncs periodically.
        resizer: grows and shrinks the segment files.
        corruption: what opening has found, if it had to salvage the journal.
        has_missing_records: the files record missing entries, until the next `rewrite`.
    """

    def __init__(
        self,
        directory: Path,
        *,
        segment_bytes: int,
        disk: Disk,
        clock: Clock,
        tunables: Tunables,
        on_failure: OnFailure,
    ) -> None:
        self.directory = directory
        self._unix_s = clock.unix_s
        self.sequence = 0
        self.synced = 0
        self.synced_at = self._unix_s()
        self.frame_bytes = self.written_bytes = 0
        self.is_idle = False
        self.corruption: JournalCorrupt | None = None
        self.has_missing_records = False
        self._on_failure = on_failure
        self._is_recovered = False
        self._files = SegmentFiles(directory, segment_bytes, tunables.journal_page_bytes, disk)
        self._records: list[bytes] = []
        self._dirty: list[ShardLog] = []
        self.logs: dict[int, ShardLog] = {}
        self.tombstones: dict[int, Tombstone] = {}
        self._failed = False
        self._no_space: OSError | None = None  # the error that has made the journal full
        self._torn_parts = 0  # how many of the buffered parts are in a frame that may be partly written
        self._retried_to = 0  # the newest frame that `retry` has written
        self._last_write = 0  # the newest frame that holds more than an outline
        self.receipt = self._files.receipt
        self.resizer = Resizer(
            self._files, tunables.journal_idle_segment_bytes, self._roll_to_spare, lambda: self._failed
        )

    @classmethod
    def open(
        cls,
        directory: Path,
        shards: Iterable[int] | None,
        *,
        segment_bytes: int = 64 << 20,
        disk: Disk | None = None,
        clock: Clock = SYSTEM_CLOCK,
        tunables: Tunables = DEFAULT_TUNABLES,
        status_if_new: VoterStatus = VoterStatus.VOTER,
        locked: Callable[[], None] = lambda: None,
        keep_corrupt: Callable[[list[Path]], None] = lambda _: None,
        on_failure: OnFailure = _raise,
        read: Callable[[Path], Reading] = read_frames,
    ) -> Journal:
        """Reads and compacts the journal in `directory`, creating it if necessary, and returns it ready for appending.

        `shards` are the shards that the node is configured to hold. Those that the journal does not contain start
        empty, with the voter status `status_if_new`, which says whether the replica may vote. If `shards` is None, the
        node holds whichever shards the journal contains. `locked` is called once the directory is locked, before any
        segment is read or created. `on_failure` gets the first disk error after this call has returned; by default it
        is raised. After a salvage, `keep_corrupt` is called with the old segments before they are deleted. `read`
        supplies the frames to replay.

        Raises:
            ForeignJournal: it contains a shard that is not among `shards`.
            JournalCorrupt: synced data is corrupt, and the journal cannot be salvaged.
            JournalInUse: another process has it open.
            OSError: a disk error.
        """
        disk = disk or Disk()
        directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        journal = cls(
            directory, segment_bytes=segment_bytes, disk=disk, clock=clock, tunables=tunables, on_failure=on_failure
        )
        journal._files.lock()
        try:
            locked()
            disable_copy_on_write(directory)  # on a full disk, the journal relies on its preallocated space
            journal._recover(None if shards is None else list(shards), status_if_new, keep_corrupt, read)
        except BaseException:
            journal.close()
            raise
        journal._is_recovered = True
        return journal

    # -- the hot path

    @property
    def has_records(self) -> bool:
        """Whether records are buffered for the next `flush`."""
        return bool(self._records)

    def flush(self) -> bool:
        """Writes the buffered records as one frame. Returns whether it wrote one, which the caller then syncs."""
        if not self._records or self._failed or self._no_space is not None:
            return False
        try:
            self._write_frame(self._records)
        except OSError as error:
            self._on_write_error(error)
            return False
        self._records.clear()
        top, sequence = self._files.segments[-1].top, self.sequence
        self._last_write = sequence
        for shard_log in self._dirty:
            shard_log.written(sequence)
            top[shard_log.shard] = max(top.get(shard_log.shard, 0), shard_log[-1][1])
        self._dirty.clear()
        return True

    def start_sync(self) -> tuple[int, ...]:
        """Returns the descriptors to sync before calling `sync_done(sequence)`. They stay open until that call."""
        descriptors: tuple[int, ...] = ()
        for segment in self._files.unsynced:
            segment.asked = self.sequence
            descriptors += (segment.fd,)
        return descriptors

    def count_written(self) -> list[ShardLog]:
        """Counts written frames as durable without a sync, for `appendfsync` settings other than `always`.

        Returns the logs in which entries, the term or the vote became durable.
        """
        return [shard_log for shard_log in self.logs.values() if shard_log.counted(self.sequence)]

    def sync_done(self, sequence: int, error: BaseException | None = None) -> list[ShardLog]:
        """Records that frames up to `sequence` are on the disk. Returns the logs whose durable state advanced."""
        if error is not None or self._failed:
            if error is not None:
                self._fail(error)
            return []
        self.synced, self.synced_at = max(self.synced, sequence), self._unix_s()
        try:
            self._files.note_sync(self.synced, self._last_write)
        except OSError as failure:
            self._fail(failure)
            return []
        return [shard_log for shard_log in self.logs.values() if shard_log.synced(sequence)]

    def saved_at(self) -> float:
        """Returns the Unix time up to which everything written is on the disk."""
        return self._unix_s() if self.synced >= self.sequence else self.synced_at

    @property
    def rolled(self) -> bool:
        """Whether a segment older than the one being appended to still needs a sync."""
        return len(self._files.unsynced) > 1

    def flush_and_wait(self) -> None:
        """Writes the buffered records and syncs them before returning. For startup and offline tools.

        Raises OSError if the journal is full.
        """
        self.flush()
        self.retry()
        if self._failed:
            return
        if self._no_space is not None:
            raise self._no_space.with_traceback(None)
        try:
            for descriptor in self.start_sync():
                self._files.disk.sync(descriptor)
        except OSError as error:
            self._fail(error)
            raise
        self.sync_done(self.sequence)

    # -- a full disk

    @property
    def is_full(self) -> bool:
        """Whether records are buffered because the disk had no space for them."""
        return self._no_space is not None

    @property
    def full_errno(self) -> int | None:
        """The number of the error that has made the journal full, or None if it is not."""
        return None if self._no_space is None else self._no_space.errno

    def retry(self) -> bool:
        """Writes the records of a full journal if there is space now. Returns whether it did; the caller then syncs."""
        if self._no_space is None or self._failed:
            return False
        self._no_space = None
        try:
            self._complete_torn_frame()
        except OSError as error:
            self._on_write_error(error)
            return False
        if not self._records:
            self._records += self._checkpoint()  # `flush` reports the torn frame's records with a further frame
        if not self.flush():
            return False
        self._retried_to = self.sequence
        return True

    def has_synced(self, sequence: int) -> bool:
        """Whether all records are on the disk that were buffered when `add` or `drop` returned `sequence`."""
        return self._no_space is None and self.synced >= max(sequence, self._retried_to)

    def _on_write_error(self, error: OSError) -> None:
        if is_out_of_space(error):
            self._no_space = error
        else:
            self._fail(error)

    def _complete_torn_frame(self) -> None:
        """Repeats the failed write of a frame with the same records.

        The frame may already be valid on the disk, so another one must not take its sequence number.
        """
        if self._torn_parts:
            self._write_frame(self._records[: self._torn_parts])
            del self._records[: self._torn_parts]
            self._torn_parts = 0
            top = self._files.segments[-1].top
            for shard_log in self._dirty:
                top[shard_log.shard] = max(top.get(shard_log.shard, 0), shard_log.last_index)

    # -- membership changes

    def add(self, shard: int) -> int:
        """Starts an empty log for `shard`, with the term and vote of its tombstone if there is one.

        Returns the sequence number for which `has_synced` must hold before any of the shard's data files is created.
        """
        assert shard not in self.logs
        tombstone = self.tombstones.pop(shard, None) or Tombstone(0, 0, None, VoterStatus.NEW)
        shard_log = self.logs[shard] = self._new_log(shard)
        shard_log.setCurrentTerm(tombstone.term, tombstone.voted_for)
        shard_log.set_voter_status(tombstone.voter_status)
        self.flush()
        return self.sequence

    def may_drop(self) -> bool:
        """Writes the buffered records, and returns whether the disk had space for them. The caller then syncs."""
        self.flush()
        return not self.is_full

    def drop(self, shard: int, removed_at: int) -> int:
        """Replaces the log of `shard`, which must not be used again, with a tombstone.

        `removed_at` is the log index of a Raft configuration that excludes this node. Returns the sequence number for
        which `has_synced` must hold before any of the shard's data files is deleted. Requires `may_drop`.
        """
        self.flush()  # a rollover must not write the tombstone ahead of the shard's buffered records
        assert not self.is_full
        shard_log = self.logs.pop(shard)
        voter_status = max(shard_log.voter_status, VoterStatus.LEARNER)  # the entries that it acknowledged are gone
        tombstone = self.tombstones[shard] = Tombstone(removed_at, shard_log.term, shard_log.voted_for, voter_status)
        self._records += tombstone.record(shard)
        self.flush()
        self._files.forget_entries(shard, self.sequence)
        return self.sequence

    def _new_log(self, shard: int) -> ShardLog:
        return ShardLog(shard, self._records, self._dirty.append)

    def _checkpoint(self) -> list[bytes]:
        """Returns records of the tombstones, and of each log's base, term and vote."""
        return self._tombstone_records() + [part for each in self.logs.values() for part in each.checkpoint()]

    def _tombstone_records(self) -> list[bytes]:
        return [part for shard, tombstone in self.tombstones.items() for part in tombstone.record(shard)]

    # -- corruption

    def write_outline(self) -> bool:
        """Appends an outline. If no other records are buffered, it is written at once and the result is True.

        Nothing waits for a frame that holds only an outline, so it needs no sync of its own.
        """
        is_alone, written_bytes, last_write = not self._records, self.written_bytes, self._last_write
        if self.logs:
            self._records += outline_record(self.logs, self.tombstones)
        if not is_alone or not self.flush():
            return False
        self.written_bytes = written_bytes  # outlines do not make a journal busy
        self._last_write = last_write
        return True

    def replace_receipt(self) -> None:
        """Writes the receipt to a new file, if the disk has room. Raises OSError."""
        if not self._failed:
            self.receipt.close()
            self._files.commit_receipt()

    @property
    def segments(self) -> list[Segment]:
        """The segments in use, oldest first."""
        return list(self._files.segments)

    @property
    def active_segment(self) -> Segment:
        return self._files.segments[-1]

    def rewrite(self) -> bool:
        """Replaces all segments with a fresh one, from memory, and blocks until that is durable.

        Returns False if the disk has no room for it. Either way the caller then syncs, which notifies the logs.
        """
        self.flush()
        if self.is_full or self._failed:
            return False
        try:
            self._files.delete_spare()
            if not self._files.compact(self.sequence + 1, *self._contents(), may_skip=True):
                return False
        except OSError as error:
            self._fail(error)
            return False
        self.sequence += 1
        self.has_missing_records = any(shard_log.missing for shard_log in self.logs.values())
        return True

    # -- maintenance

    @property
    def file_bytes(self) -> int:
        return sum(segment.size for segment in self._files.segments)

    @property
    def frame_count(self) -> int:
        """The number of frames that a start would read, including those of trimmed entries."""
        return self.sequence - self._files.freed

    @property
    def has_old_segments(self) -> bool:
        return len(self._files.segments) > 1

    def pinned(self) -> dict[int, int]:
        """Returns the index to which each shard must be trimmed to free the oldest segment; empty if there is none to
        free."""
        if not self.has_old_segments:
            return {}
        top = self._files.segments[0].top
        return {shard: index for shard, index in top.items() if index > self.logs[shard].base_index}

    @property
    def releasable_bytes(self) -> int:
        """The size of the segments that `release` would free."""
        return sum(segment.size for segment in takewhile(self._is_free, self._files.segments[:-1]))

    def release(self) -> None:
        """Frees the oldest segments that no log needs any more, keeping one for reuse."""
        self._files.close_superseded(self.synced)
        while len(self._files.segments) > 1 and self._is_free(self._files.segments[0]):
            try:
                self._files.free_oldest()
            except OSError as error:
                self._fail(error)
                return

    def _roll_to_spare(self) -> None:
        if not self._records:  # otherwise the next call does it, after they are written
            try:
                self._roll(0)
            except OSError as error:
                if not is_out_of_space(error):  # the active segment stays in use
                    self._fail(error)

    def _is_free(self, segment: Segment) -> bool:
        logs = self.logs
        unsynced = segment.asked > self.synced or (segment.kept_until > 0 and not self.has_synced(segment.kept_until))
        unsynced = unsynced or any(segment is other for other in self._files.unsynced)
        return not unsynced and all(index <= logs[shard].durable_base for shard, index in segment.top.items())

    def close(self, *, outline: bool = False) -> None:
        """Writes and syncs the buffered records and unlocks the directory. With `outline`, an outline follows them."""
        try:
            if not self._failed and self._is_recovered:
                with contextlib.suppress(OSError):
                    self._complete_torn_frame()
                    if self._records:
                        self._write_frame(self._records)
                        self._records.clear()
                        self._last_write = self.sequence
                    if outline and self.logs:
                        self._write_padding()
                with contextlib.suppress(OSError):  # on a full disk, the earlier frames still need their sync
                    for segment in self._files.unsynced:
                        self._files.disk.sync(segment.fd)
                    self._files.note_sync(self.sequence, self._last_write)
                    self._files.commit_receipt()
                    if outline and self.logs and not self._records and not self._torn_parts:
                        self._write_last_outline()
        finally:
            self._failed = True
            self._files.close()

    # -- internals

    def _recover(
        self,
        shards: list[int] | None,
        status_if_new: VoterStatus,
        keep_corrupt: Callable[[list[Path]], None],
        read: Callable[[Path], Reading],
    ) -> None:
        self._files.remove_leftovers()
        frames, torn, self.corruption = read(self.directory)
        if torn is not None:
            log.warning("torn_tail_cut", file=str(torn[0]), offset=torn[1])
        self.logs, self.tombstones = replay(frames, self._new_log, shards)
        self._last_write = self.sequence = frames[-1].sequence if frames else 0
        del frames  # the compaction needs their memory
        for shard in shards or ():
            if shard not in self.logs and shard not in self.tombstones:
                self.logs[shard] = self._new_log(shard)
                self.logs[shard].voter_status = status_if_new
        self.logs = dict(sorted(self.logs.items()))
        refuse_gaps(self.directory, self.logs)
        self.has_missing_records = any(shard_log.missing for shard_log in self.logs.values())
        if self.corruption is None:
            self._compact(torn=torn is not None)
        else:  # salvaged frames cannot be continued in place
            keep_corrupt([path for _, path in list_segments(self.directory)])
            self._files.compact(self.sequence + 1, *self._contents(), may_skip=False)
            self.synced = self.sequence = self.sequence + 1

    def _contents(self) -> tuple[list[bytes], dict[int, int]]:
        """Returns all journal records that are still needed, and each shard's last log index."""
        parts = self._tombstone_records()
        for shard_log in self.logs.values():
            parts += shard_log.checkpoint()
            parts += shard_log.entries_as_records()
        return parts, {shard: shard_log.last_index for shard, shard_log in self.logs.items()}

    def _compact(self, *, torn: bool) -> None:
        """Writes the needed journal records to a fresh segment, then deletes the old segments."""
        if self._files.compact(self.sequence + 1, *self._contents(), may_skip=self.sequence > 0):
            self.synced = self.sequence = self.sequence + 1
            return
        frames, _ = scan(self.directory)
        if frames[-1].sequence != self.sequence:
            raise OSError(f"{self.directory}: two reads of the journal differ. Check the disk, and start again.")
        self._files.continue_in_place(frames)
        if torn:  # a torn tail is never appended to, so the next frame starts a new segment
            self._files.segments[-1].size = self._files.offset
        self.flush_and_wait()
        self._files.commit_receipt()

    def _write_frame(self, parts: list[bytes]) -> None:
        files, frame_bytes = self._files, FRAME.size + sum(map(len, parts))
        if files.offset + frame_bytes > files.segments[-1].size:
            self._roll(frame_bytes)
        try:
            self._count_frame(files.write_frame(self.sequence + 1, self.synced, parts))
        except OSError:
            self._torn_parts = len(parts)
            raise

    def _roll(self, frame_bytes: int) -> None:
        """Starts a new segment with the tombstones and each log's base, term and vote, and room for `frame_bytes`."""
        self._count_frame(self._files.roll(self.sequence + 1, self.synced, self._checkpoint(), frame_bytes))

    def _write_padding(self) -> None:
        """Fills a block with outlines, so that no bad block costs both the last write and the last outline."""
        parts = outline_record(self.logs, self.tombstones)
        self._write_frame(parts * (BLOCK_BYTES // sum(map(len, parts)) + 1))

    def _write_last_outline(self) -> None:
        """Writes and syncs an outline whose frame shows that all others are synced, which they must be."""
        self.synced = self.sequence
        self._write_frame(outline_record(self.logs, self.tombstones))
        self._files.disk.sync(self._files.segments[-1].fd)

    def _count_frame(self, frame_bytes: int) -> None:
        self.sequence += 1
        self.frame_bytes = frame_bytes
        self.written_bytes += frame_bytes

    def _fail(self, error: BaseException) -> None:
        if not self._failed:
            self._failed = True
            log.error("journal_failed", error=str(error), directory=str(self.directory))
            if not self._is_recovered:
                raise error
            self._on_failure(error)
