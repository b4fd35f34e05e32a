"""The journal's file format, and the scan that recovers its frames.

A segment is a header followed by frames without gaps. All numbers are little endian.

The header has 40 bytes:

| field      | bytes | meaning                                                                |
| ---------- | ----- | ---------------------------------------------------------------------- |
| magic      | 8     | `RKVJRNL3`; version 0.1.0 wrote `RKVJRNL2`, with another entry format  |
| salt       | 16    | random; drawn for each fresh segment and inherited by its successors   |
| number     | 8     | the segment's number, as in its file name                              |
| fresh      | 1     | 1 if lower-numbered segments are superseded                            |
| -          | 3     | zero                                                                   |
| crc        | 4     | CRC-32 of everything before this field                                 |

A frame holds what one loop iteration wrote for all shards of the node, in one write(2):

| field      | bytes | meaning                                                                |
| ---------- | ----- | ---------------------------------------------------------------------- |
| mark       | 4     | the *segment mark*: the same four bytes start each of its frames       |
| crc        | 4     | CRC-32 of the rest, initialized with the segment's seed + frame offset |
| body_bytes | 8     | length of the body                                                     |
| sequence   | 8     | number of the frame, consecutive across all segments                   |
| synced     | 8     | the newest frame known to be synced when this one was written          |
| body       |       | journal records                                                        |

A journal record is `kind u8 | shard u16 | index u64 | term u64 | payload_bytes u32 | payload`.

The segment mark and the CRC seed are a hash of the segment's number, keyed with the salt. A frame is therefore valid at
only one offset of one segment, and a client cannot store a value that a scan would mistake for a frame.

Segments are preallocated (the first one is filled with zeros) and recycled. The last frame may thus be followed by
zeros or by frames of an earlier use, which fail validation and end the scan. If the receipt (`respkv.raft.receipt`)
or the `synced` of a later frame is at or beyond the first invalid frame, synced data is corrupt (`JournalCorrupt`).
Otherwise that frame was torn before it was acknowledged, and the journal ends there.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from respkv.fileio.checksum import crc32
from respkv.fileio.reader import AHEAD_BYTES, BLOCK_BYTES, Contents, Read, read_or_zeros
from respkv.raft.receipt import Receipt, read_receipt
from respkv.system import platform

MAGIC = b"RKVJRNL3"  # changes with the entry format, so that an earlier version cannot misread the entries
EARLIER = b"RKVJRNL2"
SALT_BYTES = 16
FRAME = struct.Struct("<4sIQQQ")
FRAME_REST = struct.Struct("<QQQ")
RECORD = struct.Struct("<BHQQI")

ENTRY = 1  # a Raft entry; an index at or below the last one replaces the tail from there
STATE = 2  # current term; the payload names the node voted for (empty: none)
BASE = 3  # entries up to (index, term) are stored by the state machine; with index 0, an outline
TRUNCATE = 4  # entries from index on are removed
LOST = 5  # all entries are removed and the log is empty again
VOTER_STATUS = 6  # index is the replica's `VoterStatus`; not written for a replica that has always been a voter
TOMBSTONE = 7  # the replica was removed (`respkv.raft.log.Tombstone`); any later record of the shard starts a new log
# These occur only after a salvage, until the journal is rewritten.
MISSING = 8  # like ENTRY, for a missing entry; it has no payload
RESTORED = 9  # the command of a missing entry; the entries after it stay

SUFFIX = ".journal"

_VERIFY_SLICE_BYTES = 256 << 10
_VERIFY_SLICE_FRAMES = 200

_HEAD = struct.Struct("<8s16sQB3x")
_U32 = struct.Struct("<I")
HEAD_BYTES = _HEAD.size + _U32.size

FrameKey = tuple[bytes, int]
"""The mark and the CRC seed of one segment's frames."""


class JournalCorrupt(Exception):
    """Synced journal data is corrupt at the given file and offset."""

    def __init__(self, file: Path, offset: int, detail: str) -> None:
        super().__init__(f"{file}: offset {offset}: {detail}")
        self.file = file
        self.offset = offset
        self.detail = detail


@dataclass(frozen=True, slots=True)
class Frame:
    """A frame read from a segment: its location, the `sequence` and `synced` fields of its header, and its body."""

    file: Path
    offset: int
    sequence: int
    synced: int
    body: bytes

    def records(self) -> Iterator[tuple[int, int, int, int, bytes]]:
        """Yields (kind, shard, index, term, payload) in order. Raises JournalCorrupt if the records do not fill the
        body."""
        body, at = self.body, 0
        while at < len(body):
            start = at + RECORD.size
            kind, shard, index, term, payload_bytes = RECORD.unpack_from(body, at) if start <= len(body) else (0,) * 5
            at = start + payload_bytes
            if at > len(body):
                raise JournalCorrupt(self.file, self.offset, "the records of a frame do not fill it")
            yield kind, shard, index, term, body[start:at]


class Head(NamedTuple):
    """The header of a segment."""

    salt: bytes
    number: int
    fresh: bool

    def encode(self) -> bytes:
        data = _HEAD.pack(MAGIC, self.salt, self.number, self.fresh)
        return data + _U32.pack(crc32(data))

    @classmethod
    def decode(cls, data: bytes) -> Head | None:
        """Returns the header at the start of `data`, or None if it is corrupt or of an unknown version."""
        if len(data) < HEAD_BYTES or crc32(data[: _HEAD.size]) != _U32.unpack_from(data, _HEAD.size)[0]:
            return None
        magic, salt, number, fresh = _HEAD.unpack_from(data)
        return cls(salt, number, bool(fresh)) if magic in (MAGIC, EARLIER) else None

    @property
    def frame_key(self) -> FrameKey:
        return frame_key_of(self.salt, self.number)


def frame_key_of(salt: bytes, number: int) -> FrameKey:
    """Returns the mark and CRC seed of segment `number`, which cannot be predicted without the salt."""
    digest = blake2b(number.to_bytes(8, "little"), key=salt, digest_size=8).digest()
    return digest[:4], int.from_bytes(digest[4:], "little")


def encode_frame(frame_key: FrameKey, offset: int, sequence: int, synced: int, parts: list[bytes]) -> bytes:
    """Encodes the concatenation of `parts` as a frame that is valid at `offset` of the segment with this
    `frame_key`."""
    mark, seed = frame_key
    body = b"".join(parts)
    crc = crc32(body, crc32(FRAME_REST.pack(len(body), sequence, synced), seed + offset & 0xFFFFFFFF))
    return FRAME.pack(mark, crc, len(body), sequence, synced) + body


def encode_opening(head: Head, sequence: int, synced: int, parts: list[bytes]) -> bytes:
    """Encodes a segment's header and first frame. It copies `parts`, which may hold whole logs, only once."""
    mark, seed = head.frame_key
    fields = sum(map(len, parts)), sequence, synced
    crc = crc32(FRAME_REST.pack(*fields), seed + HEAD_BYTES & 0xFFFFFFFF)
    for part in parts:
        crc = crc32(part, crc)
    return b"".join([head.encode(), FRAME.pack(mark, crc, *fields), *parts])


def segment_path(directory: Path, number: int) -> Path:
    return directory / f"{number:016d}{SUFFIX}"


def list_segments(directory: Path) -> list[tuple[int, Path]]:
    """Returns (number, path) for every segment file, in order."""
    found = [(int(path.stem), path) for path in directory.glob(f"*{SUFFIX}") if path.stem.isdigit()]
    return sorted(found)


def scan(directory: Path, *, join: bool = False) -> tuple[list[Frame], tuple[Path, int] | None]:
    """Returns all frames since the newest fresh segment, and the file and offset of a torn tail if there is one.

    With `join`, consecutive frames may be returned as one, which has the offset of the first and the header fields of
    the last. That is enough for a replay, and takes a fraction of the time and memory if the frames are small.

    Raises:
        JournalCorrupt: a synced frame is corrupt, or a segment is missing, too short or unreadable.
    """
    segments, salt = _current(list_segments(directory))
    receipt = read_receipt(directory).for_salt(salt)
    _check_files(directory, receipt, receipt.oldest)
    frames: list[Frame] = []
    for position, (number, path) in enumerate(segments):
        missing = frames[-1].sequence + 1 if frames else None
        got, end = _frames_of(path, frame_key_of(salt, number), missing, join=join)
        frames += got
        if not frames:
            raise JournalCorrupt(path, end, "the oldest segment's first frame is corrupt")
        missing = frames[-1].sequence + 1
        if position + 1 == len(segments) or not _continues(*segments[position + 1], salt, missing):
            torn = _classify_tail(segments[position:], salt, end, missing)
            if missing <= receipt.sequence:
                detail = f"frame {missing} is corrupt, and the receipt shows that it was synced"
                raise JournalCorrupt(*_locate(segments[position:], salt, end), detail)
            return frames, torn
    return frames, None


def _check_files(directory: Path, receipt: Receipt, first: int) -> None:
    """Raises JournalCorrupt if one of the receipt's segments, from number `first` on, is missing or too short."""
    for number in range(max(first, 1), receipt.newest + 1):
        path = segment_path(directory, number)
        if not path.exists():
            raise JournalCorrupt(path, 0, "the segment is missing")
        if number == receipt.newest:
            check_size(path, receipt.newest_bytes)


def check_size(path: Path, least_bytes: int) -> None:
    """Raises JournalCorrupt if a segment is shorter than it was preallocated."""
    if (size := path.stat().st_size) < least_bytes:
        raise JournalCorrupt(path, size, f"the file ends here instead of at {least_bytes}")


def _locate(segments: list[tuple[int, Path]], salt: bytes, end: int) -> tuple[Path, int]:
    """Returns the location of the corruption that has ended a scan at offset `end` of the first of `segments`."""
    for number, path in segments[1:2]:
        with _opened(path) as data:
            if head_of(number, path) is None or _read_frame(path, data, frame_key_of(salt, number), HEAD_BYTES) is None:
                return path, 0
    return segments[0][1], end


def _current(segments: list[tuple[int, Path]]) -> tuple[list[tuple[int, Path]], bytes]:
    """Returns the segments from the newest fresh one on (all, if that one has been freed), and their salt."""
    head: Head | None = None
    for position in reversed(range(len(segments))):
        head = head_of(*segments[position])
        if head is not None and head.fresh:
            return segments[position:], head.salt
    if segments and head is None:
        raise JournalCorrupt(segments[0][1], 0, f"the oldest segment lacks a valid header {MAGIC.decode()}")
    return segments, head.salt if head else b""


def head_of(number: int, path: Path) -> Head | None:
    """Returns a segment's header, or None if it is corrupt or left over from an earlier use of the file."""
    with _opened(path) as data:
        head = Head.decode(data[0:HEAD_BYTES])
    return head if head is not None and head.number == number else None


def _continues(number: int, path: Path, salt: bytes, sequence: int) -> bool:
    """Returns whether a segment continues the preceding ones, starting with frame `sequence`."""
    head = Head(salt, number, fresh=False)
    if head_of(number, path) != head:
        return False
    with _opened(path) as data:
        frame = _read_frame(path, data, head.frame_key, HEAD_BYTES)
    return frame is not None and frame.sequence == sequence


def _frames_of(path: Path, frame_key: FrameKey, expected: int | None, *, join: bool) -> tuple[list[Frame], int]:
    """Returns the consecutive valid frames at the start of a segment and the offset after them."""
    frames: list[Frame] = []
    at = HEAD_BYTES
    with _opened(path) as data:
        while (frame := _read_frame(path, data, frame_key, at)) is not None and expected in (None, frame.sequence):
            frames.append(frame)
            at += FRAME.size + len(frame.body)
            if join and (joined := _join_frames(path, data.buffered(at), frame_key, at, frame.sequence)) is not None:
                frames.append(joined)
                at += FRAME.size * (joined.sequence - frame.sequence) + len(joined.body)
            expected = frames[-1].sequence + 1
    return frames, at


def _join_frames(path: Path, data: bytes, frame_key: FrameKey, offset: int, previous: int) -> Frame | None:
    """Joins the valid frames that follow frame `previous` at the start of `data`, which was read at `offset`."""
    own_mark, seed = frame_key
    bodies, at, size, last_synced = [], 0, len(data), 0
    while (start := at + FRAME.size) <= size:
        mark, crc, body_bytes, sequence, synced = FRAME.unpack_from(data, at)
        end = start + body_bytes
        if mark != own_mark or sequence != previous + 1 or end > size:
            break
        if crc32(data[at + 8 : end], seed + offset + at & 0xFFFFFFFF) != crc:
            break
        bodies.append(data[start:end])
        at, previous, last_synced = end, sequence, synced
    return Frame(path, offset, previous, last_synced, b"".join(bodies)) if bodies else None


def _classify_tail(segments: list[tuple[int, Path]], salt: bytes, end: int, missing: int) -> tuple[Path, int] | None:
    """Classifies the invalid frame `missing` at offset `end` of the first of `segments`.

    Raises JournalCorrupt if a later frame proves that it was synced. Otherwise returns the location of the torn tail,
    or None if the journal ends cleanly.
    """
    path, at, remnant = segments[0][1], end, False
    for number, later in segments:
        frame_key = frame_key_of(salt, number)
        with _opened(later) as data:
            while (at := data.find(frame_key[0], at)) >= 0:
                frame = _read_frame(later, data, frame_key, at)
                if frame is not None and frame.synced >= missing:
                    detail = f"frame {missing} is corrupt, and frame {frame.sequence} shows that it was synced"
                    raise JournalCorrupt(*_locate(segments, salt, end), detail)
                remnant = remnant or frame is not None or (later, at) == (path, end)
                at += 1
        at = 0
    return (path, end) if remnant else None


def intact_frames(directory: Path) -> list[Frame]:
    """Returns every valid frame since the newest fresh segment, in the order of the files, whatever lies between."""
    salt = current_salt(directory)  # no frame of a superseded segment is valid with it
    return [frame for number, path in list_segments(directory) for frame in _search(path, frame_key_of(salt, number))]


def current_salt(directory: Path) -> bytes:
    """Returns the salt of the newest segment that has a header, or else that of the receipt."""
    salts = (_salt_of(*segment) for segment in reversed(list_segments(directory)))
    return next(filter(None, salts), b"") or read_receipt(directory).salt


def may_hide_frames(last: Frame, salt: bytes, receipt: Receipt) -> bool:
    """Returns whether frames after `last` may lie in a part of the journal that is cut off or unreadable."""
    directory, number = last.file.parent, int(last.file.stem)
    end, mark = last.offset + FRAME.size + len(last.body), frame_key_of(salt, number)[0]
    segments = [each for each in list_segments(directory) if each[0] >= number]
    try:
        with _opened(last.file, ahead_bytes=0) as data:
            is_unused = not mark.startswith(data[end : end + len(mark)])
        if not is_unused or max(segments[-1][0], receipt.newest) > number:
            _check_files(directory, receipt, number)
            _classify_tail(segments, salt, end, last.sequence + 1)
    except JournalCorrupt:
        return True
    return False


def _salt_of(number: int, path: Path) -> bytes | None:
    """Returns a segment's salt, also if the header has one wrong byte. A frame must then confirm it."""
    with _opened(path, read=_read_or_zeros) as data:
        header = data[0:HEAD_BYTES]
    if (head := Head.decode(header)) is not None and head.number == number:
        return head.salt
    variants = (header[:at] + bytes([byte]) + header[at + 1 :] for at in range(len(header)) for byte in range(256))
    head = next(filter(None, map(Head.decode, variants)), None)
    return head.salt if head is not None and _search(path, frame_key_of(head.salt, number)) else None


def _search(path: Path, frame_key: FrameKey) -> list[Frame]:
    """Returns the valid frames at any offset of a segment."""
    frames, at = [], HEAD_BYTES
    with _opened(path, read=_read_or_zeros) as data:
        while at >= 0:
            if (frame := _read_frame(path, data, frame_key, at)) is None:
                at = data.find(frame_key[0], at + 1)
            else:
                frames.append(frame)
                at += FRAME.size + len(frame.body)
    return frames


def verify(path: Path, frame_key: FrameKey, last: int, pause: Callable[[], None]) -> None:
    """Verifies a segment's header and its frames up to sequence number `last`, while more may be appended.

    It calls `pause` between slices of the work. Raises JournalCorrupt, or OSError if the file cannot be opened.
    """
    at, pause_at, sequence = HEAD_BYTES, _VERIFY_SLICE_BYTES, 0
    with _opened(path, uncached=True) as data:
        head = Head.decode(data[0:HEAD_BYTES])
        if head is None or head.frame_key != frame_key:
            raise JournalCorrupt(path, 0, "the segment's header is corrupt")
        while sequence < last:
            if (frame := _read_frame(path, data, frame_key, at)) is None:
                raise JournalCorrupt(path, at, "a frame is corrupt")
            at, sequence = at + FRAME.size + len(frame.body), frame.sequence
            if at >= pause_at or sequence % _VERIFY_SLICE_FRAMES == 0:
                pause_at = at + _VERIFY_SLICE_BYTES
                pause()


def _read_frame(path: Path, data: Contents, frame_key: FrameKey, at: int) -> Frame | None:
    mark, seed = frame_key
    header = data[at : at + FRAME.size]
    if len(header) < FRAME.size or header[:4] != mark:
        return None
    _, crc, body_bytes, sequence, synced = FRAME.unpack(header)
    start = at + FRAME.size
    if body_bytes > len(data) - start:
        return None
    body = data[start : start + body_bytes]
    if crc32(body, crc32(header[8:], seed + at & 0xFFFFFFFF)) != crc:
        return None
    return Frame(path, at, sequence, synced, body)


def _read_or_zeros(fd: int, size_bytes: int, offset: int) -> bytes:
    skipped = offset % BLOCK_BYTES
    return read_or_zeros(fd, skipped + size_bytes, offset - skipped)[skipped:]


@contextmanager
def _opened(
    path: Path, *, uncached: bool = False, ahead_bytes: int = AHEAD_BYTES, read: Read | None = None
) -> Iterator[Contents]:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if uncached:
            platform.evict(fd)
        yield Contents(path, fd, os.fstat(fd).st_size, JournalCorrupt, ahead_bytes=ahead_bytes, read=read or os.pread)
    finally:
        os.close(fd)
