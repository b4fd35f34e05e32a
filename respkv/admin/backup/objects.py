"""The objects of an archive: their names, their envelope and their contents.

| bytes | field        | encoding                                                       |
| ----- | ------------ | -------------------------------------------------------------- |
| 8     | magic        | `RESPKVAR`                                                     |
| 4     | version      | u32, little endian like the other numbers                      |
| 4     | header_bytes | u32                                                            |
| 8     | body_bytes   | u64                                                            |
| 4     | body_crc     | CRC-32 of the body                                             |
| 4     | header_crc   | CRC-32 of the object's name, the fields above and the header   |
|       | header       | MessagePack; a reader ignores the fields that it does not know |
|       | body         |                                                                |
"""

from __future__ import annotations

from struct import Struct
from typing import Annotated, Final, TypeVar

import msgspec

from respkv.admin.backup.destination import Destination, Exists, Unreadable
from respkv.fileio.checksum import crc32
from respkv.shard.protocol.entry import Written
from respkv.storage.engine import LogPosition

try:  # several times as fast, with the same format
    from isal.isal_zlib import compress, decompress
except ImportError:
    from zlib import compress, decompress

FORMAT: Final = 1
LABEL: Final = "archive"
"""The name of the object that holds the `Label`."""

_MAGIC: Final = b"RESPKVAR"
_FIELDS: Final = Struct("<8sIIQI")
_CRC_BYTES: Final = 4
_HEADER_AT: Final = _FIELDS.size + _CRC_BYTES
_FIRST_READ_BYTES: Final = 4096  # enough for most headers
_LEVEL: Final = 1

T = TypeVar("T")


class ArchiveError(Exception):
    """The archive cannot be used as requested. The message says why."""


class BadObject(ArchiveError):
    """The object `name` is missing or corrupt."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(f"the object {name} {problem}")
        self.name = name


class Label(msgspec.Struct, frozen=True):
    """Identifies an archive: its random `id`, and the `history` id of the cluster for which it was created."""

    id: str
    history: str


class Cursor(msgspec.Struct, kw_only=True, omit_defaults=True):
    """How far one shard's log is archived, with all that is needed to continue.

    Attributes:
        index, term, checksum: those of the last entry. The checksum is unknown if it was not read from the log.
        written: the index and checksum of the last entry with a timestamp, which other entries share with a copy's.
        time_us: every later entry has a later archive time.
        ahead_ms: how far the shard's time was ahead when its log was last read to the end. Releases up to 0.8
            omit it.
        owns_slots: false while the shard is being added or removed.
        intent: the round of the shard's latest intent.
        undecided: the archive times of its intents for which no decision has been archived, by round, oldest first.
        decision, decided_us: the last round that shard 0 has committed with it, and the archive time of that decision.
    """

    index: int
    term: int
    checksum: int | None = None
    written: tuple[int, int] | None = None
    time_us: int
    ahead_ms: int = 0
    owns_slots: bool = True
    intent: int | None = None
    undecided: dict[int, int] = {}
    decision: int | None = None
    decided_us: int = 0


class Flush(msgspec.Struct, frozen=True):
    """A FLUSHDB of `databases`, or a FLUSHALL if that is None."""

    time_us: int
    databases: tuple[int, ...] | None


class Retention(msgspec.Struct, frozen=True):
    """An archiver's retention period. If it has replaced a longer one, nothing expires before `effective_us`."""

    period_us: int
    former_period_us: int = 0
    effective_us: int = 0


class LogHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a log object. No entry that matters before `until_us` is in a later object.

    Attributes:
        base: the `first_log` of the timeline's newest base copy, so that the loss of its index is noticed; 0 if none.
        stored_us: the archiver's time of day.
        heartbeat_us: the archiver stores the next object within this time if the cluster answers; 0 if it has stopped.
        is_caught_up: whether the archiver has read every log to its end since it stored the previous object.
        nodes: the addresses of a few of the cluster's nodes.
        continues: the earlier timelines that this one continues, with the number of the last log object of each.

    Version 0.3.0 does not write the fields that may be None.
    """

    history: str
    until_us: int
    cursors: dict[int, Cursor]
    flushes: tuple[Flush, ...] = ()
    base: int = 0
    stored_us: int | None = None
    heartbeat_us: int | None = None
    is_caught_up: bool | None = None
    nodes: tuple[str, ...] | None = None
    continues: dict[int, int] | None = None
    retention: Retention | None = None


class LogEntry(msgspec.Struct, array_like=True, gc=False):
    """The records of Raft entry `index`, with its archive time and its shard time."""

    index: int
    time_us: int
    clock_ms: int
    writes: Written


class Block(msgspec.Struct, array_like=True, gc=False):
    """Consecutive entries of one shard, compressed. The body of a log object is a list of blocks."""

    shard: int
    data: bytes

    @classmethod
    def of(cls, shard: int, entries: list[LogEntry]) -> Block:
        return cls(shard, deflate(msgspec.msgpack.encode(entries)))

    def entries(self) -> list[LogEntry]:
        return msgspec.msgpack.decode(inflate(self.data), type=list[LogEntry])


FileName = Annotated[str, msgspec.Meta(pattern=r"^[\w-][\w.-]*$")]


class ShardCopy(msgspec.Struct, frozen=True):
    """One shard in a base copy: the name and size of each file, and the stored size of each piece.

    The bodies of the pieces, inflated and concatenated, are the concatenation of the files. `position` is the last Raft
    entry that they contain; earlier versions did not record it. `is_verified` is false if they were not verified.
    """

    files: list[tuple[FileName, int]]
    pieces: list[int]
    position: LogPosition | None = None
    is_verified: bool = False


class BaseIndex(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a base copy, from which any time from `from_us` on can be restored."""

    from_us: int
    shards: dict[int, ShardCopy]

    @property
    def stored_bytes(self) -> int:
        return sum(sum(copy.pieces) for copy in self.shards.values())


def log_name(timeline: int, first: int, last: int) -> str:
    """The name of the log object that replaces those numbered `first` to `last`, which are equal for a new one."""
    return f"{timeline:06}/log/{first:012}-{last:012}"


def index_name(timeline: int, first_log: int) -> str:
    """The name of the index of the base copy that needs the log objects from number `first_log` on."""
    return f"{timeline:06}/base/{first_log:012}/index"


def piece_name(timeline: int, first_log: int, shard: int, number: int) -> str:
    return f"{timeline:06}/base/{first_log:012}/{shard}-{number:06}"


def deflate(data: bytes | bytearray) -> bytes:
    return bytes(compress(data, _LEVEL))


def inflate(data: bytes) -> bytes:
    return bytes(decompress(data))


class Archive:
    """Reads and writes the objects at `destination`. Every method may raise `DestinationError`.

    Reading raises `Missing` for an object that does not exist, `BadObject` for a corrupt one, and `ArchiveError` for a
    newer format.
    """

    def __init__(self, destination: Destination) -> None:
        self.destination = destination

    def write(self, name: str, header: object, body: bytes = b"") -> int:
        """Stores an object and returns its size. It may be repeated; raises `Exists` only if the contents differ."""
        encoded = msgspec.msgpack.encode(header)
        fields = _FIELDS.pack(_MAGIC, FORMAT, len(encoded), len(body), crc32(body))
        data = b"".join((fields, _header_crc(name, fields, encoded), encoded, body))
        try:
            self.destination.create(name, data)
        except Exists:
            if self.destination.read(name) != data:
                raise
        return len(data)

    def write_log(self, name: str, header: LogHeader, blocks: list[Block]) -> int:
        return self.write(name, header, msgspec.msgpack.encode(blocks))

    def _read(self, name: str, limit: int | None = None) -> bytes:
        try:
            return self.destination.read(name, limit)
        except Unreadable as error:
            raise BadObject(name, f"is unreadable ({error})") from None

    def read(self, name: str, kind: type[T]) -> tuple[T, bytes]:
        """Returns an object's header, which is of type `kind`, and its body."""
        data = self._read(name)
        header, body_at, body_crc = _parse(name, data, len(data), kind)
        if crc32(body := data[body_at:]) != body_crc:
            raise BadObject(name, "is corrupt")
        return header, body

    def read_log(self, name: str) -> tuple[LogHeader, list[Block]]:
        header, body = self.read(name, LogHeader)
        return header, msgspec.msgpack.decode(body, type=list[Block])

    def read_piece(self, name: str) -> bytes:
        return inflate(self.read(name, type(None))[1])

    def read_header(self, name: str, size: int, kind: type[T]) -> T:
        """Returns the header of an object of `size` bytes, without reading or verifying its body."""
        data = self._read(name, _FIRST_READ_BYTES)
        if len(data) >= _HEADER_AT and (end := _HEADER_AT + _FIELDS.unpack_from(data)[2]) > len(data):
            data = self._read(name, min(end, size))
        return _parse(name, data, size, kind)[0]


def _header_crc(name: str, fields: bytes, header: bytes) -> bytes:
    """The name is included so that a renamed or misplaced object counts as corrupt."""
    return int(crc32(name.encode() + fields + header)).to_bytes(_CRC_BYTES, "little")


def _parse(name: str, data: bytes, size: int, kind: type[T]) -> tuple[T, int, int]:
    """Returns the header, the body's offset and the body's checksum. `data` is the start of an object of `size`."""
    if len(data) < _HEADER_AT:
        raise BadObject(name, "is truncated")
    _, version, header_bytes, body_bytes, body_crc = _FIELDS.unpack_from(data)
    body_at = _HEADER_AT + header_bytes
    header = data[_HEADER_AT:body_at]
    if data[_FIELDS.size : _HEADER_AT] != _header_crc(name, data[: _FIELDS.size], header):
        raise BadObject(name, "is corrupt")
    if version > FORMAT:
        raise ArchiveError(f"the object {name} has format {version}, which is newer than {FORMAT}; upgrade respkv")
    if size != body_at + body_bytes:
        raise BadObject(name, f"has {size} bytes instead of {body_at + body_bytes}")
    try:
        return msgspec.msgpack.decode(header, type=kind), body_at, body_crc
    except msgspec.DecodeError as error:
        raise BadObject(name, f"is invalid ({error})") from None
