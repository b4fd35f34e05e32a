"""Recovery: rebuilds the keydir from the log, truncates a torn tail, and refuses corrupt data.

The files are replayed in order, from their hints where those are valid and frame by frame otherwise. Replay stops at
the first incomplete frame, or at the first file that does not continue its predecessor. If `i` is the last index
replayed, the data after it is one of two things:

- *Corruption*, if there is evidence that this data was once durable: a later frame records that an index above `i` was
  synced; or the file is sealed (it ends exactly with its seal, has a hint, or is a merge result); or a later file is
  sealed, since files are sealed in order. Nothing is modified, and `Damaged` is raised with the file and offset.
- *A torn tail* otherwise: these frames were never reported as synced, and the machine crashed while they were being
  written. They are truncated together with everything after them, and the truncation is logged.

With `repairs_files`, replay continues past a corrupt frame that the file's key log lists. Its records enter the keydir
unverified, like those of a hint, and the file is marked as corrupt. So is a file with a corrupt header, whose fields
follow from its name and from the other files. An unreadable block counts as corrupt in these places. Anywhere else
it raises `Damaged`, because it may hide durable data.

An unsealed file is zero-filled after its content, so trailing zeros are its normal end. They are a hole, which is not
read. Zeros that the file system stores, as in a copy of the file, must be read, because frames may follow them.

Data that no frame proves to be synced is rewritten and synced before the directory counts as open. After a failed
fdatasync, such bytes may exist only in the page cache, marked as clean.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import BytesIO
from itertools import chain, pairwise
from pathlib import Path

import structlog

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.fileio.reader import AHEAD_BYTES, Contents
from respkv.storage import record
from respkv.storage.bitcask import hint, lost_frames
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX, KEY_LOG_SUFFIX, DataFile, Name, list_directory
from respkv.storage.bitcask.formats import refuse_newer
from respkv.storage.bitcask.frame import (
    FILE_HEAD_BYTES,
    FRAME_HEAD_BYTES,
    FileHead,
    Frame,
    decode_head,
    find_headers,
    frames,
)
from respkv.storage.bitcask.key_log import KeyLog, ListedFrame
from respkv.storage.bitcask.keydir import Keydir
from respkv.storage.bitcask.loading import KeydirLoader
from respkv.storage.columns import Records, read_all
from respkv.storage.errors import Damaged
from respkv.system import platform

log = structlog.get_logger(__name__)

_COPY_BYTES = 8 << 20
_PROGRESS_EVERY_S = 5.0


class Recovery:
    """One recovery of one directory. `run` fills the keydir and leaves the open data files in `files`, in order.

    `pause` is called periodically, and may sleep to limit the CPU usage.
    """

    def __init__(
        self,
        path: Path,
        keydir: Keydir,
        segment_bytes: int,
        disk: Disk,
        pause: Callable[[], None] = lambda: None,
        *,
        repairs_files: bool = False,
    ) -> None:
        self.files: list[DataFile] = []
        self.salt: int | None = None
        self._path = path
        self._loader = KeydirLoader(keydir, pause)
        self._segment_bytes = segment_bytes
        self._disk = disk
        self._pause = pause
        self._repairs_files = repairs_files
        self._index = 0
        self._term = 0
        self._clock_ms = 0
        self.synced_index = 0  # the highest index that the replayed frames prove to be synced
        self.loss: Damaged | None = None  # of frames that the caller has to commit again (`lost_frames`)
        self._is_dry_run = False
        self._progress_due_at = time.monotonic() + _PROGRESS_EVERY_S
        self._headless: list[Name] = []  # trailing files, starting at the first with an invalid header

    def run(self, required_index: int = 0) -> None:
        """Recovers the directory. Raises `Damaged` or `NewerFormat`; on any error all descriptors are closed."""
        refuse_newer(self._path)
        try:
            listing = list_directory(self._path)
            self._open_files(listing.names)
            self._replay(listing.hints)
            self._loader.finish()
            if loss := lost_frames.find(self._path, self.files, required_index):
                log.warning("file_not_usable", file=str(loss.file), reason=loss.reason)
            for leftover in listing.leftovers:  # only now, because they may show or hold what is lost
                self._disk.unlink(leftover)
            self._make_durable()
        except BaseException:
            for file in self.files:
                file.close()
            raise

    @contextmanager
    def dry_run(self) -> Iterator[int]:
        """A context manager that provides the last log index that `run` would recover, and keeps the files open for
        reading. Raises like `run`.

        The `disk` must ignore modifications.
        """
        refuse_newer(self._path)
        self._is_dry_run = True
        try:
            listing = list_directory(self._path)
            self._open_files(listing.names)
            self._replay(listing.hints)
            self._loader.finish()
            self.loss = lost_frames.find(self._path, self.files, 0)
            yield self._index
        finally:
            for file in self.files:
                file.close()

    def _open_files(self, names: list[Name]) -> None:
        for position, name in enumerate(names):
            path = self._path / f"{name}{DATA_SUFFIX}"
            fd = self._disk.open(path)
            try:
                size = os.fstat(fd).st_size
                contents = Contents(path, fd, size, Damaged, ahead_bytes=0, read=self._disk.read)
                head, is_derived = self._read_head(names[position:], fd, contents)
                if head is None:
                    self._headless = names[position:]
                    self._check_missing_head(path, fd, contents, self._headless)
                    self._disk.close(fd)
                    return
                if (head.first_id, head.last_id, head.generation) != name:
                    raise Damaged(path, 0, "the header belongs to another file")
                if self.salt is not None and head.salt != self.salt:
                    raise Damaged(path, 0, "the header belongs to another directory")
                self.salt = head.salt
                self.files.append(DataFile(path, name, head, position, fd, size, self._disk))
                self.files[-1].corrupt = is_derived
            except BaseException:
                if not self.files or self.files[-1].fd != fd:
                    self._disk.close(fd)
                raise

    def _read_head(self, names: list[Name], fd: int, contents: Contents) -> tuple[FileHead | None, bool]:
        """Returns the header of the first of `names`, if it is known, and whether it had to be derived."""
        may_derive = self._repairs_files and len(contents) >= FILE_HEAD_BYTES
        try:
            head = FileHead.decode(contents[0:FILE_HEAD_BYTES])
        except Damaged as unreadable:
            zeros = Contents(unreadable.file, fd, len(contents), Damaged, read=lambda _fd, size, _offset: bytes(size))
            if may_derive and (head := self._derive_head(names, fd, zeros)):
                return head, True
            raise
        return (self._derive_head(names, fd, contents), True) if head is None and may_derive else (head, False)

    def _derive_head(self, names: list[Name], fd: int, contents: Contents) -> FileHead | None:
        """Returns the header of the first of `names`, in which it is corrupt. Returns None if it is unknown, or may be
        torn instead. `base_index` is not confirmed.

        A hint or key log confirms the header and proves that it was durable. The first frame only confirms it.
        """
        name, path = names[0], self._path / f"{names[0]}{DATA_SUFFIX}"
        base_index = FileHead.decode_unverified(contents[0:FILE_HEAD_BYTES]).base_index if self.files else 0
        for salt in self._possible_salts(names, contents[0:FILE_HEAD_BYTES]):
            head = FileHead(salt, name.first_id, name.last_id, base_index, name.generation)
            file = DataFile(path, name, head, 0, fd, len(contents), self._disk)
            if _has_key_log(file.key_log_path, file.seed) or hint.read(file.hint_path, file) is not None:
                return head
            first = decode_head(contents, head.seed, FILE_HEAD_BYTES, len(contents))
            if first is not None and self._was_durable(file, first, names[1:]):
                return head
        return None

    def _possible_salts(self, names: list[Name], corrupt_head: bytes) -> Iterator[int]:
        if self.salt is not None:
            yield self.salt
            return
        yield FileHead.recover_salt(corrupt_head)
        for other in names[1:]:
            with self._open_headless(other) as (_, contents):
                salt = FileHead.decode_unverified(contents[0:FILE_HEAD_BYTES]).salt
            yield salt

    def _was_durable(self, file: DataFile, first: Frame, later: list[Name]) -> bool:
        """Whether there is evidence that the header of `file`, whose first frame is `first`, was once durable."""
        if not self.files or file.name.generation:  # such a file is synced before it gets its name
            return True
        contents = file.contents()
        return (
            _ends_in_seal(contents, file.seed)
            or any(self._has_key_list(name) for name in later)
            or any(each.synced_index > first.index for each in _headers_in(file.fd, contents, file.seed, first.offset))
        )

    def _has_key_list(self, name: Name) -> bool:
        """Whether a file that is not open has a hint or a key log, which are written only after a sync."""
        has_hint = (self._path / f"{name}{HINT_SUFFIX}").exists()
        return has_hint or _has_key_log(self._path / f"{name}{KEY_LOG_SUFFIX}", self._seed_without_head(name))

    def _check_missing_head(self, path: Path, fd: int, contents: Contents, names: list[Name]) -> None:
        """Raises `Damaged` for the invalid header of the file at `path`, unless a crash before its first sync can
        explain it. `names` are that file and all later ones."""
        # The first file's header is synced at creation, so it can be missing only if that file is otherwise empty.
        first = self.salt is None and (
            len(names) > 1
            or not is_zero(fd, contents, FILE_HEAD_BYTES)
            or (len(contents) >= FILE_HEAD_BYTES and any(contents[0:FILE_HEAD_BYTES]))
        )
        if first or any(name.generation for name in names):
            raise Damaged(path, 0, "the file header is corrupt")

    def _replay(self, hints: set[Name]) -> None:
        for position, file in enumerate(self.files):
            if file.head.base_index != self._index:  # a torn tail would have been handled at the previous file
                raise Damaged(file.path, 32, f"it starts after index {file.head.base_index}, not after {self._index}")
            if file.name not in hints or not self._load_hint(file):
                self._scan(file)
            self._index, self._term, self._clock_ms = file.index, file.term, file.clock_ms
            self._log_progress(position + 1)
            is_whole = file.sealed or (file.key_log is not None and file.key_log.end == file.length)
            for following in self.files[position + 1 : position + 2]:
                if following.corrupt and is_whole:  # its header is derived
                    following.head, following.index = following.head._replace(base_index=file.index), file.index
            if file.sealed:
                self.synced_index = max(self.synced_index, file.index)
                if self._headless and file is self.files[-1]:
                    self._handle_break(position)
                continue
            joined = position + 1 < len(self.files) and self.files[position + 1].head.base_index == file.index
            is_torn = not is_zero(file.fd, file.contents(ahead_bytes=0), file.length)
            if not joined and (is_torn or self._headless or file is not self.files[-1]):
                self._handle_break(position)
                return
            if is_torn:  # the next file continues this one, so only the seal is torn
                self._truncate_tail(file)

    def _log_progress(self, files_done: int) -> None:
        if time.monotonic() >= self._progress_due_at:
            self._progress_due_at = time.monotonic() + _PROGRESS_EVERY_S
            log.info("loading_keys", directory=str(self._path), files_done=files_done, files=len(self.files))

    def _load_hint(self, file: DataFile) -> bool:
        """Fills the keydir from the file's hint. Returns False if the file must be scanned instead."""
        loaded = hint.read(file.hint_path, file)
        if loaded is None:
            log.warning("hint_not_usable", file=str(file.hint_path))
            return False
        if loaded.data_bytes > file.size:
            raise Damaged(file.path, file.size, f"it was sealed with {loaded.data_bytes} bytes")
        if loaded.data_bytes < file.size:  # sealed, but the truncation was not durable
            file.truncate(loaded.data_bytes)
        file.index, file.term, file.clock_ms = loaded.index, loaded.term, loaded.clock_ms
        loaded.copy_sizes_to(file)
        file.length = file.size
        file.sealed = file.hinted = True
        loaded.apply(self._loader, file.number)
        return True

    def _scan(self, file: DataFile) -> None:
        """Fills the keydir from the file's frames, up to the seal or the first incomplete frame."""
        file.term, file.clock_ms = self._term, self._clock_ms
        if self._repairs_files:
            file.key_log = KeyLog(file.seed)
            file.key_log.load(file.key_log_path)
        found = hint.Hint()
        self._scan_intact(file, found)
        if file.key_log is not None and file.length < file.key_log.end:
            self._scan_past_corruption(file, file.key_log, found)
        file.put_bytes, file.tombstone_bytes, file.sizes = found.put_bytes, found.tombstone_bytes, found.sizes
        found.apply(self._loader, file.number)
        if file.name.generation and not file.sealed:
            raise Damaged(file.path, self._bad_offset(file), "a merged file is incomplete")

    def _scan_intact(self, file: DataFile, found: hint.Hint) -> None:
        """Adds the complete frames from `file.length` on to `found`, and advances `file.length` past them."""
        try:
            self._scan_frames(file, found)
        except Damaged:
            if file.key_log is None or file.length >= file.key_log.end:
                raise

    def _scan_frames(self, file: DataFile, found: hint.Hint) -> None:
        contents, key_log = file.contents(), file.key_log
        listing: Iterator[ListedFrame] = iter(())
        if key_log is not None and not file.corrupt:  # otherwise it would be read again after each corrupt frame
            listing = chain.from_iterable(key_log.frames(file.key_log_path))
        listed = next(listing, None)
        for frame in frames(contents, file.seed, file.length, file.size):
            if frame.index < file.index or frame.is_seal:
                if frame.is_seal and frame.body_end == file.size:
                    file.sealed = True
                    file.index, file.term, file.clock_ms = frame.index, frame.term, frame.clock_ms
                    file.length = file.size
                return
            while listed is not None and listed.offset < frame.offset:
                listed = next(listing, None)
            if listed is not None and _is_intact(contents, frame, listed):  # five times as fast as parsing the frame
                found.extend_listed(listed)
                file.rows += len(listed.keys)
            elif not _parse_frame(file, contents, frame, found):
                return
            file.index, file.term, file.clock_ms = frame.index, frame.term, frame.clock_ms
            self.synced_index = max(self.synced_index, frame.synced_index)
            file.length = frame.body_end
            self._pause()

    def _scan_past_corruption(self, file: DataFile, key_log: KeyLog, found: hint.Hint) -> None:
        """Continues a scan that has stopped at a synced frame, and takes each corrupt frame from the key log."""
        for listed in chain.from_iterable(key_log.frames(file.key_log_path)):
            if listed.offset < file.length:
                continue
            if listed.offset > file.length or listed.end > file.size or listed.index < file.index:
                return
            with suppress(Damaged):  # the frame is unreadable
                contents = file.contents(ahead_bytes=0)
                head = decode_head(contents, file.seed, file.length, file.size)
                if head is not None and (head.index, head.body_end) != (listed.index, listed.end):
                    return
                if not file.corrupt and is_zero(file.fd, contents, file.length):  # see `lost_frames`
                    return
            for row in listed.rows():
                found.add(*row)
            file.rows += len(listed.keys)
            file.index, file.term, file.clock_ms = listed.index, listed.term, listed.clock_ms
            file.length, file.corrupt = listed.end, True
            self._scan_intact(file, found)

    def _handle_break(self, position: int) -> None:
        """Truncates a log whose valid data ends in `files[position]`.

        Raises `Damaged` instead if there is evidence that the data after that point was once durable.
        """
        file = self.files[position]
        reason = self._durability_evidence(position)
        if reason and file.sealed:
            raise Damaged(self._path / f"{self._headless[0]}{DATA_SUFFIX}", 0, f"the file header is corrupt; {reason}")
        if reason:
            raise Damaged(file.path, self._bad_offset(file), reason)
        later = [other.name for other in self.files[position + 1 :]] + self._headless
        for other in self.files[position + 1 :]:
            other.close()
        del self.files[position + 1 :]
        for name in reversed(later):  # newest first, so that a crash leaves a prefix of the log
            self._disk.unlink(self._path / f"{name}{DATA_SUFFIX}")
        if later:
            self._disk.sync_dir(self._path)
        if not file.sealed:
            self._truncate_tail(file)

    def _durability_evidence(self, position: int) -> str:
        """Returns the evidence that data after the file's valid frames was once durable, or "" if there is none."""
        file = self.files[position]
        for other in self.files[position + 1 :]:
            has_seal = _ends_in_seal(other.contents(), other.seed)
            if other.name.generation or has_seal or hint.read(other.hint_path, other) is not None:
                return f"a later file, {other.path.name}, is sealed"
            if _has_key_log(other.key_log_path, other.seed):
                return f"a later file, {other.path.name}, had been synced"
        for name in self._headless:
            if (self._path / f"{name}{HINT_SUFFIX}").exists() or self._ends_in_seal_without_head(name):
                return f"a later file, {name}{DATA_SUFFIX}, is sealed"
            if self._has_key_list(name):
                return f"a later file, {name}{DATA_SUFFIX}, had been synced"
        if not file.sealed and _ends_in_seal(file.contents(), file.seed):
            return "the file is sealed"
        if file.key_log is not None and file.key_log.end > file.length:
            return f"its valid data ends here, but had been synced up to byte {file.key_log.end}"
        for frame in self._headers_after(position):
            if frame.synced_index > self._index:
                return f"good up to index {self._index}, but index {frame.synced_index} had been synced"
        return ""

    def _headers_after(self, position: int) -> Iterator[Frame]:
        file = self.files[position]
        yield from _headers_in(file.fd, file.contents(), file.seed, file.length)
        for other in self.files[position + 1 :]:
            yield from _headers_in(other.fd, other.contents(), other.seed, FILE_HEAD_BYTES)
        for name in self._headless:
            with self._open_headless(name) as (fd, contents):
                yield from _headers_in(fd, contents, self._seed_without_head(name), 0)

    def _ends_in_seal_without_head(self, name: Name) -> bool:
        with self._open_headless(name) as (_, contents):
            return _ends_in_seal(contents, self._seed_without_head(name))

    @contextmanager
    def _open_headless(self, name: Name) -> Iterator[tuple[int, Contents]]:
        path = self._path / f"{name}{DATA_SUFFIX}"
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise Damaged(path, 0, f"it cannot be read: {error.strerror}") from error
        try:
            yield fd, Contents(path, fd, os.fstat(fd).st_size, Damaged)
        finally:
            os.close(fd)

    def _seed_without_head(self, name: Name) -> int:
        return FileHead(self.salt or 0, name.first_id, name.last_id, 0, name.generation).seed

    def _bad_offset(self, file: DataFile) -> int:
        """Returns the offset of the first corrupt record in the first bad frame, or of the frame if its header is
        bad."""
        contents = file.contents()
        frame = decode_head(contents, file.seed, file.length, file.size)
        if frame is None:
            return file.length
        try:
            read_all(contents, frame.body_start, frame.body_end)
        except record.BadRecord as bad:
            return bad.offset
        return file.length

    def _truncate_tail(self, file: DataFile) -> None:
        if self._is_dry_run:
            return
        log.warning("torn_tail_cut", file=str(file.path), offset=file.length, index=file.index)
        file.truncate(file.length)

    def _make_durable(self) -> None:
        """Prepares unsealed files for writing, and makes the whole log durable."""
        if not self.files:
            for name in self._headless:
                self._disk.unlink(self._path / f"{name}{DATA_SUFFIX}")
        for file in self.files:
            file.named = True
            if file.key_log is not None and file.key_log.end > file.length:  # it describes another version of the file
                file.key_log = None
                self._disk.unlink(file.key_log_path)
            elif file.key_log is not None and not file.key_log.end and file.key_log_path.exists():
                self._disk.unlink(file.key_log_path)  # it may have a bad sector, which an overwrite in place would keep
            if file.sealed:
                if not file.hinted:
                    self._rewrite_seal(file)
                file.synced_length = file.length
                continue
            available = file.length + FRAME_HEAD_BYTES + 1
            needed_bytes = max(available, self._segment_bytes if file is self.files[-1] else file.size)
            if file.size < needed_bytes:
                file.truncate(needed_bytes)
            self._rewrite_unsynced(file)
            self._disk.sync(file.fd)
            file.synced_length = file.length
        self._disk.sync_dir(self._path)

    def _rewrite_seal(self, file: DataFile) -> None:
        """Rewrites and syncs the seal.

        After a failed fdatasync it may exist only in the page cache. Once the file has a hint, recovery no longer reads
        the seal and would not notice its loss.
        """
        at = file.length - FRAME_HEAD_BYTES
        self._disk.write(file.fd, file.contents(ahead_bytes=0)[at : file.length], at)
        self._disk.sync(file.fd)

    def _rewrite_unsynced(self, file: DataFile) -> None:
        """Rewrites in place the frames of `file` that are not known to be synced, so that the next sync writes them to
        disk. If that is all of its frames, the file header is rewritten too."""
        start, contents = 0, file.contents()
        if file.corrupt and file.key_log is not None:  # the listed frames are durable, and some may be unreadable
            start = file.key_log.end
        for frame in frames(contents, file.seed, start or FILE_HEAD_BYTES, file.length):
            if frame.index > self.synced_index:
                break
            start = frame.body_end
            self._pause()
        for at in range(start, file.length, _COPY_BYTES):
            self._disk.write(file.fd, contents[at : min(at + _COPY_BYTES, file.length)], at)


def _is_intact(contents: Contents, frame: Frame, listed: ListedFrame) -> bool:
    """Whether `listed` describes `frame`, and all its records are valid. Returns False for a very large frame."""
    if (listed.offset, listed.index, listed.term, listed.end) != (
        frame.offset,
        frame.index,
        frame.term,
        frame.body_end,
    ):
        return False
    if frame.body_end - frame.body_start > _COPY_BYTES:
        return False
    records = map(BytesIO(contents[frame.body_start : frame.body_end]).read, listed.sizes)
    return set(map(crc32, records)) <= {record.CRC_RESIDUE}


def _parse_frame(file: DataFile, contents: Contents, frame: Frame, found: hint.Hint) -> bool:
    """Adds the records of `frame` to `found`, and to the key log if it lacks them. Returns False if one is invalid."""
    try:
        parts = read_all(contents, frame.body_start, frame.body_end)
    except record.BadRecord:
        return False
    for records in parts:
        found.extend(records)
        file.rows += len(records.keys)
    if file.key_log is not None and frame.offset >= file.key_log.end:
        file.key_log.add(frame.offset, frame.index, frame.term, frame.clock_ms, *_columns_of(parts))
    return True


def _has_key_log(path: Path, seed: int) -> bool:
    key_log = KeyLog(seed)
    key_log.load(path)
    return key_log.end > 0


def _columns_of(parts: list[Records]) -> tuple[list[bytes], list[int], list[int]]:
    """Returns the `keys`, `sizes` and `fields` of the `Columns` that have these records."""
    keys = [key for records in parts for key in records.keys]
    sizes = [end - start for records in parts for start, end in pairwise(records.starts)]
    if not any(records.specials for records in parts):
        return keys, sizes, []
    return keys, sizes, [record.DELETING_FIELDS.get(*row[:2]) for records in parts for row in records.rows()]


def is_zero(fd: int, contents: Contents, start: int) -> bool:
    """Whether the file holds nothing but zeros from `start` on."""
    for first, end in platform.data_ranges(fd, start, len(contents)):
        for at in range(first, end, AHEAD_BYTES):
            chunk = contents[at : min(at + AHEAD_BYTES, end)]
            if chunk != bytes(len(chunk)):
                return False
    return True


def _headers_in(fd: int, contents: Contents, seed: int, start: int) -> Iterator[Frame]:
    """Yields every valid frame header from `start` on, without searching the file's holes."""
    for first, end in platform.data_ranges(fd, start, len(contents)):
        yield from find_headers(contents, seed, first, end)


def _ends_in_seal(contents: Contents, seed: int) -> bool:
    frame = decode_head(contents, seed, max(0, len(contents) - FRAME_HEAD_BYTES), len(contents))
    return frame is not None and frame.is_seal
