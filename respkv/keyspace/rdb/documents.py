"""JSON documents in the RDB format: values of the module type ReJSON-RL (`respkv.keyspace.rdb.modules`).

| encoding version | fields                                                                | written by             |
| ---------------- | --------------------------------------------------------------------- | ---------------------- |
| 0                | for each value: its kind, then a scalar, or a count and the children  | RedisJSON 1            |
| 2                | the JSON text, a flag, and two obsolete strings if the flag is set    | RedisJSON 2 previews   |
| 3                | the JSON text                                                         | RedisJSON 2, Redis 8.0 |
| 4                | a string in CBOR (RFC 8949), with typed arrays of numbers (RFC 8746)  | Redis 8.8              |

We read all of these and write version 3, which later versions of Redis also read.
"""

from __future__ import annotations

import struct
from math import isfinite
from typing import Final

from respkv.documents.codec import DEPTH_MAX, DOCUMENT_BYTES_MAX, INTEGERS, Json, compact, printer, too_deep, too_large
from respkv.keyspace.collections.data_types import DATA_TYPES
from respkv.keyspace.rdb import modules
from respkv.keyspace.rdb.modules import BadModuleValue, field
from respkv.keyspace.rdb.strings import UNLIMITED, BadFormat, Reader, TooLarge, encode_length, encode_string
from respkv.keyspace.values import JSON
from respkv.replies.reply import RespError

_TYPE_NAME: Final = DATA_TYPES[JSON].name
_ID: Final = encode_length(modules.id_of(_TYPE_NAME, 3))
_ENCODED_BYTES_MAX: Final = 3 * DOCUMENT_BYTES_MAX  # CBOR needs up to 9 bytes for a float of 4 characters
_VALUES_PER_CHECK: Final = 1024

_NULL, _STRING, _FLOAT, _INTEGER, _BOOLEAN, _OBJECT, _ARRAY, _MEMBER = (1 << bit for bit in range(8))  # in version 0

_CBOR_UNSIGNED, _CBOR_NEGATIVE, _CBOR_BYTES, _CBOR_TEXT, _CBOR_ARRAY, _CBOR_MAP, _CBOR_TAG = range(7)
_CBOR_LITERALS: Final = {0xF4: False, 0xF5: True, 0xF6: None}
_CBOR_FLOATS: Final = {0xF9: struct.Struct(">e"), 0xFA: struct.Struct(">f"), 0xFB: struct.Struct(">d")}
_BFLOAT16_TAG: Final = 0x10000  # private to Redis
_TYPED_ARRAYS: Final = dict(zip((64, 69, 70, 71, 72, 77, 78, 79, 84, 85, 86), "BHIQbhiqefd", strict=True))
"""The `struct` format of the elements of a little-endian typed array, by its tag."""


def encode_document(text: bytes) -> bytes:
    return b"".join((_ID, bytes((modules.STRING,)), encode_string(text), bytes((modules.END,))))


def decode_document(source: Reader, version: int) -> bytes:
    """Decodes the fields of an encoding version to compact JSON text. Raises BadFormat."""
    kept_bytes = max(0, source.available_bytes - _ENCODED_BYTES_MAX)  # a larger value is not even decompressed
    source.available_bytes -= kept_bytes
    try:
        text = _read(source, version)
        if len(text) > DOCUMENT_BYTES_MAX:
            raise too_large()
    except TooLarge:
        if not kept_bytes:
            raise
        raise _refusal(too_large()) from None
    except RespError as error:
        raise _refusal(error) from None
    except UnicodeDecodeError:
        raise BadModuleValue("invalid JSON: a string is not UTF-8") from None
    finally:
        source.available_bytes += kept_bytes
    field(source, modules.END)
    return text


def _refusal(error: RespError) -> BadModuleValue:
    return BadModuleValue(error.text.removeprefix("ERR "))


def _read(source: Reader, version: int) -> bytes:
    to_text = printer(DOCUMENT_BYTES_MAX, source.check)
    if version == 0:
        return to_text(_Version0(source).value())
    if version not in (2, 3, 4):
        raise BadModuleValue(f"encoding version {version} of {_TYPE_NAME} is not supported")
    data = field(source, modules.STRING).string()
    if version == 2 and field(source, modules.UNSIGNED).length():
        field(source, modules.STRING).skip_strings(1)
        field(source, modules.STRING).skip_strings(1)
    if version < 4:
        return compact(data, source.before_parsing)
    cbor = Reader(data, 0, len(data), version=source.version, available_bytes=UNLIMITED, check=source.check)
    value = _Cbor(cbor).value()
    if cbor.at < len(data):
        raise BadFormat
    return to_text(value)


class _Decoder:
    """Decodes a binary encoding of JSON value by value, within the limits on size and depth."""

    def __init__(self, source: Reader) -> None:
        self._source = source
        self._count = 0
        self._declared_count = 0

    def value(self, depth: int = 0) -> Json:
        """Reads a value that `depth` arrays and objects enclose."""
        self._count += 1
        if not self._count % _VALUES_PER_CHECK:
            self._source.check()
        return self._read(depth)

    def _read(self, depth: int) -> Json:
        raise NotImplementedError

    def _children(self, count: int, depth: int) -> range:
        """Checks the limits for an array or object of `count` values, each of which prints as at least 2 bytes."""
        self._declared_count += count
        if depth >= DEPTH_MAX:
            raise too_deep()
        if 2 * self._declared_count > DOCUMENT_BYTES_MAX:
            raise too_large()
        return range(count)


class _Version0(_Decoder):
    def _read(self, depth: int) -> Json:
        kind = self._number()
        if kind == _OBJECT:
            return {self._name(): self.value(depth + 1) for _ in self._children(self._number(), depth)}
        if kind == _ARRAY:
            return [self.value(depth + 1) for _ in self._children(self._number(), depth)]
        if kind in (_STRING, _BOOLEAN):
            return self._string() if kind == _STRING else self._string() == "1"
        if kind == _INTEGER:
            return int.from_bytes(self._number().to_bytes(8), signed=True)
        if kind == _FLOAT:
            return _finite(struct.unpack("<d", field(self._source, modules.DOUBLE).take(8))[0])
        if kind != _NULL:
            raise BadFormat
        return None

    def _number(self) -> int:
        return field(self._source, modules.UNSIGNED).length()

    def _string(self) -> str:
        return field(self._source, modules.STRING).string().decode()

    def _name(self) -> str:
        if self._number() != _MEMBER:
            raise BadFormat
        return self._string()


class _Cbor(_Decoder):
    """Reads the part of CBOR that Redis writes. In particular, every length is definite."""

    def _read(self, depth: int) -> Json:
        first = self._source.take(1)[0]
        if first in _CBOR_LITERALS:
            return _CBOR_LITERALS[first]
        if shape := _CBOR_FLOATS.get(first):
            return _finite(shape.unpack(self._source.take(shape.size))[0])
        kind, argument = first >> 5, self._argument(first)
        if kind == _CBOR_TEXT:
            return self._source.take(argument).decode()
        if kind == _CBOR_UNSIGNED:
            return argument
        if kind == _CBOR_NEGATIVE and ~argument in INTEGERS:
            return ~argument
        if kind == _CBOR_MAP:
            return {self._string(_CBOR_TEXT).decode(): self.value(depth + 1) for _ in self._children(argument, depth)}
        if kind == _CBOR_ARRAY:
            return [self.value(depth + 1) for _ in self._children(argument, depth)]
        if kind != _CBOR_TAG:
            raise BadFormat
        return self._typed_array(argument, self._string(_CBOR_BYTES), depth)

    def _argument(self, first: int) -> int:
        """Reads the number, length or tag of the data item whose first byte is `first`."""
        low = first & 31
        if low > 27:
            raise BadFormat
        return low if low < 24 else int.from_bytes(self._source.take(1 << low - 24))

    def _string(self, kind: int) -> bytes:
        first = self._source.take(1)[0]
        if first >> 5 != kind:
            raise BadFormat
        return self._source.take(self._argument(first))

    def _typed_array(self, tag: int, data: bytes, depth: int) -> Json:
        letter = "H" if tag == _BFLOAT16_TAG else _TYPED_ARRAYS.get(tag)
        if letter is None or len(data) % (size := struct.calcsize(f"<{letter}")):
            raise BadFormat
        count = len(self._children(len(data) // size, depth))
        if tag == _BFLOAT16_TAG:  # the upper half of an f32
            widened = bytearray(4 * count)
            widened[2::4], widened[3::4] = data[::2], data[1::2]
            letter, data = "f", bytes(widened)
        numbers = list(struct.unpack(f"<{count}{letter}", data))
        if not all(map(isfinite, numbers)):
            raise BadFormat
        self._source.check()
        return numbers


def _finite(number: float) -> float:
    if not isfinite(number):
        raise BadFormat
    return number
