"""Schedules the background work on the log, and runs it in slices.

Files are finished in log order. When a new active file starts, the previous one is *sealed* (fdatasync, seal frame,
truncation to its length, fdatasync) and never changes again. It then gets a hint unless it is merged first: when the
same keys are overwritten repeatedly, most of a file is dead by the time it is full, and is never read again. Under
heavy write load (`Bitcask.is_busy`) the newest sealed file is skipped until the next one is full, which leaves less to
copy.

A *tally* scans the keydir and sums the live bytes of each file; commits do not track them. An outdated tally can only
be too high, because sealed files gain no records.

The tally determines what to *merge* (see the module `merge`): runs of adjacent files whose dead fraction exceeds the
configured ratio, or many small files. A tombstone is needed as long as an older file may hold a record of its key. A
file is *clean* if all its records with a value are live, so that no tombstone has anything to hide in it. Tombstones
are therefore dropped once every older file is clean. If they accumulate after files with a few dead records, those
files are merged first.

To *reclaim* space on a nearly full disk, even a small gain justifies a merge, and the active file is ended early if
much of it is dead. Merges and hints leave `Bitcask.reserve_bytes` free; those that do not fit are not chosen.

A merge or hint that runs out of space is undone and retried many runs later. A file that is found to be corrupt gets no
hint and is not merged for as long as the directory stays open.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from itertools import repeat
from operator import and_
from pathlib import Path

import structlog

from respkv.fileio.disk import is_out_of_space
from respkv.storage import record
from respkv.storage.bitcask.datafile import TEMPORARY_SUFFIX, DataFile
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FRAME_HEAD_BYTES, SEAL_MAGIC, encode_head
from respkv.storage.bitcask.hint import Hint
from respkv.storage.bitcask.keydir import FILE_BYTES_MAX, NUMBER_SHIFT, offset_of
from respkv.storage.bitcask.live import locations
from respkv.storage.bitcask.log import Log
from respkv.storage.bitcask.merge import Merge
from respkv.storage.bitcask.slices import Steps, Task, slices
from respkv.storage.columns import SIZE_MASK
from respkv.storage.errors import Damaged

log = structlog.get_logger(__name__)

NEVER = float("-inf")
SLICE_HEADERS = 500  # record headers read per slice, for sizes that the keydir lacks
SMALL_FILES = 4
"""This many adjacent small files (at most an eighth of a segment each) are merged even without dead bytes."""
NO_SPACE_RUNS = 60
"""The number of `Bitcask.maintain` runs that skip merges, or hints, after one ran out of space."""
RECLAIM_DEAD_RATIO = 0.1
"""The fallback for `merge_dead_ratio` when a reclaim finds nothing to merge with that."""
_ALL_BUT_OFFSET = -1 << NUMBER_SHIFT | SIZE_MASK  # masks the offset out of a location
_EMPTY_BYTES = FILE_HEAD_BYTES + FRAME_HEAD_BYTES


class Maintenance:
    """The background work of one `Bitcask`. Work in progress is kept here, so a caller may drop its iterator."""

    def __init__(self, cask: Log) -> None:
        self._cask = cask
        self._closed = False
        self._steps: Steps | None = None
        self._task: Task | None = None
        self._tallied_at = NEVER  # `written_bytes` at the last tally
        self._choice_due = False
        self._runs = 0
        self._merges_from = self._hints_from = 0  # the first run that may try each again
        self._corrupt_files: set[Path] = set()
        self.reclaiming = False
        self.reclaims_wholly = False

    def run(self) -> Iterator[Task | None]:
        """See `Bitcask.maintain`."""
        self._runs += 1
        while not (self._closed or self._cask.failed):
            if self._task is not None and not self._task.done:  # the previous caller did not run it
                yield self._task
                continue
            task_error = None if self._task is None else self._task.error
            if self._steps is None:
                self._steps = self._work()
            try:
                self._task = next(self._steps) if task_error is None else self._steps.throw(task_error)
            except StopIteration:
                self._steps = self._task = None
                return
            except BaseException as error:
                self._steps = self._task = None
                if isinstance(error, Damaged):
                    self._corrupt_files.add(error.file)
                    self._tallied_at = NEVER  # so that the next run chooses among the other files
                if error is not task_error:  # the caller has already seen a task's error
                    raise
            if self._task is None:
                yield None

    def close(self) -> None:
        """Abandons the work in progress and releases the log. The next opening removes incomplete files."""
        steps, self._steps, self._task = self._steps, None, None
        if steps is not None:
            steps.close()
        self._closed = True
        del self._cask  # break the reference cycle, so that no garbage collection is needed

    def expect_dead(self) -> None:
        """Makes the next run tally and merge, even if the disk was recently full. Call it when much may be dead."""
        self._tallied_at = NEVER
        self._merges_from = self._hints_from = 0

    def _work(self) -> Steps:
        cask = self._cask
        while True:
            while cask.discard():
                yield None
            if unsealed := [file for file in cask.files[:-1] if not file.sealed]:
                yield from self._seal(unsealed[0])
            elif self.reclaiming:
                has_merged = yield from self._reclaim()
                self.reclaiming = self.reclaims_wholly = self.reclaims_wholly and has_merged
            elif self._tally_is_due():
                yield from self._tally()
            elif self._choice_due:
                run = self._choose(cask.merge_dead_ratio)
                self._choice_due = False  # if the merge fails, other work continues and the next tally retries
                if run:
                    yield from self._merge(run)
            elif unhinted := self._unhinted():
                yield from self._write_hint(unhinted[0])
            else:
                return

    def _reclaim(self) -> Generator[Task | None, None, bool]:
        """See `Bitcask.reclaim`. Returns whether there was something to merge."""
        cask = self._cask
        if self._runs < self._merges_from:
            return False
        if self._tallied_at != cask.written_bytes:
            yield from self._tally()
        if self._should_end(cask.files[-1]):
            try:
                cask.end_file()
            except OSError as error:
                self._raise_unless_disk_full(error)
                return False
            yield from self._seal(cask.files[-2])
            yield from self._tally()
        for dead_ratio in (cask.merge_dead_ratio, RECLAIM_DEAD_RATIO):
            if run := self._choose(dead_ratio):
                yield from self._merge(run)
                return True
        return False

    def _should_end(self, active: DataFile) -> bool:
        needed = self._needed(active, not all(file.clean for file in self._cask.files[:-1]))
        has_enough_dead_bytes = active.length - needed > self._cask.segment_bytes // 16
        return (
            has_enough_dead_bytes and self._is_dirty(active, needed, RECLAIM_DEAD_RATIO) and not self._cask.is_appending
        )

    def _merge(self, run: list[DataFile]) -> Steps:
        cask = self._cask
        hides = not all(older.clean for older in cask.files[: cask.files.index(run[0])])
        try:
            yield from Merge(cask, run, hides).steps()
            self._choice_due = True
        except OSError as error:
            self._raise_unless_disk_full(error)
            log.warning("no_room_to_merge", file=str(run[0].path), files=len(run), error=str(error))
            self._merges_from = self._runs + NO_SPACE_RUNS
            self._tallied_at = NEVER

    def _raise_unless_disk_full(self, error: OSError) -> None:
        """Re-raises `error` unless it only means that the disk is full."""
        if self._cask.failed or not is_out_of_space(error):
            raise error

    # ------------------------------------------------------------------ finishing a file

    def _unhinted(self) -> list[DataFile]:
        """Returns the files that are ready to get a hint."""
        if self._runs < self._hints_from:
            return []
        return [file for file in self._settled() if not (file.hinted or file.path in self._corrupt_files)]

    def _write_hint(self, file: DataFile) -> Steps:
        hint = Hint()
        for step in slices(file):
            if isinstance(step, Task):
                yield step
            else:
                for records in step:
                    hint.extend(records)
                yield None
        hint.finish(file.length, file.index, file.term, file.clock_ms)
        temporary = file.hint_path.with_name(file.hint_path.name + TEMPORARY_SUFFIX)
        disk = self._cask.disk
        try:
            self._cask.require_room(hint.size_bytes)
            with suppress(FileNotFoundError):
                disk.unlink(temporary)
            yield from hint.write(temporary, file.seed, disk)
            disk.rename(temporary, file.hint_path)
        except Exception as error:
            with suppress(OSError):
                disk.unlink(temporary)
            if not isinstance(error, OSError):
                raise
            self._raise_unless_disk_full(error)
            log.warning("no_room_for_hint", file=str(file.path), error=str(error))
            self._hints_from = self._runs + NO_SPACE_RUNS
            return
        file.hinted = True
        hint.copy_sizes_to(file)

    def _seal(self, file: DataFile) -> Steps:
        """Seals the file. Its data is synced before the seal is written, so a seal proves that the data was durable."""
        cask = self._cask
        last = (file.index, file.term, file.clock_ms)
        length = file.length + FRAME_HEAD_BYTES

        def sync() -> None:
            try:
                cask.disk.sync(file.fd)
            except BaseException:
                cask.failed = True
                raise

        yield Task(sync)
        cask.disk.write(file.fd, encode_head(file.seed, file.length, 0, *last, cask.synced, SEAL_MAGIC), file.length)

        def cut_to_length() -> None:
            try:
                file.truncate(length)
                cask.disk.sync(file.fd)
                cask.disk.sync_dir(cask.path)
            except BaseException:
                cask.failed = True
                raise

        yield Task(cut_to_length)
        file.length = file.synced_length = length
        file.sealed = file.named = True

    # ------------------------------------------------------------------ tally

    def _settled(self) -> list[DataFile]:
        """Returns the sealed files that may be tallied, merged and hinted."""
        sealed = [file for file in self._cask.files if file.sealed]
        return sealed[:-1] if self._cask.is_busy and not self.reclaiming else sealed

    def _tally_is_due(self) -> bool:
        """Whether to tally: sooner for a new file, so that this precedes its hint, and less often for a large log."""
        cask, settled = self._cask, self._settled()
        if not settled or self._runs < self._merges_from:
            return False
        every_bytes = cask.segment_bytes if all(file.tallied for file in settled) else cask.segment_bytes // 2
        return cask.written_bytes - self._tallied_at >= max(every_bytes, cask.file_bytes // 8)

    def _tally(self) -> Steps:
        cask = self._cask
        counted = self._settled()
        self._tallied_at = cask.written_bytes
        live: Counter[int] = Counter()
        for part in locations(cask.buckets):
            yield from self._sum_live_bytes(part, live)
        for file in counted:
            file.live_bytes = live[file.number]
            file.tallied = True
        active = cask.files[-1]
        active.live_bytes = live[active.number]
        self._choice_due = True

    def _sum_live_bytes(self, part: list[int], live: Counter[int]) -> Steps:
        counts = Counter(map(and_, part, repeat(_ALL_BUT_OFFSET)))  # few distinct values, because record sizes repeat
        for masked, count in counts.items():
            live[masked >> NUMBER_SHIFT] += (masked & SIZE_MASK) * count
        if any(masked & SIZE_MASK == SIZE_MASK for masked in counts):
            large = [location for location in part if location & SIZE_MASK == SIZE_MASK]
            for headers, location in enumerate(large, 1):
                file = self._cask.numbered[location >> NUMBER_SHIFT]
                if file is not None and file.path not in self._corrupt_files:
                    size = record.size_at(file.contents(ahead_bytes=0), offset_of(location))
                    live[file.number] += size - SIZE_MASK
                if headers % SLICE_HEADERS == 0:
                    yield None
        yield None

    # ------------------------------------------------------------------ choosing a merge

    def _choose(self, dead_ratio: float) -> list[DataFile]:
        """The next run of files to merge; empty when there is none."""
        cask = self._cask
        run_bytes_max = min(cask.segment_bytes, cask.spare_bytes)
        run: list[DataFile] = []
        run_bytes = 0
        hides = hides_before_run = False
        for file in cask.files:
            if not (file.sealed and file.tallied):
                break
            if not run:
                hides_before_run = hides
            needed = self._needed(file, hides_before_run)
            is_due = self._is_dirty(file, needed, dead_ratio) or self._is_small(file)
            wanted = is_due and self._can_merge(file, needed)
            if run and not (wanted and run_bytes + needed <= run_bytes_max):
                if self._is_worthwhile(run, hides_before_run, dead_ratio):
                    return run
                run, run_bytes, hides_before_run = [], 0, hides
                needed = self._needed(file, hides)
            if wanted and file.length < FILE_BYTES_MAX - (64 << 20):  # room for the copy's frames
                run.append(file)
                run_bytes += needed
            hides = hides or not file.clean
        return run if self._is_worthwhile(run, hides_before_run, dead_ratio) else self._choose_unclean(dead_ratio)

    def _needed(self, file: DataFile, hides: bool) -> int:
        """Returns the bytes of the file's records that a merge would keep."""
        return file.live_bytes + (file.tombstone_bytes if hides else 0)

    def _can_merge(self, file: DataFile, needed: int) -> bool:
        return file.path not in self._corrupt_files and needed <= self._cask.spare_bytes

    def _is_dirty(self, file: DataFile, needed: int, dead_ratio: float) -> bool:
        """Whether the file's dead fraction exceeds `dead_ratio`.

        Until its first merge, which combines frames, their headers count as dead.
        """
        records = file.put_bytes + file.tombstone_bytes
        total = records if file.name.generation else file.length - _EMPTY_BYTES
        return total - needed > dead_ratio * total

    def _is_small(self, file: DataFile) -> bool:
        return file.length <= self._cask.segment_bytes // 8

    def _is_worthwhile(self, run: list[DataFile], hides: bool, dead_ratio: float) -> bool:
        if len(run) >= SMALL_FILES:
            return True
        return any(self._is_dirty(file, self._needed(file, hides), dead_ratio) for file in run)

    def _choose_unclean(self, dead_ratio: float) -> list[DataFile]:
        """Returns the oldest file that is not clean, if the tombstones that such files retain outweigh the cost of
        merging them.
        """
        first: DataFile | None = None
        cost = tombstones = 0
        for file in self._cask.files:
            if not (file.sealed and file.tallied):
                break
            if first is not None:
                tombstones += file.tombstone_bytes
                if tombstones > dead_ratio * cost:
                    return [first]
            if not file.clean:
                needed = file.live_bytes + file.tombstone_bytes
                if not self._can_merge(file, needed):  # so later tombstones must stay
                    break
                first = first or file
                cost += needed
        return []
