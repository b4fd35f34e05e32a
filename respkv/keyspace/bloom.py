"""The parameters and hashes of Bloom filters. They equal Redis's, because a filter cannot be rebuilt without its items.

A filter has one or more *layers*, which Redis calls sub-filters. An item is added to the last layer, and is present if
all its bits are set in any one layer. A filter's *bitmap* is the bits of all layers in order, with the lowest bit of a
byte first. Its *header* is all the rest. A *chunk* is a part of either, as BF.SCANDUMP returns it; the cursor of a
chunk of the bitmap is its end offset plus 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import ceil, log
from struct import Struct
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from respkv.keyspace.murmur import murmur64
from respkv.keyspace.suspension import Check
from respkv.replies.errors import KnownError

BITMAP_BYTES_MAX: Final = 512 << 20
"""The largest bitmap that DUMP can return."""
LAYERS_MAX: Final = 1075
"""Each layer halves the error rate, and a double cannot be halved more often than this."""
HEADER_CURSOR: Final = 1

_HASHES_MAX: Final = 1075  # for the smallest error rate
_ERROR_RATE_MAX: Final = 0.25
_LN2: Final = 0.693147180559945  # the digits that Redis uses
_LN2_SQUARED: Final = 0.480453013918201
_SEED: Final = 0xC6A4A7935BD1E995
_MASK: Final = (1 << 64) - 1
_COUNT_MAX: Final = 1 << 52  # the sum over all layers fits into an integer reply
_SCALING, _NONSCALING = 5, 13  # Redis's flags for 64-bit hashes and sizes that are not rounded to a power of two
_HEADER: Final = Struct("<QIII")  # items, layers, flags, expansion
_LAYER: Final = Struct("<QQQddIQB")  # bytes, bits, items, error rate, bits per item, hashes, capacity, 0

Hashes = tuple[int, int]


class FilterError(Exception):
    """A filter cannot be created, loaded or extended. The message says why."""


class MalformedFilter(FilterError):
    def __init__(self) -> None:
        super().__init__("the Bloom filter's header is invalid")


def hashes_of(item: bytes, check: Check = lambda: None) -> Hashes:
    first = murmur64(item, _SEED, check)
    return first, murmur64(item, first, check)


class Layer(msgspec.Struct, array_like=True, gc=False):
    """One layer, which occupies the bytes `[start:stop]` of the bitmap. The order of the fields is a stored format."""

    start: int
    stop: int
    capacity: int
    error_rate: float
    bits_per_item: float
    hash_count: int
    items: int = 0

    def positions(self, hashes: Hashes) -> Iterator[int]:
        """Yields the positions of an item's bits in the bitmap."""
        (value, step), first, count = hashes, 8 * self.start, 8 * (self.stop - self.start)
        for _ in range(self.hash_count):
            yield first + (value & _MASK) % count
            value += step


def _new_layer(start: int, capacity: int, error_rate: float) -> Layer:
    if not error_rate:
        raise FilterError("the Bloom filter's error rate would be too small; use a higher error rate or expansion")
    bits_per_item = -log(error_rate) / _LN2_SQUARED
    stop = start + max(1, ceil(int(capacity * bits_per_item) / 64)) * 8
    check_size(stop)
    return Layer(start, stop, capacity, error_rate, bits_per_item, ceil(_LN2 * bits_per_item))


def check_size(bitmap_bytes: int) -> None:
    if bitmap_bytes > BITMAP_BYTES_MAX:
        raise FilterError(f"the Bloom filter would exceed {BITMAP_BYTES_MAX >> 20} MiB; use several filters")


class Header(msgspec.Struct, array_like=True, gc=False):
    """A filter's parameters and counters. The order of the fields is a stored format."""

    scales: bool
    expansion: int
    layers: list[Layer]

    @classmethod
    def new(cls, error_rate: float, capacity: int, expansion: int, *, scales: bool) -> Header:
        """Raises `FilterError`."""
        error_rate, scales = min(error_rate, _ERROR_RATE_MAX), scales and expansion > 0
        return cls(scales, expansion, [_new_layer(0, capacity, error_rate / 2 if scales else error_rate)])

    @property
    def bitmap_bytes(self) -> int:
        return self.layers[-1].stop

    @property
    def items(self) -> int:
        return sum(layer.items for layer in self.layers)

    @property
    def flags(self) -> int:
        return _SCALING if self.scales else _NONSCALING

    def copy(self) -> Header:
        return Header(self.scales, self.expansion, list(map(replace, self.layers)))

    def layer_at(self, offset: int) -> Layer | None:
        """The layer that has the byte at `offset` of the bitmap."""
        return next((layer for layer in self.layers if layer.start <= offset < layer.stop), None)

    def next_layer(self) -> Layer:
        """The layer to append once the last one is full. Raises `FilterError`."""
        if not self.scales:
            raise FilterError(KnownError.FILTER_FULL)
        if len(self.layers) >= LAYERS_MAX:
            raise FilterError(f"the Bloom filter would have more than {LAYERS_MAX} layers; use a higher expansion")
        last = self.layers[-1]
        return _new_layer(last.stop, last.capacity * self.expansion, last.error_rate / 2)

    def to_chunk(self) -> bytes:
        parts = [_HEADER.pack(self.items, len(self.layers), self.flags, self.expansion)]
        for each in self.layers:
            size, rates = each.stop - each.start, (each.error_rate, each.bits_per_item)
            parts.append(_LAYER.pack(size, 8 * size, each.items, *rates, each.hash_count, each.capacity, 0))
        return b"".join(parts)

    @classmethod
    def from_chunk(cls, chunk: bytes) -> Header:
        """Raises `FilterError`."""
        count, rest = divmod(len(chunk) - _HEADER.size, _LAYER.size)
        if rest or not 0 < count <= LAYERS_MAX:
            raise MalformedFilter
        items, declared_count, flags, expansion = _HEADER.unpack_from(chunk)
        if declared_count != count:
            raise MalformedFilter
        # No memoryview: CPython 3.11 crashes if it collects one together with its iterator, as in a traceback.
        return cls.validated(items, flags, expansion, _LAYER.iter_unpack(chunk[_HEADER.size :]))

    @classmethod
    def validated(cls, items: int, flags: int, expansion: int, rows: Iterable[tuple[Any, ...]]) -> Header:
        """Builds a header from untrusted fields. A row has those of a layer in a chunk. Raises `FilterError`."""
        if flags not in (_SCALING, _NONSCALING):
            raise FilterError(f"the Bloom filter has the flags {flags}, but respkv reads only 5 and 13")
        header, start = cls(flags == _SCALING, expansion, []), 0
        for size, bits, own_items, error_rate, bits_per_item, hash_count, capacity, exponent in rows:
            if not (
                len(header.layers) < LAYERS_MAX
                and 0 < bits == 8 * size
                and not exponent
                and 0 < error_rate < 1
                and 0 <= hash_count - 1 < _LN2 * bits_per_item <= hash_count <= _HASHES_MAX
                and 0 < capacity <= _COUNT_MAX
                and own_items <= _COUNT_MAX
            ):
                raise MalformedFilter
            header.layers.append(Layer(start, start + size, capacity, error_rate, bits_per_item, hash_count, own_items))
            start += size
            check_size(start)
        if not header.layers or header.items != items or expansion >> 32 or (header.scales and not expansion):
            raise MalformedFilter
        return header


Content = tuple[Header, bytes]
"""A whole filter: its header and its bitmap."""
