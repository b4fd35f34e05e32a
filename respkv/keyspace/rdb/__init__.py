"""Redis's RDB format: the payloads of DUMP and RESTORE, and the values of which RDB files consist.

| bytes | field    | meaning                                                           |
| ----- | -------- | ----------------------------------------------------------------- |
| 1     | code     | the value's type and encoding (`respkv.keyspace.rdb.values`)      |
|       | value    |                                                                   |
| 2     | version  | the RDB version, little endian                                    |
| 8     | checksum | CRC-64 (Jones) of all preceding bytes, little endian              |

We write version 10 (Redis 7.0). The exceptions are 12 (Redis 7.4) for a hash with field expiries, and 14 (Redis 8.8)
for a stream with entries that XNACK has released. We read versions up to 15, and 80 to 82 (Valkey 9 and later).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from typing import Any, Final

from crcmod import mkCrcFun

from respkv.keyspace.rdb.modules import BadModuleValue
from respkv.keyspace.rdb.streams import CODE_WITH_RELEASED
from respkv.keyspace.rdb.strings import UNLIMITED, BadFormat, Reader, TooLarge, encode_string, never_suspend
from respkv.keyspace.rdb.values import EXPIRING_HASH, VALKEY_VERSION, Value, decode_value, encode_value, type_of
from respkv.keyspace.suspension import Check

__all__ = ["OVERHEAD_BYTES", "VERSION", "BadChecksum", "BadFormat", "BadModuleValue", "TooLarge", "Value",
           "as_payload", "crc64", "dump", "dump_libraries", "known_version", "load", "load_libraries", "type_of",
           "version_of", "with_footer", "with_known_version"]  # fmt: skip

VERSION: Final = 10
_VERSIONS_OF_CODES: Final = {EXPIRING_HASH: 12, CODE_WITH_RELEASED: 14}
_REDIS_VERSION_MAX, _VALKEY_VERSION_MAX = 15, 82
_LIBRARY: Final = b"\xf5"
_FOOTER: Final = struct.Struct("<HQ")
OVERHEAD_BYTES: Final = 1 + _FOOTER.size
"""The size of a payload, excluding its value."""

crc64: Final = mkCrcFun(0x1AD93D23594C935A9, initCrc=0, rev=True, xorOut=0)


class BadChecksum(Exception):
    """The payload's checksum is wrong, or its RDB version is unknown."""


def dump(value_type: int, content: Any, expiries: dict[bytes, int] | None = None) -> bytes:
    """Encodes a value as a DUMP payload. `value_type` is respkv's type code. `content` is a string's bytes, the
    elements of a list or set, the pairs of a hash or sorted set, a document's text, or a stream's
    `[metadata, entries, consumer group state]`. `expiries` holds the field expiries of a hash, in Unix milliseconds."""
    return as_payload(*encode_value(value_type, content, expiries))


def as_payload(code: int, encoded: bytes) -> bytes:
    """Returns the DUMP payload for a result of `encode_value`."""
    return with_footer([bytes((code,)), encoded], _VERSIONS_OF_CODES.get(code, VERSION))


def with_footer(parts: list[bytes], version: int = VERSION) -> bytes:
    """Joins `parts` and appends the version and the checksum."""
    head = b"".join((*parts, version.to_bytes(2, "little")))
    return head + crc64(head).to_bytes(8, "little")


def version_of(payload: bytes) -> int:
    """The RDB version in a payload's footer."""
    return int(_FOOTER.unpack_from(payload, len(payload) - _FOOTER.size)[0])


def known_version(version: int) -> int:
    """Returns `version`, or if that is too new, the newest version of the same server that `load` accepts."""
    return min(version, _REDIS_VERSION_MAX if version < VALKEY_VERSION else _VALKEY_VERSION_MAX)


def with_known_version(payload: bytes) -> bytes:
    """Lowers the version of an intact payload that is too new, so that its type code decides whether it can be loaded.

    A new RDB version adds type codes, and does not change existing ones.
    """
    if len(payload) < _FOOTER.size:
        return payload
    version, checksum = _FOOTER.unpack_from(payload, len(payload) - _FOOTER.size)
    if version == known_version(version) or crc64(memoryview(payload)[:-8]) != checksum:
        return payload
    return with_footer([payload[: -_FOOTER.size]], known_version(version))


def _without_footer(
    payload: bytes,
    value_bytes_max: int,
    items_max: int = UNLIMITED,
    check: Check = never_suspend,
    before_parsing: Callable[[int], None] = never_suspend,
) -> Reader:
    """Verifies the footer and returns a reader for the rest of the payload. The reader decodes at most
    `value_bytes_max` bytes and `items_max` compactly encoded elements, and calls `check` periodically so that the
    caller can yield to the event loop. Raises BadChecksum."""
    end = len(payload) - _FOOTER.size
    if end < 0:
        raise BadChecksum
    version, checksum = _FOOTER.unpack_from(payload, end)
    if version != known_version(version) or crc64(memoryview(payload)[:-8]) != checksum:
        raise BadChecksum
    return Reader(
        payload,
        0,
        end,
        version=version,
        available_bytes=value_bytes_max,
        available_items=items_max,
        check=check,
        before_parsing=before_parsing,
    )


def dump_libraries(codes: Iterable[bytes]) -> bytes:
    """Encodes the sources of function libraries as a FUNCTION DUMP payload."""
    return with_footer([_LIBRARY + encode_string(code) for code in codes])


def load_libraries(payload: bytes, value_bytes_max: int) -> list[bytes]:
    """Decodes a FUNCTION DUMP payload to the sources of its libraries. Raises BadChecksum and BadFormat."""
    source, codes = _without_footer(payload, value_bytes_max), []
    while source.at < len(payload) - _FOOTER.size:
        if source.take(1) != _LIBRARY:
            raise BadFormat
        codes.append(source.string())
    return codes


def load(
    payload: bytes,
    value_bytes_max: int,
    items_max: int = UNLIMITED,
    check: Check = never_suspend,
    before_parsing: Callable[[int], None] = never_suspend,
) -> Value:
    """Decodes a DUMP payload to its type, its content and, for a hash, its field expiries. `check` is called
    periodically, so that the caller can yield to the event loop, and `before_parsing` is that of `Reader`.

    Raises:
        BadChecksum: the footer is invalid.
        BadFormat: the value is malformed, or is an empty collection.
        BadModuleValue: a kind of BadFormat that says what is wrong with the value of a module type.
        TooLarge: a kind of BadFormat, for more than `value_bytes_max` bytes or `items_max` compactly encoded elements.
    """
    source = _without_footer(payload, value_bytes_max, items_max, check, before_parsing)
    value = decode_value(source.byte(), source)
    if not value.content and type(value.content) is not bytes:
        raise BadFormat
    return value
