"""RDB files: what SAVE of Redis and Valkey writes, and what a replica gets first.

`REDIS` and four digits of the version (since Valkey 9 `VALKEY` and three); then items, each with an opcode before it;
and the CRC-64 of all, 0 if there is none. A key is the code of its value, the key as a string, and the value
(`respkv.keyspace.rdb`); opcodes before it tell when it expires. So the value and its code are what DUMP answers,
without the footer.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from mmap import ACCESS_READ, mmap
from typing import IO, Final, NamedTuple, Protocol

from respkv.keyspace import rdb
from respkv.keyspace.rdb.strings import Reader, encode_length, encode_string
from respkv.keyspace.rdb.values import skip_value

MAGIC: Final = b"REDIS"
_MAGICS: Final = {MAGIC: 4, b"VALKEY": 3}
"""What files begin with, and how many digits follow."""
HEAD_BYTES: Final = 9
FOOTER_BYTES: Final = 8
_CRC_SINCE: Final = 5
_ANY_SIZE: Final = 1 << 62
_PIECE_BYTES: Final = 4 << 20

_SLOT_INFO, _LIBRARY, _MODULE, _IDLE, _FREQUENCY, _AUX, _SIZES, _EXPIRE_MS, _EXPIRE_S, _DATABASE, _END = (
    0xF4, 0xF5, 0xF7, 0xF8, 0xF9, 0xFA, 0xFB, 0xFC, 0xFD, 0xFE, 0xFF
)  # fmt: skip
_MODULE_END, _MODULE_NUMBERS, _MODULE_FLOAT, _MODULE_DOUBLE, _MODULE_STRING = 0, (1, 2), 3, 4, 5
_MS: Final = struct.Struct("<Q")


class FileError(Exception):
    """It is no RDB file, or is damaged, or has what respkv cannot hold."""


class Place(NamedTuple):
    """Where an item begins: the byte, and the database that it belongs to."""

    at: int = HEAD_BYTES
    database: int = 0


class Key(NamedTuple):
    """`payload` is for RESTORE. `expire_ms`: Unix time, 0 if never."""

    place: Place
    name: bytes
    expire_ms: int
    payload: bytes


class Library(NamedTuple):
    """`payload` is for FUNCTION RESTORE."""

    place: Place
    payload: bytes


def version_of(data: bytes | mmap) -> int:
    """Raises FileError."""
    head = data[:HEAD_BYTES]
    for magic, digits in _MAGICS.items():
        number = head.removeprefix(magic)
        if len(number) == digits and number.isdigit():
            return int(number)
    raise FileError("this is no RDB file")


def check(data: bytes | mmap, seen: Callable[[int], None] = lambda _end: None) -> None:
    """Compares the checksum, if there is one; `seen` hears how far it has come. Raises FileError."""
    if version_of(data) < _CRC_SINCE:
        return
    end, found = len(data) - FOOTER_BYTES, 0
    for start in range(0, end, _PIECE_BYTES):
        found = rdb.crc64(data[start : min(end, start + _PIECE_BYTES)], found)
        seen(start)
    if data[end - 1] != _END or int.from_bytes(data[end:], "little") not in (0, found):
        raise FileError("the checksum is wrong: the file is damaged or cut off")


def read(data: bytes | mmap, first: Place = Place()) -> Iterator[Key | Library]:  # noqa: B008 - it never changes
    """What is in it from `first` on, in order. Raises FileError."""
    version = version_of(data)
    source = Reader(data, first.at, len(data), version=version, room_bytes=_ANY_SIZE)
    place, expire_ms, name = first, 0, b""
    try:
        while True:
            opcode = source.take(1)[0]
            if opcode == _END:
                return
            if opcode == _DATABASE:
                database = source.length()
                place = Place(source.at, database)
            elif opcode == _EXPIRE_MS:
                expire_ms = _MS.unpack(source.take(8))[0]
            elif opcode == _EXPIRE_S:
                expire_ms = int.from_bytes(source.take(4), "little") * 1000
            elif opcode == _LIBRARY:
                yield Library(place, rdb.dump_libraries([source.string()]))
                place = place._replace(at=source.at)
            elif opcode >= _SLOT_INFO:
                _skip(opcode, source)
            else:
                name = source.string()
                start = source.at
                skip_value(opcode, source)
                payload = rdb.with_footer([bytes((opcode,)), data[start : source.at]], version)
                yield Key(place, name, expire_ms, payload)
                place, expire_ms = place._replace(at=source.at), 0
    except rdb.BadFormat:
        where = f" (behind key {name.decode(errors='replace')!r})" if name else ""
        raise FileError(f"cannot read what stands at byte {source.at}{where}") from None


def stream_database(snapshot: IO[bytes]) -> int:
    """The database in which the replication stream continues after this snapshot. A replica passes on its master's
    stream unchanged, so that stream does not begin with SELECT."""
    with suppress(rdb.BadFormat, ValueError), mmap(snapshot.fileno(), 0, access=ACCESS_READ) as data:
        source = Reader(data, HEAD_BYTES, len(data), version=version_of(data), room_bytes=_ANY_SIZE)
        while source.take(1)[0] == _AUX:
            name, value = source.string(), source.string()
            if name == b"repl-stream-db":
                return max(0, int(value))
    return 0  # if the file is corrupt, `check` reports it


def _skip(opcode: int, source: Reader) -> None:
    """What says nothing about a key's contents."""
    if opcode == _AUX:
        source.string()
        source.string()
    elif opcode == _SIZES:
        source.length()
        source.length()
    elif opcode == _SLOT_INFO:
        for _ in range(3):
            source.length()
    elif opcode == _IDLE:
        source.length()
    elif opcode == _FREQUENCY:
        source.take(1)
    elif opcode == _MODULE:
        source.length()  # which one
        while (kind := source.length()) != _MODULE_END:
            if kind in _MODULE_NUMBERS:
                source.length()
            elif kind == _MODULE_STRING:
                source.string()
            elif kind in (_MODULE_FLOAT, _MODULE_DOUBLE):
                source.take(4 if kind == _MODULE_FLOAT else 8)
            else:
                raise rdb.BadFormat
    else:
        raise rdb.BadFormat


class Output(Protocol):
    """What can be written to."""

    def write(self, data: bytes, /) -> object: ...


class Writer:
    """Writes a file that redis-server loads, from the beginning to the end. `close` completes it.

    It says that it is of Redis 7.0 in any case. What that does not know is found where it stands.
    """

    def __init__(self, output: Output) -> None:
        self._output = output
        self._database = -1
        self._parts = [MAGIC + b"%04d" % rdb.VERSION]
        self._parts_bytes = 0
        self._checksum = 0

    def add(self, database: int, name: bytes, expire_ms: int, payload: bytes) -> None:
        """A key as DUMP tells of it."""
        parts: list[bytes] = []
        if database != self._database:
            self._database = database
            parts += bytes((_DATABASE,)), encode_length(database)
        if expire_ms:
            parts += bytes((_EXPIRE_MS,)), _MS.pack(expire_ms)
        parts += payload[:1], encode_string(name), payload[1 : 1 - rdb.OVERHEAD_BYTES]
        self._write(b"".join(parts))

    def add_libraries(self, payload: bytes) -> None:
        """As FUNCTION DUMP tells of them."""
        self._write(payload[: 1 - rdb.OVERHEAD_BYTES])

    def _write(self, part: bytes) -> None:
        self._parts.append(part)
        self._parts_bytes += len(part)
        if self._parts_bytes >= _PIECE_BYTES:
            self._flush()

    def _flush(self) -> None:
        piece, self._parts, self._parts_bytes = b"".join(self._parts), [], 0
        self._checksum = rdb.crc64(piece, self._checksum)
        self._output.write(piece)

    def close(self) -> None:
        self._write(bytes((_END,)))
        self._flush()
        self._output.write(self._checksum.to_bytes(FOOTER_BYTES, "little"))
