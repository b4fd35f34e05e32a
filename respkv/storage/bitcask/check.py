"""Offline verification of every byte in a Bitcask directory. It modifies nothing.

It finds more than recovery, which trusts valid hint files and leaves the records that they list to be verified when
they are read. If all files are intact, it also checks that the deltas of every chain apply to its base record.

A *finding* reports one problem: its file, offset, kind and description.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from respkv.fileio.disk import Disk
from respkv.fileio.finding import Finding
from respkv.fileio.reader import Contents
from respkv.storage import record
from respkv.storage.bitcask import hint
from respkv.storage.bitcask.chain import CHAIN_MIN
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX, DataFile, Name, list_directory
from respkv.storage.bitcask.formats import refuse_newer
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FileHead, frames
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir, offset_of
from respkv.storage.bitcask.reading import BitcaskReader
from respkv.storage.bitcask.recovery import Recovery, is_zero
from respkv.storage.columns import read_all
from respkv.storage.directory import BITCASK, require_engine, shared_lock
from respkv.storage.errors import Damaged, UnknownGroup

_REPAIRABLE: Final = "; the node repairs this by itself, unless a live record is corrupt on every replica"
_NO_HEAD: Final = "no file header"
_TORN_FRAME: Final = "incomplete frame"
_TORN_RECORD: Final = "incomplete record"
_AS_CORRUPTION: Final = {  # how to describe the same bytes if they were durable
    _NO_HEAD: "the file header is corrupt",
    _TORN_FRAME: "a frame header is corrupt",
    _TORN_RECORD: "a record is corrupt",
}


def check(
    path: Path | str,
    *,
    buckets: int = 1,
    bucket_of: Callable[[bytes], int] | None = None,
    hidden: int | range = 0,
    groups: Sequence[range] = (),
    seen: Callable[[Path], None] = lambda _file: None,
) -> list[Finding]:
    """Verifies all files of the directory and returns the findings, which are empty if it is intact.

    Args:
        path: the directory.
        buckets: the number of tables in the keydir that the check builds.
        bucket_of: maps a key to its table; by default its crc32 modulo `buckets`.
        hidden: the tables (a range, or a count from the end) that hold the caller's internal keys.
        groups: ranges of tables that one record can clear together, such as the tables of one database. Chains are not
            checked if the log clears a range that is not listed here.
        seen: called with each data file after it was read.

    Raises `Locked` if the directory is open, `WrongEngine` if another engine wrote it, and `NewerFormat` if a later
    version of respkv wrote one of its files.
    """
    path = Path(path)
    refuse_newer(path)
    require_engine(path, BITCASK)
    with shared_lock(path):
        findings = _classify(path, _check(path, seen))
        if not any(finding.is_damage for finding in findings):
            try:
                with suppress(UnknownGroup):
                    findings += _check_replay(path, _OrphanTrackingKeydir(buckets, bucket_of, hidden, groups))
            except Damaged as corruption:
                findings.append(Finding(corruption.file, corruption.offset, "damage", corruption.reason))
        return findings


class _ReadOnlyDisk(Disk):
    """A disk that opens files read-only and ignores truncations and removals."""

    def open(self, path: Path) -> int:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def truncate(self, fd: int, size_bytes: int) -> None: ...

    def unlink(self, path: Path) -> None: ...


def _classify(path: Path, findings: list[Finding]) -> list[Finding]:
    """Makes the findings agree with what a node would do: truncate a torn tail, repair a file, or refuse the data."""
    if not any(finding.kind in ("torn", "damage") for finding in findings):
        return findings
    recovery = _dry_recovery(path)
    try:
        with recovery.dry_run():
            corrupt = {file.path for file in recovery.files if file.corrupt}
            hinted = {file.path for file in recovery.files if file.hinted}  # recovery does not read their records
    except Damaged as corruption:
        certain = [finding for finding in findings if finding.kind != "torn"]
        if any(finding.is_damage for finding in certain):
            return findings
        return [*certain, Finding(corruption.file, corruption.offset, "damage", corruption.reason)]
    return [
        _finding(each.file, each.offset, each.detail, is_torn=False, outcome=_REPAIRABLE)
        if each.file in corrupt or (each.file in hinted and each.is_damage)
        else each
        for each in findings
    ]


def _finding(file: Path, offset: int, detail: str, *, is_torn: bool, outcome: str = "") -> Finding:
    if is_torn:
        return Finding(file, offset, "torn", detail)
    return Finding(file, offset, "damage", _AS_CORRUPTION.get(detail, detail) + outcome)


def _dry_recovery(path: Path) -> Recovery:
    return Recovery(path, Keydir(1, None, groups=[range(1)]), 1024, _ReadOnlyDisk(), repairs_files=True)


def last_index(path: Path) -> int:
    """Returns the log index of the last frame that recovery would keep, or 0 if there is no data.

    Raises `Damaged` if the log is so corrupt that a node could not open it.
    """
    if not path.is_dir():
        return 0
    with _dry_recovery(path).dry_run() as index:
        return index


class _OrphanTrackingKeydir(Keydir):
    """A keydir that collects deltas without a base in `orphans`, and drops each when a later record overwrites or
    deletes its key."""

    def __init__(
        self, buckets: int, bucket_of: Callable[[bytes], int] | None, hidden: int | range, groups: Sequence[range]
    ) -> None:
        super().__init__(buckets, bucket_of, hidden, groups)
        self.orphans: dict[bytes, int] = {}

    def put(self, bucket: int, key: bytes, location: int, field: int) -> None:
        self.orphans.pop(key, None)
        if field < 0 and key not in self.buckets[bucket]:
            self.orphans[key] = location
        super().put(bucket, key, location, field)

    def load_bucket(self, bucket: int, keys: Sequence[bytes], locations: Sequence[int], fields: Sequence[int]) -> None:
        for key in keys if self.orphans else ():
            self.orphans.pop(key, None)
        super().load_bucket(bucket, keys, locations, fields)

    def delete(self, bucket: int, key: bytes) -> None:
        self.orphans.pop(key, None)
        super().delete(bucket, key)

    def clear(self, key: bytes = b"") -> None:
        group = self.group_of(key) if key else range(len(self.buckets))
        self.orphans = {each: at for each, at in self.orphans.items() if self.bucket_of(each) not in group}
        super().clear(key)


def _check_replay(path: Path, keydir: _OrphanTrackingKeydir) -> list[Finding]:
    """Returns a finding for lost frames, and for each key whose current deltas cannot be applied to its base."""
    findings: list[Finding] = []
    disk = _ReadOnlyDisk()
    recovery = Recovery(path, keydir, 1024, disk, repairs_files=True)
    with recovery.dry_run():
        if loss := recovery.loss:
            findings.append(Finding(loss.file, loss.offset, "torn", f"{loss.reason}; the journal must have the rest"))
        reader = BitcaskReader(path, keydir, disk, 0)
        reader.numbered = list(recovery.files)
        for location in keydir.orphans.values():
            file = recovery.files[location >> NUMBER_SHIFT].path
            findings.append(Finding(file, offset_of(location), "damage", "a delta has no base record"))
        for key in [key for bucket in keydir.buckets for key, location in bucket.items() if location >= CHAIN_MIN]:
            try:
                reader.get(key)
            except Damaged as corruption:
                findings.append(Finding(corruption.file, corruption.offset, "damage", corruption.reason))
    return findings


def _check(path: Path, seen: Callable[[Path], None]) -> list[Finding]:
    findings: list[Finding] = []
    try:
        listing = list_directory(path)
    except Damaged as corruption:
        return [Finding(corruption.file, corruption.offset, "damage", corruption.reason)]
    findings += [Finding(leftover, 0, "leftover", "will be removed") for leftover in listing.leftovers]
    index: int | None = 0  # None after a corrupt file, whose last index is unknown
    salt: int | None = None
    for position, name in enumerate(listing.names):
        newest = name == listing.names[-1]
        file, head_findings = _open(path, name, newest)
        findings += head_findings
        base_index, index = index, None
        if file is None:
            continue
        try:
            if salt is not None and file.head.salt != salt:
                findings.append(Finding(file.path, 8, "damage", "the file belongs to another directory"))
            salt = file.head.salt
            if base_index not in (None, file.head.base_index):
                detail = f"starts after index {file.head.base_index}, not after {base_index}"
                findings.append(Finding(file.path, 32, "damage" if file.sealed else "torn", detail))
            next_base_index = None if newest else _base_index(path, listing.names[position + 1])
            in_content = _check_content(file, next_base_index, name in listing.hints)
            findings += in_content
            index = None if any(each.is_damage for each in in_content) else file.index
        except Damaged as corruption:
            findings.append(Finding(corruption.file, corruption.offset, "damage", corruption.reason))
        finally:
            file.close()
            seen(file.path)
    return findings


def _open(path: Path, name: Name, newest: bool) -> tuple[DataFile | None, list[Finding]]:
    file_path = path / f"{name}{DATA_SUFFIX}"
    fd = os.open(file_path, os.O_RDONLY | os.O_CLOEXEC)
    size = os.fstat(fd).st_size
    try:
        head = FileHead.decode(Contents(file_path, fd, size, Damaged, ahead_bytes=0)[0:FILE_HEAD_BYTES])
    except Damaged as corruption:
        os.close(fd)
        return None, [Finding(file_path, 0, "damage", corruption.reason)]
    if head is None or (head.first_id, head.last_id, head.generation) != name:
        os.close(fd)
        detail = _NO_HEAD if head is None else "the header belongs to another file"
        return None, [_finding(file_path, 0, detail, is_torn=head is None and newest)]
    return DataFile(file_path, name, head, 0, fd, size, Disk()), []


def _base_index(path: Path, name: Name) -> int:
    """Returns the log index of the last frame before the file `name`, or -1 if its header is unreadable."""
    file, _ = _open(path, name, newest=True)
    if file is None:
        return -1
    file.close()
    return file.head.base_index


def _check_content(file: DataFile, next_base_index: int | None, has_hint: bool) -> list[Finding]:
    """Checks the frames, records, seal and hint of one file, and sets `file.index` to its last index.

    `next_base_index` is the index at which the next file starts, or None for the newest file. If it equals this file's
    last index, no data is missing and only the seal can be torn.
    """
    offset = FILE_HEAD_BYTES
    bad_record: int | None = None
    expected = hint.Hint()
    contents = file.contents()
    for frame in frames(contents, file.seed, offset, file.size):
        if frame.is_seal and frame.body_end == file.size:
            file.sealed = True
            file.index, file.term, file.clock_ms = frame.index, frame.term, frame.clock_ms
        if frame.is_seal or frame.index < file.index:
            break
        try:
            for records in read_all(contents, frame.body_start, frame.body_end):
                expected.extend(records)
        except record.BadRecord as bad:
            bad_record = bad.offset
            break
        file.index, file.term, file.clock_ms = frame.index, frame.term, frame.clock_ms
        offset = frame.body_end
    loaded = hint.read(file.hint_path, file) if has_hint else None
    findings = []
    if has_hint and loaded is None:
        findings.append(Finding(file.path.with_suffix(HINT_SUFFIX), 0, "hint", "not usable"))
    if file.sealed:
        expected.finish(file.size, file.index, file.term, file.clock_ms)
        if loaded is not None and not loaded.equals(expected):
            findings.append(Finding(file.hint_path, 0, "damage", "does not match its data file"))
        return findings
    start, detail = (offset, _TORN_FRAME) if bad_record is None else (bad_record, _TORN_RECORD)
    is_empty = is_zero(file.fd, contents, offset)
    if loaded is not None or file.name.generation:
        is_short = is_empty or (loaded is not None and file.size < loaded.data_bytes)
        findings.append(
            _finding(file.path, start, "a sealed file is incomplete" if is_short else detail, is_torn=False)
        )
    elif not is_empty:
        findings.append(_finding(file.path, start, detail, is_torn=next_base_index in (None, file.index)))
    return findings
