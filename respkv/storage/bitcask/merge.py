"""One merge, which replaces a file range with one data file that covers its file ids.

The new file's merge generation is one above the highest in the range.

1. The needed records are copied in order to a `.tmp` file: those that the keydir points at, and tombstones and clears
   that may still hide older records (a tombstone is not needed if its key exists again). The files are scanned in full,
   unless scanning the keydir is cheaper and no tombstone is needed; then only live records are read.
2. All data files are synced, because the records that superseded the dropped ones must be durable first.
3. The copy is synced, gets its hint and is renamed, and the directory is synced. This commits the merge.
4. Keydir entries that still point at the originals are pointed at the copies.
5. The originals are removed. If a crash leaves them, the next startup recognizes them as leftovers by their names.

Before step 3 only the `.tmp` files have changed, so a merge can be aborted at any time. It is aborted when the disk is
full or less than the configured reserve of free space (`Bitcask.reserve_bytes`) would remain. A snapshot that is being
read is not affected by step 5, because it holds its own file descriptors.
"""

from __future__ import annotations

from array import array
from contextlib import suppress
from functools import partial
from itertools import groupby

import structlog

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import is_last
from respkv.fileio.reader import AHEAD_BYTES, Contents
from respkv.storage import record
from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX, TEMPORARY_SUFFIX, DataFile, Name
from respkv.storage.bitcask.frame import FRAME_HEAD_BYTES, SEAL_MAGIC, FileHead, encode_head
from respkv.storage.bitcask.hint import Hint
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, locate, offset_of
from respkv.storage.bitcask.live import Pieces, find
from respkv.storage.bitcask.log import Log
from respkv.storage.bitcask.read_plan import ReadPlan, plans_in
from respkv.storage.bitcask.slices import (
    FileScan,
    Steps,
    Task,
    in_task,
    uncached_contents,
)
from respkv.storage.bulk_reads import BULK_BYTES
from respkv.storage.columns import LARGE_BYTES, SIZE_MASK, Records, Row, row_at
from respkv.storage.errors import Damaged
from respkv.system import platform

log = structlog.get_logger(__name__)

_FREED_BYTES = 8 << 20


class Merge:
    """The merge of the files in `sources`.

    `needs_tombstones` says whether their tombstones may hide records in older files. `deletions` is given for a single
    corrupt source, which cannot be scanned: it has the type and key of each of its tombstones and clears.
    """

    def __init__(
        self,
        cask: Log,
        sources: list[DataFile],
        needs_tombstones: bool,
        deletions: list[tuple[int, bytes]] | None = None,
    ) -> None:
        self._cask = cask
        self._disk = cask.disk
        self._slice_records = cask.tunables.maintenance_slice_records
        self._sources = sources
        self._needs_tombstones = needs_tombstones
        self._deletions = deletions
        first, last = sources[0], sources[-1]
        self._name = Name(first.name.first_id, last.name.last_id, max(file.name.generation for file in sources) + 1)
        self._head = FileHead(
            first.head.salt, self._name.first_id, self._name.last_id, first.head.base_index, self._name.generation
        )
        self._path = cask.path / f"{self._name}{DATA_SUFFIX}"
        self._data_tmp = cask.path / f"{self._name}{DATA_SUFFIX}{TEMPORARY_SUFFIX}"
        self._hint_tmp = cask.path / f"{self._name}{HINT_SUFFIX}{TEMPORARY_SUFFIX}"
        self._fd = -1
        self._length = self._written_back = 0
        self._hint = Hint()
        self._originals = array("Q")  # the source location of each row of the hint; 0 for a tombstone

    def steps(self) -> Steps:
        try:
            yield from self._copy()
            yield from self._sync()
            merged = self._publish()
        except GeneratorExit:  # the engine is closed and no longer owns the files; the next opening removes them
            self._close()
            raise
        except BaseException:
            self._abort()
            raise
        yield Task(self._sync_directory)
        yield from self._relocate(merged.number)
        self._retire_originals()
        for file in self._sources:
            yield from self._remove(file)
        before = sum(file.length for file in self._sources)
        log.info(
            "merged", file=str(merged.path), files=len(self._sources), bytes_before=before, bytes_after=merged.length
        )

    def _copy(self) -> Steps:
        for path in (self._data_tmp, self._hint_tmp):
            with suppress(FileNotFoundError):
                self._disk.unlink(path)
        self._fd = self._disk.create(self._data_tmp)
        self._write(self._head.encode())
        if self._deletions is not None:
            yield from self._write_deletions(self._deletions if self._needs_tombstones else [])
            yield from self._copy_live_records(self._sources)
        elif self._prefers_keydir_scan():  # `live_bytes` is never too low, so a file without any is dead
            yield from self._copy_live_records([file for file in self._sources if file.live_bytes])
        else:
            yield from self._copy_by_file_scan()
        self._write(self._frame_head(0, SEAL_MAGIC))
        last = self._sources[-1]
        self._hint.finish(self._length, last.index, last.term, last.clock_ms)

    def _prefers_keydir_scan(self) -> bool:
        """Whether scanning the keydir is faster than scanning the files, and no tombstones need to be copied."""
        if self._needs_tombstones and any(file.tombstone_bytes for file in self._sources):
            return False
        dead = sum(file.rows * (1 - file.live_bytes / max(1, file.put_bytes)) for file in self._sources)
        return sum(map(len, self._cask.buckets)) <= self._cask.tunables.merge_keys_per_record * dead

    def _write_deletions(self, deletions: list[tuple[int, bytes]]) -> Steps:
        """Writes the clears and the needed tombstones. They may precede the live records, none of which they delete."""
        buckets, bucket_of = self._cask.buckets, self._cask.bucket_of
        for first in range(0, len(deletions), self._slice_records):
            rows = [
                (record_type, 0, key, 0, record.OVERHEAD_BYTES + len(key))
                for record_type, key in deletions[first : first + self._slice_records]
                if record_type == record.CLEAR or key not in buckets[bucket_of(key)]
            ]
            if rows:
                self._copy_rows(self._sources[0], rows, [record.encode(*row[:3], b"") for row in rows])
            yield None

    def _copy_live_records(self, used: list[DataFile]) -> Steps:
        if used:
            found = yield from find(self._cask.buckets, used)
            for file in used:
                yield from self._copy_found(file, found[file.number])

    def _copy_found(self, file: DataFile, found: Pieces) -> Steps:
        """Keeps the order of the records, because recovery applies deltas in file order."""
        for is_large, locations in groupby(found.in_order(), lambda each: file.sizes.bound(each) >= LARGE_BYTES):
            if is_large:
                for offset in map(offset_of, locations):
                    row = yield from in_task(partial(_verified_row, file, offset))
                    yield self._large_copy_task(file, row)
                continue
            for plan in plans_in(file, locations):
                records = yield from in_task(partial(self._read_planned, file, plan))
                for first in range(0, len(records), self._slice_records):
                    part = slice(first, first + self._slice_records)
                    self._copy_rows(file, _verified_rows(file, plan.entries[part], records[part]), records[part])
                    yield from self._end_slice()

    def _read_planned(self, file: DataFile, plan: ReadPlan) -> list[bytes]:
        contents, records = plan.contents(file), []
        for location in plan.entries:
            offset, size = offset_of(location), location & SIZE_MASK
            if size == SIZE_MASK:
                size = min(record.size_at(contents, offset), file.sizes.bound(location))
            records.append(contents[offset : offset + size])
        return records

    def _end_slice(self) -> Steps:
        if self._length - self._written_back >= BULK_BYTES:
            yield Task(self._write_back)
        yield None

    def _write_back(self) -> None:
        """Spreads the disk writes over the merge. A burst at its end would delay the syncs of the journal."""
        start, self._written_back = self._written_back, self._length - self._length % BULK_BYTES
        if start < self._written_back:
            platform.start_writeback(self._fd, start, self._written_back - start)

    def _copy_by_file_scan(self) -> Steps:
        for file in self._sources:
            if not file.live_bytes and not (self._needs_tombstones and file.tombstone_bytes):
                continue  # `live_bytes` is never too low, so nothing in the file is needed
            scan = FileScan(file)
            contents = scan.contents
            for step in scan.slices(self._slice_records):
                if isinstance(step, Task):
                    yield step
                else:
                    rows = [row for records in step for row in self._needed(file, records)]
                    if rows and rows[0][4] >= LARGE_BYTES:
                        yield self._large_copy_task(file, rows[0])
                    elif rows:
                        self._copy_rows(file, rows, [contents[row[3] : row[3] + row[4]] for row in rows])
                    yield from self._end_slice()

    def _needed(self, file: DataFile, records: Records) -> list[Row]:
        """Returns (type, expire_ms, key, offset, size) for each of `records` that the merge must keep."""
        keys, base = records.keys, file.number << NUMBER_SHIFT
        buckets = map(self._cask.buckets.__getitem__, map(self._cask.bucket_of, keys))
        locations = [bucket.get(key) for bucket, key in zip(buckets, keys, strict=True)]
        chains = {location for location in locations if location is not None and location >= CHAIN_MIN}
        linked = {link for chain in chains for link in links(chain)}
        needed = [
            position
            for position, (location, at) in enumerate(zip(locations, records.extents(), strict=True))
            if location == base | at or base | at in linked
        ]
        hiding = []
        if self._needs_tombstones:
            for position, (record_type, _) in records.specials.items():
                if record_type == record.CLEAR or (record_type == record.TOMBSTONE and locations[position] is None):
                    hiding.append(position)
        return [records.row(position) for position in sorted(needed + hiding)]

    def _copy_rows(self, file: DataFile, rows: list[Row], records: list[bytes]) -> None:
        body = b"".join(records)
        self._cask.require_room(len(body))
        at = self._length + FRAME_HEAD_BYTES
        self._write(self._frame_head(len(body)) + body)
        for row in rows:
            self._record_copy(file, row, at)
            at += row[4]

    def _large_copy_task(self, file: DataFile, row: Row) -> Task:
        return Task(partial(self._copy_large, file, uncached_contents(file), row), optional=True)

    def _copy_large(self, file: DataFile, contents: Contents, row: Row) -> None:
        offset, size = row[3:]
        self._write(self._frame_head(size))
        self._record_copy(file, row, self._length)
        crc = 0
        for at in range(offset, offset + size, AHEAD_BYTES):
            self._cask.require_room(AHEAD_BYTES)
            self._write(chunk := contents[at : min(at + AHEAD_BYTES, offset + size)])
            self._write_back()
            crc = crc32(chunk, crc)
        if crc != record.CRC_RESIDUE:  # it was verified, but has been read from the disk again
            raise Damaged(file.path, offset, "a record is corrupt")

    def _record_copy(self, file: DataFile, row: Row, at: int) -> None:
        record_type, expire_ms, key, offset, size = row
        self._hint.add(record_type, expire_ms, key, at, size)
        if record_type == record.CLEAR and not key:
            del self._originals[:]
        else:
            has_value = record_type not in (record.TOMBSTONE, record.CLEAR)
            self._originals.append(locate(file.number, offset, size) if has_value else 0)

    def _frame_head(self, body_bytes: int, *magic: bytes) -> bytes:
        """Encodes the header of a frame. Every frame has the Raft index of the last write in the source files, because
        the new file appears atomically."""
        last = self._sources[-1]
        numbers = (body_bytes, last.index, last.term, last.clock_ms, last.index)
        return encode_head(self._head.seed, self._length, *numbers, *magic)

    def _write(self, data: bytes | memoryview) -> None:
        self._disk.write(self._fd, data, self._length)
        self._length += len(data)

    def _sync(self) -> Steps:
        point = self._cask.sync_point()
        yield Task(point.run)
        self._cask.synced_to(point)
        yield Task(lambda: self._disk.sync(self._fd))
        self._cask.require_room(self._hint.size_bytes)
        yield from self._hint.write(self._hint_tmp, self._head.seed, self._disk)

    def _publish(self) -> DataFile:
        """Renames the merged file to its final name, and substitutes it for the originals in the list of data files."""
        cask = self._cask
        merged = DataFile(self._path, self._name, self._head, cask.take_number(), self._fd, self._length, self._disk)
        self._disk.rename(self._data_tmp, self._path)
        self._fd = -1
        merged.length = merged.synced_length = self._length
        merged.index, merged.term, merged.clock_ms = self._hint.index, self._hint.term, self._hint.clock_ms
        merged.sealed = merged.named = merged.tallied = True
        self._hint.copy_sizes_to(merged)
        merged.live_bytes = merged.put_bytes
        cask.numbered[merged.number] = merged
        cask.replace_files(self._sources, merged)
        with suppress(OSError):  # on failure the hint is rebuilt later
            self._disk.rename(self._hint_tmp, merged.hint_path)
            merged.hinted = True
        return merged

    def _sync_directory(self) -> None:
        try:
            self._disk.sync_dir(self._cask.path)
        except BaseException:
            self._cask.failed = True
            raise

    def _relocate(self, number: int) -> Steps:
        base = number << NUMBER_SHIFT
        next_byte = 0
        for row in range(0, len(self._hint), self._slice_records):
            keys, locations, next_byte = self._hint.keys_and_extents(row, next_byte, self._slice_records)
            originals = self._originals[row : row + self._slice_records]
            for key, location, original in zip(keys, locations, originals, strict=True):
                if original:
                    self._cask.relocate(key, original, base | location)
            yield None

    def _retire_originals(self) -> None:
        for file in self._sources:
            self._cask.retire_file(file)

    def _remove(self, file: DataFile) -> Steps:
        """Removes a file and frees its blocks gradually, because freeing them all at once stalls other syncs."""
        try:
            fd = self._disk.open(file.path)
        except FileNotFoundError:
            yield Task(partial(self._unlink, file))
            return
        except OSError as error:  # the next opening removes the leftover
            log.warning("merged_file_not_removed", file=str(file.path), error=str(error))
            return
        try:
            yield Task(partial(self._unlink, file))
            length = file.length
            while length and is_last(fd):
                length = max(0, length - _FREED_BYTES)
                yield Task(partial(self._disk.truncate, fd, length))
                yield None
        finally:
            self._disk.close(fd)

    def _unlink(self, file: DataFile) -> None:
        for path in (file.hint_path, file.path, *([] if file.key_log is None else [file.key_log_path])):
            try:
                self._disk.unlink(path)
            except FileNotFoundError:
                continue
            except OSError as error:  # the next opening removes the leftover
                log.warning("merged_file_not_removed", file=str(path), error=str(error))

    def _abort(self) -> None:
        """Removes the temporary files, ignoring disk errors."""
        with suppress(OSError):
            self._close()
            for path in (self._data_tmp, self._hint_tmp):
                with suppress(FileNotFoundError):
                    self._disk.unlink(path)

    def _close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._disk.close(fd)


def _verified_rows(file: DataFile, locations: list[int], records: list[bytes]) -> list[Row]:
    """Returns the rows of `records`, which were read at `locations`. Raises `Damaged` if one is corrupt."""
    rows = []
    for offset, data in zip(map(offset_of, locations), records, strict=True):
        if crc32(data) != record.CRC_RESIDUE:
            raise Damaged(file.path, offset, "a record is corrupt")
        rows.append(row_at(data, 0, offset, len(data)))
    return rows


def _verified_row(file: DataFile, offset: int) -> Row:
    """Reads the large record at `offset`, and returns its row. Raises `Damaged` if it is corrupt."""
    contents = uncached_contents(file)
    size = record.size_at(contents, offset)
    if offset + size > file.length or not record.intact(contents, offset, size):
        raise Damaged(file.path, offset, "a record is corrupt")
    return row_at(contents, offset, offset, size)
