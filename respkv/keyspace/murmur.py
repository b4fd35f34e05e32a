"""MurmurHash64A by Austin Appleby, with which Redis hashes the elements of HyperLogLogs and Bloom filters."""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, repeat
from struct import Struct, iter_unpack, unpack, unpack_from
from typing import Final

from respkv.keyspace.suspension import Check, in_chunks

_CHECKED_BYTES: Final = 1024
_LANE: Final = Struct("<Q8x")
_LANES_MIN: Final = 6  # fewer elements are hashed faster one by one
_LANE_BYTES_MAX: Final = 128  # a chunk of such elements is hashed in about 5 ms
_GROUPED_ELEMENTS_MIN: Final = 40
_FACTOR: Final = 0xC6A4A7935BD1E995
_MASK: Final = (1 << 64) - 1


def _murmur(state: int, words: Iterable[int], rest: int | None, mask: int) -> int:
    """The steps of the hash. `rest` holds the bytes after the last whole word, if any.

    It hashes many strings at once if the numbers have a *lane* of 128 bits for each, and `mask` has their low halves.
    """
    for word in words:
        word = word * _FACTOR & mask
        state = (state ^ (word ^ word >> 47 & mask) * _FACTOR & mask) * _FACTOR & mask
    if rest is not None:
        state = (state ^ rest) * _FACTOR & mask
    state = (state ^ state >> 47 & mask) * _FACTOR & mask
    return state ^ state >> 47 & mask


def murmur64(data: bytes, seed: int, check: Check) -> int:
    """The MurmurHash64A of `data`. It calls `check` periodically if `data` is long."""
    size = len(data)
    whole = size & ~7
    words: Iterable[int] = ()
    if size >= _CHECKED_BYTES:
        words = chain.from_iterable(map(chain.from_iterable, in_chunks(iter_unpack("<Q", data[:whole]), check)))
    elif whole:
        words = unpack_from(f"<{size >> 3}Q", data)
    rest = int.from_bytes(data[whole:], "little") if size > whole else None
    return _murmur(seed ^ size * _FACTOR & _MASK, words, rest, _MASK)


def _hashes_in_lanes(elements: list[bytes], seed: int) -> Iterable[int]:
    """The hashes of elements that have the same number of whole words, and either all or none a rest."""
    count, size = len(elements), len(elements[0])
    width, lanes = (size + 7) // 8, array("Q", bytes(16 * count))
    table = array("Q", b"".join(map(bytes.ljust, elements, repeat(8 * width), repeat(b"\0"))))
    words = []
    for column in range(width):
        lanes[::2] = table[column::width]
        words.append(int.from_bytes(lanes, "little"))
    ones = int.from_bytes(_LANE.pack(1) * count, "little")
    sizes = int.from_bytes(b"".join(map(_LANE.pack, map(len, elements))), "little")
    rest, mask = words.pop() if size % 8 else None, _MASK * ones
    found = _murmur(seed * ones ^ sizes * _FACTOR & mask, words, rest, mask)
    return unpack(f"<{2 * count}Q", found.to_bytes(16 * count, "little"))[::2]


def _hashes_by_shape(elements: Sequence[bytes], seed: int, check: Check) -> Iterator[int]:
    for chunk in in_chunks(elements, check):
        by_shape: defaultdict[tuple[int, bool], list[bytes]] = defaultdict(list)
        for size, equally_long in groupby(sorted(chunk, key=len), len):
            by_shape[size >> 3, not size & 7] += equally_long
        hashes: dict[bytes, int] = {}
        for group in by_shape.values():
            in_lanes = len(group) >= _LANES_MIN and len(group[0]) <= _LANE_BYTES_MAX
            found = _hashes_in_lanes(group, seed) if in_lanes else map(murmur64, group, repeat(seed), repeat(check))
            hashes.update(zip(group, found, strict=True))
            check()
        yield from map(hashes.__getitem__, chunk)


def murmur64_each(elements: Sequence[bytes], seed: int, check: Check) -> Iterator[int]:
    """The `murmur64` of each element, in order. It is faster for many."""
    if len(elements) < _GROUPED_ELEMENTS_MIN:
        return map(murmur64, elements, repeat(seed), repeat(check))
    return _hashes_by_shape(elements, seed, check)
