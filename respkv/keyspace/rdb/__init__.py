"""Redis's RDB format: single values as DUMP answers and RESTORE takes them, and what whole files are made of.

| bytes | of a payload |                                                                                |
| ----- | ------------ | ------------------------------------------------------------------------------ |
| 1     | code         | of the value's type and of how it is written: `respkv.keyspace.rdb.values`     |
|       | value        |                                                                                |
| 2     | version      | of the format, little endian: we write 10 (Redis 7.0), 12 (7.4) for a hash     |
|       |              | with fields that expire, 14 (8.8) for a stream with entries that XNACK left    |
| 8     | checksum     | CRC-64 (Jones) of all before it, little endian                                 |

We read versions up to 14, and 80 to 82 (Valkey 9 and later).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any, Final

from crcmod import mkCrcFun

from respkv.keyspace.rdb.streams import CODE_WITH_RELEASED
from respkv.keyspace.rdb.strings import UNLIMITED, BadFormat, Reader, TooLarge, encode_string, never_suspend
from respkv.keyspace.rdb.values import EXPIRING_HASH, Value, decode_value, encode_value
from respkv.keyspace.suspension import Check

__all__ = ["OVERHEAD_BYTES", "VERSION", "BadChecksum", "BadFormat", "TooLarge", "Value", "crc64", "dump",
           "dump_libraries", "load", "load_libraries", "version_of", "with_footer"]  # fmt: skip

VERSION: Final = 10
_VERSIONS_OF_CODES: Final = {EXPIRING_HASH: 12, CODE_WITH_RELEASED: 14}
_VERSIONS: Final = frozenset((*range(15), *range(80, 83)))
_LIBRARY: Final = b"\xf5"
_FOOTER: Final = struct.Struct("<HQ")
OVERHEAD_BYTES: Final = 1 + _FOOTER.size
"""What a payload has beside the value."""

crc64: Final = mkCrcFun(0x1AD93D23594C935A9, initCrc=0, rev=True, xorOut=0)


class BadChecksum(Exception):
    """The footer does not belong to the payload, or is that of a version we do not know."""


def dump(value_type: int, content: Any, expiries: dict[bytes, int] | None = None) -> bytes:
    """The payload of a value: `encode_value`."""
    code, body = encode_value(value_type, content, expiries)
    return with_footer([bytes((code,)), body], _VERSIONS_OF_CODES.get(code, VERSION))


def with_footer(parts: list[bytes], version: int = VERSION) -> bytes:
    """The payload that begins with these parts."""
    head = b"".join((*parts, version.to_bytes(2, "little")))
    return head + crc64(head).to_bytes(8, "little")


def version_of(payload: bytes) -> int:
    """That of its format."""
    return int(_FOOTER.unpack_from(payload, len(payload) - _FOOTER.size)[0])


def _without_footer(
    payload: bytes, value_bytes_max: int, items_max: int = UNLIMITED, check: Check = never_suspend
) -> Reader:
    """Raises BadChecksum."""
    end = len(payload) - _FOOTER.size
    if end < 0:
        raise BadChecksum
    version, checksum = _FOOTER.unpack_from(payload, end)
    if version not in _VERSIONS or crc64(memoryview(payload)[:-8]) != checksum:
        raise BadChecksum
    return Reader(payload, 0, end, version=version, room_bytes=value_bytes_max, room_items=items_max, check=check)


def dump_libraries(codes: Iterable[bytes]) -> bytes:
    """The payload of libraries of functions."""
    return with_footer([_LIBRARY + encode_string(code) for code in codes])


def load_libraries(payload: bytes, value_bytes_max: int) -> list[bytes]:
    """The inverse of `dump_libraries`. Raises BadChecksum and BadFormat."""
    source, codes = _without_footer(payload, value_bytes_max), []
    while source.at < len(payload) - _FOOTER.size:
        if source.take(1) != _LIBRARY:
            raise BadFormat
        codes.append(source.string())
    return codes


def load(payload: bytes, value_bytes_max: int, items_max: int = UNLIMITED, check: Check = never_suspend) -> Value:
    """The inverse of `dump`. `check` is called from time to time and may suspend the command.

    Raises:
        BadChecksum
        BadFormat: also for an empty collection.
        TooLarge: a kind of BadFormat, for more than `value_bytes_max` bytes or `items_max` packed elements.
    """
    source = _without_footer(payload, value_bytes_max, items_max, check)
    value = decode_value(source.take(1)[0], source)
    if not value.content and type(value.content) is not bytes:
        raise BadFormat
    return value
