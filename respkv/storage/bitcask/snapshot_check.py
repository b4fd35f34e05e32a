"""Verifies the files of a snapshot in one sequential pass, without building a keydir.

Recovery cannot do this: it takes corruption in the last frames for a torn tail, which a snapshot never has. Hint files
are not read, because recovery verifies them, and scans the data file in place of a corrupt one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from respkv.fileio.checksum import crc32
from respkv.fileio.reader import AHEAD_BYTES, Contents, Read
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FileHead, Frame, frames
from respkv.storage.columns import Records, read_records
from respkv.storage.engine import BucketLayout, LogPosition, SnapshotFile
from respkv.storage.errors import Damaged
from respkv.storage.record import CLEAR, CRC_RESIDUE, MARKER, STRING, BadRecord

_SLICE_COST = 256 << 10
_RECORD_COST = 128  # the bytes that take as long to verify as one record takes to parse


def verify(
    files: Sequence[SnapshotFile], position: LogPosition | None, layout: BucketLayout, read: Read, *, is_thorough: bool
) -> Iterator[None]:
    """Implements `respkv.storage.opening.verify_snapshot`."""
    scan, names, cost = _Scan(layout), {file.name for file in files}, 0
    for file in files:
        path = Path(file.name)
        if path.suffix != DATA_SUFFIX:
            continue
        if not is_thorough and path.with_suffix(HINT_SUFFIX).name in names:
            scan.position = None
            continue
        for amount in scan.file(path, Contents(path, file.fd, file.length, Damaged, read=read)):
            if (cost := cost + amount) >= _SLICE_COST:
                cost = 0
                yield
    if position is not None and scan.position not in (None, position):
        raise Damaged(Path(files[-1].name), files[-1].length, f"the snapshot does not end at index {position.index}")
    if is_thorough and scan.markers:
        raise next(iter(scan.markers.values()))


class _Scan:
    """Reads data files in the order of the log.

    Attributes:
        position: that of the last frame; None if it is unknown.
        markers: the error for each key whose last base record is a marker.
    """

    def __init__(self, layout: BucketLayout) -> None:
        self.position: LogPosition | None = LogPosition(0, 0)
        self.markers: dict[bytes, Damaged] = {}
        self._layout = layout

    def file(self, path: Path, contents: Contents) -> Iterator[int]:
        """Verifies one file, and yields the cost of each step. Raises `Damaged`."""
        head, end = FileHead.decode(contents[0:FILE_HEAD_BYTES]), FILE_HEAD_BYTES
        if head is None:
            raise Damaged(path, 0, "the file header is corrupt")
        if self.position is not None and head.base_index != self.position.index:
            raise Damaged(path, 0, f"it starts after index {head.base_index}, not after {self.position.index}")
        for frame in frames(contents, head.seed, end, len(contents)):
            try:
                yield from self._frame(path, contents, frame)
            except BadRecord as bad:
                raise Damaged(path, bad.offset, "a record is corrupt") from None
            self.position, end = LogPosition(frame.index, frame.term), frame.body_end
        if end != len(contents):
            raise Damaged(path, end, "a frame is corrupt")

    def _frame(self, path: Path, contents: Contents, frame: Frame) -> Iterator[int]:
        yield 4 * _RECORD_COST
        for records in read_records(contents, frame.body_start, frame.body_end):
            if records.is_large:
                yield from _verify_large(contents, *records.starts)
            else:
                yield records.size + _RECORD_COST * len(records.keys)
            if self.markers or any(record_type == MARKER for record_type, _ in records.specials.values()):
                self._track_markers(path, records)

    def _track_markers(self, path: Path, records: Records) -> None:
        bucket_of = self._layout["bucket_of"]
        for at, key in enumerate(records.keys):
            record_type, expire_ms = records.specials.get(at, (STRING, 0))
            if record_type == CLEAR and not key:
                self.markers.clear()
            elif record_type == CLEAR:
                group = next((each for each in self._layout["groups"] if bucket_of(key) in each), range(0))
                self.markers = {each: error for each, error in self.markers.items() if bucket_of(each) not in group}
            elif expire_ms >= 0 and record_type == MARKER:
                self.markers[key] = Damaged(path, records.starts[at], "a key is lost", key)
            elif expire_ms >= 0:  # not a delta
                self.markers.pop(key, None)


def _verify_large(contents: Contents, start: int, end: int) -> Iterator[int]:
    crc = 0
    for at in range(start, end, AHEAD_BYTES):
        crc = crc32(contents[at : min(at + AHEAD_BYTES, end)], crc)
        yield AHEAD_BYTES
    if crc != CRC_RESIDUE:
        raise BadRecord(start)
