"""Changes the size of a journal's files in a worker thread: zero-fills, grows and shrinks its segments.

Segments are filled with zeros in advance, so that a sync does not have to write file metadata.

Only space that holds no frames is affected, so a failure here loses nothing. `respkv.node.idle_journal` decides when to
grow and when to shrink.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from respkv.raft.journal_files import IDLE_SPARE, Segment, SegmentFiles

_GROWTH_FACTOR: Final = 4
_ZERO_FILL_STEP_BYTES: Final = 1 << 20  # a sync of the journal may have to wait for this much

Submit = Callable[[Callable[[], None], Callable[[BaseException | None], None]], object]
"""`submit(job, done)` runs `job` in a thread, then calls `done` on the event loop with the job's error or None."""


class Resizer:
    """Resizes the segments of one journal, with at most one job in flight.

    Args:
        idle_bytes: the size of an idle journal's only segment.
        roll: makes the journal roll over to the spare segment, unless it has buffered writes.
        has_failed: whether the journal has had a disk error or is closed.
    """

    def __init__(
        self, files: SegmentFiles, idle_bytes: int, roll: Callable[[], None], has_failed: Callable[[], bool]
    ) -> None:
        self._files = files
        self._disk = files.disk
        self._idle_bytes = idle_bytes
        self._roll = roll
        self._has_failed = has_failed
        self._is_resizing = False

    def zero_fill_tail(self, submit: Submit) -> None:
        """At startup, zero-fills the rest of the active segment in a thread. That space is used only on success."""
        segment = self._files.segments[-1]
        self._extend(segment, segment.path.stat().st_size, submit)

    def grow(self, submit: Submit) -> None:
        """Extends a segment that `shrink` has made small, well before it is full, so that syncs stay fast."""
        if self._is_resizing or self._has_failed():
            return
        segment = self._files.segments[-1]
        if segment.may_grow and self._files.offset > segment.size // _GROWTH_FACTOR:
            size = min(_GROWTH_FACTOR * segment.size, self._files.allowed_bytes(0))
            if size > segment.size:
                self._extend(segment, size, submit)

    def shrink(self, submit: Submit) -> None:
        """Shrinks the journal towards one segment of `idle_bytes` and no spare, by one step per call.

        An active segment with few frames is truncated. Otherwise the journal rolls over to a small segment, and the
        old one is freed once its Raft log entries are trimmed. Slow file operations run in a thread. Raises OSError
        if the receipt cannot be written.
        """
        if self._is_resizing or self._has_failed():
            return
        files = self._files
        segment, size = files.segments[-1], self._idle_bytes
        if files.spare is not None and files.spare_bytes == files.segment_bytes:
            spare, files.spare = files.spare, None
            self._resize(submit, partial(self._disk.unlink, spare))
        elif len(files.segments) > 1 or size >= files.segment_bytes:
            return
        elif files.spare is not None:
            self._roll()
        elif files.offset > size // 2:
            self._prepare_spare(size, submit)
        elif segment.size > size:
            segment.size, segment.may_grow = size, True
            files.commit_receipt()
            self._resize(submit, partial(self._truncate, segment.path, size))

    def _prepare_spare(self, size: int, submit: Submit) -> None:
        """Creates a zero-filled spare segment of `size` bytes, unless the disk is nearly full."""
        path = self._files.directory / IDLE_SPARE

        def create() -> None:
            self._disk.close(self._disk.create(path))
            try:
                self._zero_fill(path, 0, size)
            except OSError:
                self._disk.unlink(path)
                raise

        def adopt() -> None:
            unused, self._files.spare, self._files.spare_bytes = self._files.spare, path, size
            if unused is not None:
                self._resize(submit, partial(self._disk.unlink, unused))

        if self._files.allowed_bytes(0) >= size:
            self._resize(submit, create, adopt)

    def _extend(self, segment: Segment, size: int, submit: Submit) -> None:
        """Fills `segment` with zeros up to `size` in a thread, and lets frames use that space if it succeeds."""
        may_grow, segment.may_grow = segment.may_grow, False  # so that a failure is not repeated

        def use() -> None:
            segment.size, segment.may_grow = size, may_grow and size < self._files.segment_bytes

        self._resize(submit, partial(self._zero_fill, segment.path, segment.size, size), use)

    def _resize(self, submit: Submit, job: Callable[[], None], on_success: Callable[[], None] = lambda: None) -> None:
        """Runs `job`, which allocates or frees file space that holds no frames, in a thread. Failure is not fatal."""

        def done(error: BaseException | None) -> None:
            self._is_resizing = False
            if error is None and not self._has_failed():
                on_success()

        self._is_resizing = True
        submit(job, done)

    def _zero_fill(self, path: Path, start: int, end: int) -> None:
        fd = self._disk.open(path)  # a separate descriptor, because each one reports a disk error only once
        try:
            for offset in range(start, end, _ZERO_FILL_STEP_BYTES):
                if self._has_failed():  # the space will not be used, and a node that stops waits for this job
                    break
                self._disk.clear(fd, offset, min(offset + _ZERO_FILL_STEP_BYTES, end))
                self._disk.sync(fd)
        finally:
            self._disk.close(fd)

    def _truncate(self, path: Path, size: int) -> None:
        fd = self._disk.open(path)
        try:
            self._disk.truncate(fd, size)
        finally:
            self._disk.close(fd)
