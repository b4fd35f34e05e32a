"""Schedules a Bitcask's background work on its data files, and does it in time slices of about 2 ms.

Files are sealed in log order. When a new active file starts, the previous one is sealed (fdatasync, the seal,
truncation to its length, fdatasync). It then gets a hint file unless it is merged first: when the same keys are
overwritten repeatedly, most of a file is dead by the time it is full, and is never read again. Under heavy write load
(`Bitcask.is_busy`) the newest sealed file is neither merged nor given a hint until the next one is full, which leaves
less to copy.

A *tally* scans the keydir and sums the live bytes of each file; writes do not update these sums. An outdated tally
can only be too high, because sealed files gain no records.

The tally determines what to merge (see the module `merge`): file ranges whose dead fraction exceeds `merge_dead_ratio`,
or many small files. A tombstone is needed as long as an older file may hold a record of its key. A file is *clean* if
all its records with a value are live, so that no tombstone has anything to hide in it. Tombstones are therefore dropped
once every older file is clean. If they accumulate after files with a few dead records, those files are merged first.

A tally is due after `segment_bytes` of writes, which is the target size of a data file. Deletes write little, so there
is also a periodic *sweep*: it tallies, and rotates the active file if that is worth merging. A sweep happens every
`SWEEP_PASSES` maintenance passes (less often for a large keydir) if anything was written since the last one and the
load is not heavy. A burst of writes postpones it, so a load that is heavy on average causes no sweeps in its pauses.

To *reclaim* space on a nearly full disk, even a small gain justifies a merge, and the active file is rotated early if
much of it is dead. Merges and hints leave a configured amount of disk space free (`Bitcask.reserve_bytes`); those that
do not fit are not chosen. A rewrite (`respkv.storage.rewrite`) seals the active file, and merges every file.

A merge or hint that runs out of space is undone and retried many passes later. A file that is found to be corrupt gets
no hint, and is merged only to repair it (see the module `repair`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from itertools import repeat
from operator import and_

import structlog

from respkv.fileio.disk import is_out_of_space
from respkv.storage.bitcask.datafile import TEMPORARY_SUFFIX, DataFile
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FRAME_HEAD_BYTES, SEAL_MAGIC, encode_head
from respkv.storage.bitcask.hint import Hint
from respkv.storage.bitcask.keydir import FILE_BYTES_MAX, NUMBER_SHIFT
from respkv.storage.bitcask.live import locations
from respkv.storage.bitcask.log import Log
from respkv.storage.bitcask.merge import Merge
from respkv.storage.bitcask.repair import FileRepair
from respkv.storage.bitcask.slices import FileScan, Steps, Task
from respkv.storage.columns import SIZE_MASK
from respkv.storage.engine import BUSY_PASSES
from respkv.storage.errors import Damaged
from respkv.storage.rewrite import CORRUPT, NO_SPACE, Rewrite

log = structlog.get_logger(__name__)

NEVER = float("-inf")
SMALL_FILES = 4
"""This many adjacent small files (at most an eighth of `segment_bytes` each) are merged even without dead bytes."""
NO_SPACE_PASSES = 60
"""The number of maintenance passes that skip merges, or hints, after one ran out of space."""
SWEEP_PASSES = 20
"""The minimum number of maintenance passes between two sweeps."""
_SWEPT_KEYS_PER_PASS = 20_000  # a larger keydir is swept less often
RECLAIM_DEAD_RATIO = 0.1
"""The dead fraction that justifies a merge on a nearly full disk, if no file exceeds `merge_dead_ratio`."""
_END_DIVISOR = 16  # the active file is rotated early if its dead bytes exceed `segment_bytes` / this
END_FRAMES = 20_000
"""An active file with more frames may be rotated whatever its size, because a start scans each of them."""
_ALL_BUT_OFFSET = -1 << NUMBER_SHIFT | SIZE_MASK  # masks the offset out of a location
_EMPTY_BYTES = FILE_HEAD_BYTES + FRAME_HEAD_BYTES


class BitcaskMaintenance:
    """The background work of one `Bitcask`. Work in progress is kept here, so a caller may drop its iterator."""

    def __init__(self, cask: Log) -> None:
        self._cask = cask
        self._closed = False
        self._steps: Steps | None = None
        self._task: Task | None = None
        self._tallied_at = NEVER  # `written_bytes` at the last tally
        self._choice_due = False
        self._passes = 0
        self._swept_at = NEVER  # `written_bytes` at the last sweep
        self._next_sweep_pass = SWEEP_PASSES
        self._quiet_from = 0  # the first pass for which the recent writes average out to a light load
        self._last_pass_at = 0  # `written_bytes` at the start of the last pass
        self._merges_from = self._hints_from = 0  # the first pass that may try each again
        self._repairs: dict[DataFile, FileRepair | None] = {}  # None if the file cannot be repaired
        self.reclaiming = False
        self.is_full_reclaim = False
        self.rewrite: Rewrite | None = None  # a request that has not begun
        self._rewriting: tuple[Rewrite, list[DataFile]] | None = None  # a request that has begun, and its files

    def run(self) -> Iterator[Task | None]:
        """Runs the work that is due. Yields None after each slice, or a blocking task to run before resuming."""
        self._passes += 1
        if not self._closed:
            self._postpone_sweep()
        while not (self._closed or self._cask.failed):
            if self._task is not None and not self._task.is_done:  # the previous caller did not run it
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
                    self.note_corruption(error)
                    self._tallied_at = NEVER  # so that the next pass chooses among the other files
                if error is not task_error:  # the caller has already seen a task's error
                    raise
            if self._task is None:
                yield None

    def close(self) -> None:
        """Abandons the work in progress and drops the reference to the `Bitcask`. The next opening removes incomplete
        files."""
        steps, self._steps, self._task = self._steps, None, None
        if steps is not None:
            steps.close()
        self._closed = True
        del self._cask  # break the reference cycle, so that no garbage collection is needed

    def expect_dead(self) -> None:
        """Makes the next pass tally and merge, even if the disk was recently full. Call it after mass deletes."""
        self._tallied_at = NEVER
        self._merges_from = self._hints_from = 0

    def note_corruption(self, corruption: Damaged) -> None:
        for file in () if self._closed else self._cask.files:
            file.corrupt = file.corrupt or file.path == corruption.file

    def examine_again(self, file: DataFile) -> None:
        """Restarts the repair of `file`. A lost key can delay that for long, while further records become corrupt."""
        if self._repairs.get(file) is not None:
            del self._repairs[file]

    def _work(self) -> Steps:
        cask = self._cask
        if cask.repairs_files:
            for file in [file for file in cask.files if file.corrupt]:
                yield from self._repair(file)
        while True:
            yield from cask.pack_keydir()
            while cask.discard():
                yield None
            if unsealed := [file for file in cask.files[:-1] if not file.sealed]:
                yield from self._seal(unsealed[0])
            elif self.reclaiming:
                has_merged = yield from self._reclaim()
                self.reclaiming = self.is_full_reclaim = self.is_full_reclaim and has_merged
            elif self.rewrite is not None and not cask.is_appending:
                yield from self._begin_rewrite(self.rewrite)
            elif self._tally_is_due():
                yield from self._tally()
            elif self._choice_due:
                file_range = self._choose(cask.merge_dead_ratio)
                self._choice_due = False  # if the merge fails, other work continues and the next tally retries
                if file_range:
                    yield from self._merge(file_range)
            elif self._rewriting is not None:
                yield from self._continue_rewrite(*self._rewriting)
            elif self._sweep_is_due():
                yield from self._sweep()
            elif unhinted := self._unhinted():
                yield from self._write_hint(unhinted[0])
            else:
                return

    def _repair(self, file: DataFile) -> Steps:
        """Advances the repair of a corrupt file. Raises `Damaged` once if that is impossible."""
        if file not in self._repairs:
            if not file.sealed and not (yield from self._seal_through(file)):
                return
            self._repairs[file], started = None, FileRepair(self._cask, file)
            yield from started.examine()
            self._repairs[file] = started
        repair = self._repairs[file]
        if repair is None or (yield from repair.has_live_corruption()) or self._passes < self._merges_from:
            return
        del self._repairs[file]  # if the merge finds more corruption, the file is examined again
        yield from self._merge([file], repair.deletions)
        if file.retired:
            log.info("data_file_repaired", file=str(file.path))

    def _reclaim(self) -> Generator[Task | None, None, bool]:
        """Frees space on a nearly full disk with one merge. Returns whether there was something to merge."""
        cask = self._cask
        if self._passes < self._merges_from:
            return False
        if self._tallied_at != cask.written_bytes:
            yield from self._tally()
        if not (yield from self._end_active_file(RECLAIM_DEAD_RATIO)):
            return False
        for dead_ratio in (cask.merge_dead_ratio, RECLAIM_DEAD_RATIO):
            if file_range := self._choose(dead_ratio):
                yield from self._merge(file_range)
                return True
        return False

    def _begin_rewrite(self, request: Rewrite) -> Steps:
        files = self._cask.files.copy()
        if (yield from self._seal_through(files[-1])):
            yield from self._tally(files)
            self._rewriting = request, files
        else:
            self._end_rewrite(request, NO_SPACE)
        if self.rewrite is request:
            self.rewrite = None

    def _continue_rewrite(self, request: Rewrite, files: list[DataFile]) -> Steps:
        """Merges the oldest of `files` that fits, so that no tombstone is needed. Any other merge counts too."""
        left = [file for file in files if not file.retired]
        if file := next((each for each in left if self._can_merge(each, each.live_bytes)), None):
            yield from self._merge([file])
            if not file.retired:
                self._end_rewrite(request, NO_SPACE)
        elif left:
            self._end_rewrite(request, CORRUPT if any(each.corrupt for each in left) else NO_SPACE)
        else:
            kept = next((each.path for each in files if each.path.exists()), None)
            self._end_rewrite(request, f"{kept} could not be removed; restart the node" if kept else "")

    def _end_rewrite(self, request: Rewrite, problem: str) -> None:
        request.end(problem)
        self._rewriting = None

    def _postpone_sweep(self) -> None:
        """Postpones sweeps until the recent writes average out to a light load, but by `SWEEP_PASSES` at most."""
        cask = self._cask
        passes = (cask.written_bytes - self._last_pass_at) * BUSY_PASSES // cask.segment_bytes
        self._last_pass_at = cask.written_bytes
        self._quiet_from = min(max(self._quiet_from, self._passes) + passes, self._passes + SWEEP_PASSES)

    def _sweep_is_due(self) -> bool:
        cask = self._cask
        if self._passes < max(self._next_sweep_pass, self._quiet_from, self._merges_from) or cask.is_busy:
            return False
        return self._swept_at != cask.written_bytes and self._is_worth_rotating(cask.file_bytes)

    def _is_worth_rotating(self, dead_bytes: int) -> bool:
        cask, active = self._cask, self._cask.files[-1]
        frames = min(cask.applied - active.head.base_index, active.length // FRAME_HEAD_BYTES)  # indexes may have gaps
        return dead_bytes > cask.segment_bytes // _END_DIVISOR or frames > END_FRAMES

    def _sweep(self) -> Steps:
        cask = self._cask
        self._swept_at = cask.written_bytes
        self._next_sweep_pass = self._passes + max(SWEEP_PASSES, sum(map(len, cask.buckets)) // _SWEPT_KEYS_PER_PASS)
        yield from self._tally()
        yield from self._end_active_file(cask.merge_dead_ratio)

    def _end_active_file(self, dead_ratio: float) -> Generator[Task | None, None, bool]:
        """After a tally, seals the active file if more than `dead_ratio` of it is dead, so that it can be merged.

        Returns False if there is no space for a new active file.
        """
        cask = self._cask
        active = cask.files[-1]
        needed = self._needed(active, not all(file.clean or not file.live_bytes for file in cask.files[:-1]))
        has_enough_dead_bytes = self._is_worth_rotating(active.length - needed)
        if not has_enough_dead_bytes or not self._is_dirty(active, needed, dead_ratio) or cask.is_appending:
            return True
        if not (yield from self._seal_through(active)):
            return False
        yield from self._tally()
        return True

    def _seal_through(self, last: DataFile) -> Generator[Task | None, None, bool]:
        """Seals the files up to `last`. Returns False if that is the active file and no other can be started now."""
        cask = self._cask
        if last is cask.files[-1]:
            if cask.is_appending:
                return False
            try:
                cask.end_file()
            except OSError as error:
                self._raise_unless_disk_full(error)
                return False
        while unsealed := [file for file in cask.files[:-1] if not file.sealed]:  # files are sealed in order
            yield from self._seal(unsealed[0])
        return True

    def _merge(self, file_range: list[DataFile], deletions: list[tuple[int, bytes]] | None = None) -> Steps:
        cask = self._cask
        older = cask.files[: cask.files.index(file_range[0])]
        # A corrupt file may be newer than the last tally, which then says nothing about its tombstones.
        needs_tombstones = not all(file.clean and deletions is None for file in older)
        try:
            yield from Merge(cask, file_range, needs_tombstones, deletions).steps()
            self._choice_due = True
        except OSError as error:
            self._raise_unless_disk_full(error)
            log.warning("no_room_to_merge", file=str(file_range[0].path), files=len(file_range), error=str(error))
            self._merges_from = self._passes + NO_SPACE_PASSES
            self._tallied_at = NEVER

    def _raise_unless_disk_full(self, error: OSError) -> None:
        """Re-raises `error` unless the disk is full and the storage engine has not been marked as failed."""
        if self._cask.failed or not is_out_of_space(error):
            raise error

    # ------------------------------------------------------------------ finishing a file

    def _unhinted(self) -> list[DataFile]:
        """Returns the files that are ready to get a hint."""
        if self._passes < self._hints_from:
            return []
        return [file for file in self._sealed_files() if not (file.hinted or file.corrupt)]

    def _write_hint(self, file: DataFile) -> Steps:
        hint = Hint()
        for step in FileScan(file).slices(self._cask.tunables.maintenance_slice_records):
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
            self._hints_from = self._passes + NO_SPACE_PASSES
            return
        file.hinted = True
        hint.copy_sizes_to(file)
        if file.key_log is not None:
            file.key_log = None
            with suppress(OSError):  # the next opening removes the leftover
                disk.unlink(file.key_log_path)

    def _seal(self, file: DataFile) -> Steps:
        """Seals the file. Its data is synced before the seal is written, so a seal proves that the data was durable."""
        cask = self._cask
        last = (file.index, file.term, file.clock_ms)
        length = file.length + FRAME_HEAD_BYTES
        keys = None if file.key_log is None else file.key_log.prepare_write(file.length)

        def sync() -> None:
            try:
                cask.disk.sync(file.fd)
            except BaseException:
                cask.failed = True
                raise
            if keys is not None:
                keys.run(file.key_log_path, cask.disk)

        yield Task(sync)
        if keys is not None:
            keys.finish()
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

    def _sealed_files(self) -> list[DataFile]:
        """Returns the sealed files that may be tallied, merged and hinted."""
        sealed = [file for file in self._cask.files if file.sealed]
        return sealed[:-1] if self._cask.is_busy and not self.reclaiming else sealed

    def _tally_is_due(self) -> bool:
        """Whether enough bytes were written for another tally: `segment_bytes`, or half of that if a sealed file has no
        tally yet (so that it is tallied before it gets a hint), and at least an eighth of the log's size."""
        cask, sealed = self._cask, self._sealed_files()
        if not sealed or self._passes < self._merges_from:
            return False
        every_bytes = cask.segment_bytes if all(file.tallied for file in sealed) else cask.segment_bytes // 2
        return cask.written_bytes - self._tallied_at >= max(every_bytes, cask.file_bytes // 8)

    def _tally(self, counted: list[DataFile] | None = None) -> Steps:
        cask = self._cask
        counted = counted or self._sealed_files()
        self._tallied_at = cask.written_bytes
        live: Counter[int] = Counter()
        for part in locations(cask.buckets):
            self._sum_live_bytes(part, live)
            yield None
        for file in counted:
            file.live_bytes = file.sizes.live_bytes(live[file.number], file.put_bytes)
            file.tallied = True
        active = cask.files[-1]
        active.live_bytes = live[active.number]
        self._choice_due = True

    def _sum_live_bytes(self, part: list[int], live: Counter[int]) -> None:
        counts = Counter(map(and_, part, repeat(_ALL_BUT_OFFSET)))  # few distinct values, because record sizes repeat
        for masked, count in counts.items():
            live[masked >> NUMBER_SHIFT] += (masked & SIZE_MASK) * count
        if any(masked & SIZE_MASK == SIZE_MASK for masked in counts):
            for location in part:
                if location & SIZE_MASK == SIZE_MASK and (file := self._cask.numbered[location >> NUMBER_SHIFT]):
                    live[file.number] += file.sizes.bound(location) - SIZE_MASK

    # ------------------------------------------------------------------ choosing a merge

    def _choose(self, dead_ratio: float) -> list[DataFile]:
        """The adjacent files to merge next; empty if there are none."""
        cask = self._cask
        range_bytes_max = min(cask.segment_bytes, cask.spare_bytes)
        file_range: list[DataFile] = []
        range_bytes = 0
        needs_tombstones = hides_before_range = False
        for file in cask.files:
            if not (file.sealed and file.tallied):
                break
            if not file_range:
                hides_before_range = needs_tombstones
            needed = self._needed(file, hides_before_range)
            is_due = self._is_dirty(file, needed, dead_ratio) or self._is_small(file)
            should_merge = is_due and self._can_merge(file, needed)
            if file_range and not (should_merge and range_bytes + needed <= range_bytes_max):
                if self._is_worthwhile(file_range, hides_before_range, dead_ratio):
                    return file_range
                file_range, range_bytes, hides_before_range = [], 0, needs_tombstones
                needed = self._needed(file, needs_tombstones)
            if should_merge and file.length < FILE_BYTES_MAX - (64 << 20):  # room for the copy's frames
                file_range.append(file)
                range_bytes += needed
            needs_tombstones = needs_tombstones or not file.clean
        if self._is_worthwhile(file_range, hides_before_range, dead_ratio):
            return file_range
        return self._choose_unclean(dead_ratio)

    def _needed(self, file: DataFile, needs_tombstones: bool) -> int:
        """Returns the bytes that a merge would copy from `file`: its live records and, with `needs_tombstones`, its
        tombstones."""
        return file.live_bytes + (file.tombstone_bytes if needs_tombstones else 0)

    def _can_merge(self, file: DataFile, needed: int) -> bool:
        return not file.corrupt and needed <= self._cask.spare_bytes

    def _is_dirty(self, file: DataFile, needed: int, dead_ratio: float) -> bool:
        """Whether the file's dead fraction exceeds `dead_ratio`. `needed` is the bytes that a merge would copy from it.

        Until the file is first merged, the headers of its frames count as dead, because a merge combines frames.
        """
        records = file.put_bytes + file.tombstone_bytes
        total = records if file.name.generation else file.length - _EMPTY_BYTES
        return total - needed > dead_ratio * total

    def _is_small(self, file: DataFile) -> bool:
        return file.length <= self._cask.segment_bytes // 8

    def _is_worthwhile(self, file_range: list[DataFile], needs_tombstones: bool, dead_ratio: float) -> bool:
        if len(file_range) >= SMALL_FILES:
            return True
        return any(self._is_dirty(file, self._needed(file, needs_tombstones), dead_ratio) for file in file_range)

    def _choose_unclean(self, dead_ratio: float) -> list[DataFile]:
        """Chooses a merge that lets tombstones be dropped. Files that are not clean force all later tombstones to be
        kept. If the size of those tombstones exceeds `dead_ratio` times the bytes that merging such files would copy,
        returns a list of the oldest such file. Otherwise returns [].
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
