"""Reads and writes RDB files, which Redis and Valkey produce for SAVE and for a replica's initial sync.

A file starts with `REDIS` and a four-digit version (since Valkey 9, `VALKEY` and three digits). Items follow, each
starting with an opcode, and then a CRC-64 of the whole file, or 0 for no checksum. A key consists of its type code, its
name and its value (see `respkv.keyspace.rdb`); preceding opcodes give its expiry. The type code and the value together
equal a DUMP payload without its footer.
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
"""Each magic string, with the number of version digits that follow it."""
HEAD_BYTES: Final = 9
FOOTER_BYTES: Final = 8
_CRC_SINCE: Final = 5
_ANY_SIZE: Final = 1 << 62
_CHUNK_BYTES: Final = 4 << 20

_SLOT_INFO, _LIBRARY, _MODULE, _IDLE, _FREQUENCY, _AUX, _SIZES, _EXPIRE_MS, _EXPIRE_S, _DATABASE, _END = (
    0xF4, 0xF5, 0xF7, 0xF8, 0xF9, 0xFA, 0xFB, 0xFC, 0xFD, 0xFE, 0xFF
)  # fmt: skip
_MODULE_END, _MODULE_NUMBERS, _MODULE_FLOAT, _MODULE_DOUBLE, _MODULE_STRING = 0, (1, 2), 3, 4, 5
_MS: Final = struct.Struct("<Q")


class FileError(Exception):
    """The file is not an RDB file, is corrupt, or contains data that respkv does not support."""


class Position(NamedTuple):
    """The byte offset at which an item starts, and the database that it belongs to."""

    at: int = HEAD_BYTES
    database: int = 0


class Key(NamedTuple):
    """A key in an RDB file. `payload` is the argument of RESTORE; `expire_ms` is a Unix time, or 0 for no expiry."""

    position: Position
    name: bytes
    expire_ms: int
    payload: bytes


class Library(NamedTuple):
    """A function library in an RDB file. `payload` is the argument of FUNCTION RESTORE."""

    position: Position
    payload: bytes


def version_of(data: bytes | mmap) -> int:
    """Returns the RDB version in the file's header. Raises FileError."""
    head = data[:HEAD_BYTES]
    for magic, digits in _MAGICS.items():
        number = head.removeprefix(magic)
        if len(number) == digits and number.isdigit():
            return int(number)
    raise FileError("not an RDB file")


def check(data: bytes | mmap, on_progress: Callable[[int], None] = lambda _end: None) -> None:
    """Verifies the checksum, if the file has one, and reports each offset to `on_progress`. Raises FileError."""
    if version_of(data) < _CRC_SINCE:
        return
    end, found = len(data) - FOOTER_BYTES, 0
    for start in range(0, end, _CHUNK_BYTES):
        found = rdb.crc64(data[start : min(end, start + _CHUNK_BYTES)], found)
        on_progress(start)
    if data[end - 1] != _END or int.from_bytes(data[end:], "little") not in (0, found):
        raise FileError("checksum mismatch: the file is corrupt or truncated")


def read(data: bytes | mmap, first: Position = Position()) -> Iterator[Key | Library]:  # noqa: B008 - it never changes
    """Yields the file's keys and libraries in order, starting at `first`. Raises FileError."""
    version = version_of(data)
    source = Reader(data, first.at, len(data), version=version, available_bytes=_ANY_SIZE)
    position, expire_ms, name = first, 0, b""
    try:
        while True:
            opcode = source.take(1)[0]
            if opcode == _END:
                return
            if opcode == _DATABASE:
                database = source.length()
                position = Position(source.at, database)
            elif opcode == _EXPIRE_MS:
                expire_ms = _MS.unpack(source.take(8))[0]
            elif opcode == _EXPIRE_S:
                expire_ms = int.from_bytes(source.take(4), "little") * 1000
            elif opcode == _LIBRARY:
                yield Library(position, rdb.dump_libraries([source.string()]))
                position = position._replace(at=source.at)
            elif opcode >= _SLOT_INFO:
                _skip(opcode, source)
            else:
                name = source.string()
                start = source.at
                skip_value(opcode, source)
                payload = rdb.with_footer([bytes((opcode,)), data[start : source.at]], version)
                yield Key(position, name, expire_ms, payload)
                position, expire_ms = position._replace(at=source.at), 0
    except rdb.BadFormat:
        where = f" (after key {name.decode(errors='replace')!r})" if name else ""
        raise FileError(f"cannot parse the data at byte {source.at}{where}") from None


def stream_database(snapshot: IO[bytes]) -> int:
    """The database in which the replication stream continues after this snapshot. A replica passes on its master's
    stream unchanged, so that stream does not begin with SELECT."""
    with suppress(rdb.BadFormat, ValueError), mmap(snapshot.fileno(), 0, access=ACCESS_READ) as data:
        source = Reader(data, HEAD_BYTES, len(data), version=version_of(data), available_bytes=_ANY_SIZE)
        while source.take(1)[0] == _AUX:
            name, value = source.string(), source.string()
            if name == b"repl-stream-db":
                return max(0, int(value))
    return 0  # if the file is corrupt, `check` reports it


def _skip(opcode: int, source: Reader) -> None:
    """Skips a metadata item, which does not affect any key's value."""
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
        source.length()  # the module id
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
    """A destination for bytes."""

    def write(self, data: bytes, /) -> object: ...


class Writer:
    """Writes an RDB file sequentially; `close` completes it.

    The header always declares the version of Redis 7.0. A server that lacks a newer value type fails only when it
    reaches such a value.
    """

    def __init__(self, output: Output) -> None:
        self._output = output
        self._database = -1
        self._parts = [MAGIC + b"%04d" % rdb.VERSION]
        self._parts_bytes = 0
        self._checksum = 0

    def add(self, database: int, name: bytes, expire_ms: int, payload: bytes) -> None:
        """Adds a key, given its DUMP payload."""
        parts: list[bytes] = []
        if database != self._database:
            self._database = database
            parts += bytes((_DATABASE,)), encode_length(database)
        if expire_ms:
            parts += bytes((_EXPIRE_MS,)), _MS.pack(expire_ms)
        parts += payload[:1], encode_string(name), payload[1 : 1 - rdb.OVERHEAD_BYTES]
        self._write(b"".join(parts))

    def add_libraries(self, payload: bytes) -> None:
        """Adds the libraries in a FUNCTION DUMP payload."""
        self._write(payload[: 1 - rdb.OVERHEAD_BYTES])

    def _write(self, part: bytes) -> None:
        self._parts.append(part)
        self._parts_bytes += len(part)
        if self._parts_bytes >= _CHUNK_BYTES:
            self._flush()

    def _flush(self) -> None:
        chunk, self._parts, self._parts_bytes = b"".join(self._parts), [], 0
        self._checksum = rdb.crc64(chunk, self._checksum)
        self._output.write(chunk)

    def close(self) -> None:
        self._write(bytes((_END,)))
        self._flush()
        self._output.write(self._checksum.to_bytes(FOOTER_BYTES, "little"))
