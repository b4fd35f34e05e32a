"""Bloom filters in the RDB format: the module type `MBbloom--`, encoding version 4.

The fields are the item count, the layer count, the flags and the expansion. Each layer then has its capacity, error
rate, hash count, bits per item, size in bits, 0, bytes and item count.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Any, Final

from respkv.keyspace.bloom import Content, FilterError, Header, check_size
from respkv.keyspace.collections.data_types import DATA_TYPES
from respkv.keyspace.rdb import modules
from respkv.keyspace.rdb.modules import DOUBLE, END, STRING, UNSIGNED, BadModuleValue, field
from respkv.keyspace.rdb.strings import Reader, encode_length, encode_string
from respkv.keyspace.values import BLOOM

_VERSION: Final = 4
_DOUBLE: Final = Struct("<d")


def _numbers(*numbers: float) -> bytes:
    return b"".join(
        bytes([UNSIGNED]) + encode_length(each) if isinstance(each, int) else bytes([DOUBLE]) + _DOUBLE.pack(each)
        for each in numbers
    )


def encode_filter(content: Content) -> tuple[int, bytes]:
    header, bitmap = content
    parts = [
        encode_length(modules.id_of(DATA_TYPES[BLOOM].name, _VERSION)),
        _numbers(header.items, len(header.layers), header.flags, header.expansion),
    ]
    for layer in header.layers:
        bits = 8 * (layer.stop - layer.start)
        parts.append(_numbers(layer.capacity, layer.error_rate, layer.hash_count, layer.bits_per_item, bits, 0))
        parts += bytes([STRING]), encode_string(bitmap[layer.start : layer.stop]), _numbers(layer.items)
    return modules.CODE, b"".join((*parts, bytes([END])))


def decode_filter(source: Reader, version: int) -> Content:
    """Decodes what follows the module ID. Raises `BadFormat`."""
    if version != _VERSION:
        raise BadModuleValue(f"the Bloom filter has encoding version {version}, but respkv reads only {_VERSION}")
    parts: list[bytes] = []

    def integer() -> int:
        return field(source, UNSIGNED).length()

    def double() -> float:
        return float(_DOUBLE.unpack(field(source, DOUBLE).take(_DOUBLE.size))[0])

    def rows() -> Iterator[tuple[Any, ...]]:
        bitmap_bytes = 0
        for _ in range(count):
            capacity, error_rate, hash_count, bits_per_item = integer(), double(), integer(), double()
            bits, exponent = integer(), integer()
            check_size(bitmap_bytes := bitmap_bytes + bits // 8)
            source.before_parsing(bitmap_bytes)
            parts.append(field(source, STRING).string())
            yield len(parts[-1]), bits, integer(), error_rate, bits_per_item, hash_count, capacity, exponent

    items, count, flags, expansion = integer(), integer(), integer(), integer()
    try:
        header = Header.validated(items, flags, expansion, rows())
    except FilterError as error:
        raise BadModuleValue(str(error)) from None
    field(source, END)
    return header, b"".join(parts)
