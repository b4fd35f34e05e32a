"""Protects a running node's journal against corruption.

`OutlineWriter` keeps an outline at the end of the journal, without which a start could not salvage it
(`respkv.raft.salvage`). `JournalScrubber` finds corruption before a start does, while the whole log is still in memory.
`ReceiptSyncer` bounds how far a power failure sets the receipt back (`respkv.raft.receipt`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import structlog

from respkv.config.live import Live
from respkv.fileio.disk import is_out_of_space
from respkv.raft import segment as segment_format
from respkv.raft.journal import Journal
from respkv.raft.journal_files import Segment
from respkv.raft.receipt import read_receipt
from respkv.raft.segment import JournalCorrupt
from respkv.system.clock import Clock
from respkv.system.threads import SLICE_PAUSE_S, Worker

log = structlog.get_logger()

RETRY_S: Final = 60.0  # after a rewrite that did not fit on the disk, or a segment that could not be opened


class OutlineWriter:
    """Writes an outline after new frames, and another once they are synced.

    The second one records that sync in its frame header, so that a corrupt last write is noticed even without the
    receipt. Neither is synced at once, which would delay the sync of the next write.

    Args:
        schedule: schedules a loop iteration, which writes the buffered records.
        sync: starts a sync of the journal.
    """

    def __init__(self, live: Live, journal: Journal, schedule: Callable[[], None], sync: Callable[[], None]) -> None:
        self._live = live
        self._journal = journal
        self._schedule = schedule
        self._sync = sync
        self._outline = -1  # the newest frame that holds only an outline
        self._last_write = 0  # the newest frame that holds anything else
        self._recorded_sync = 0  # the `synced` field of frame `_outline`
        self._sequence_before = 0  # the newest frame at the previous `maintain`

    def tick(self) -> None:
        """Writes an outline if one is due. Call it every few tens of milliseconds."""
        journal = self._journal
        if journal.sequence != self._outline:
            self._last_write = journal.sequence
        elif not self._recorded_sync < self._last_write <= journal.synced:
            return
        if not journal.logs or journal.is_full:
            return
        if journal.write_outline():
            self._outline, self._recorded_sync = journal.sequence, journal.synced
        else:
            self._schedule()

    def maintain(self) -> None:
        """Syncs an outline that no write has followed since the previous call, if `appendfsync` is `always`."""
        if self._sequence_before == self._outline and self._live.config.appendfsync == "always":
            self._sync()
        self._sequence_before = self._journal.sequence


class ReceiptSyncer:
    """Syncs the journal's receipt in the worker thread, so that no write waits for it. `fatal` gets a disk error."""

    def __init__(self, journal: Journal, worker: Worker, fatal: Callable[[BaseException], None]) -> None:
        self._journal = journal
        self._worker = worker
        self._fatal = fatal
        self._is_syncing = False

    def maintain(self) -> None:
        """Starts a sync if the receipt has changed. Call it about twice a second. Raises OSError."""
        receipt = self._journal.receipt
        if not receipt.is_open:
            self._journal.replace_receipt()
        elif receipt.needs_sync and not self._is_syncing:
            receipt.needs_sync, self._is_syncing = False, True
            self._worker.submit(receipt.sync, self._on_synced)

    def _on_synced(self, error: BaseException | None) -> None:
        self._is_syncing = False
        if error is not None and not is_out_of_space(error):
            self._fatal(error)


class JournalScrubber:
    """Verifies the journal's segments in a worker thread, and rewrites the journal from memory if one is corrupt.

    It does so every `verify-interval-s`, and on request. It also rewrites a salvaged journal once no entry is missing.

    Args:
        request: returns the id of the latest `respkv verify`.
        repair_small_files: called with each verification. Raises OSError.
        sync: starts a sync of the journal.
    """

    def __init__(
        self,
        live: Live,
        journal: Journal,
        worker: Worker,
        clock: Clock,
        *,
        request: Callable[[], int],
        repair_small_files: Callable[[], None],
        sync: Callable[[], None],
    ) -> None:
        self._live = live
        self._journal = journal
        self._worker = worker
        self._now = clock.now
        self._request = request
        self._repair_small_files = repair_small_files
        self._sync = sync
        self._served_request = request()
        self._started_at = clock.now()  # opening the journal has verified it
        self._remaining: list[Segment] = []
        self._is_reading = False
        self._is_corrupt = False
        self._retry_at = float("-inf")

    def maintain(self) -> None:
        """Starts the work that is due. Call it about twice a second."""
        journal, now, interval_s = self._journal, self._now(), self._live.config.verify_interval_s
        if self._is_reading or now < self._retry_at:
            return
        if self._is_corrupt or (
            journal.has_missing_records and not any(each.missing for each in journal.logs.values())
        ):
            self._rewrite()
        elif self._remaining:
            self._verify_next()
        elif self._request() != self._served_request or 0 < interval_s <= now - self._started_at:
            self._served_request, self._started_at, self._remaining = self._request(), now, journal.segments
            self._verify_small_files()
            self._verify_next()

    def _verify_small_files(self) -> None:
        try:
            self._repair_small_files()
            is_intact = bool(read_receipt(self._journal.directory).salt)
        except OSError as error:
            log.info("journal_verification_postponed", file=str(error.filename), reason=str(error))
            return
        if not is_intact:
            self._journal.replace_receipt()

    def _verify_next(self) -> None:
        segment, pause = self._remaining[0], partial(self._worker.sleep, SLICE_PAUSE_S)
        self._is_reading = True
        job = partial(segment_format.verify, segment.path, segment.frame_key, segment.last, pause)
        self._worker.submit_slow(job, self._on_verified)

    def _on_verified(self, error: BaseException | None) -> None:
        self._is_reading = False
        segment = self._remaining[0]
        try:  # on the event loop, because the size may change during the job
            segment_format.check_size(segment.path, segment.size)
        except (JournalCorrupt, OSError) as problem:
            error = error or problem
        if isinstance(error, FileNotFoundError):
            error = JournalCorrupt(segment.path, 0, "the segment is missing")
        if error is None or segment not in self._journal.segments:  # the file of a freed segment may have been reused
            del self._remaining[0]
            if self._remaining:
                self._verify_next()
            else:
                log.info("journal_verified")
        elif isinstance(error, JournalCorrupt):
            log.error("replica_damaged", file=str(error.file), offset=error.offset, reason=error.detail)
            self._is_corrupt = True
            self._remaining.clear()
        else:
            log.info("journal_verification_postponed", file=str(segment.path), reason=str(error))
            self._retry_at = self._now() + RETRY_S

    def _rewrite(self) -> None:
        if self._journal.rewrite():
            self._is_corrupt = False
            log.info("journal_rewritten")
        else:
            self._retry_at = self._now() + RETRY_S
        self._sync()
