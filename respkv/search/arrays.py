"""The conversions between numpy's arrays and bitmaps."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from typing import Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.system.numeric import Array, np

__all__ = ["Array", "chunks", "joined", "mask", "np", "spans", "to_array", "to_bitmap", "weighted"]

CHUNK_ITEMS: Final = 1 << 16
_FEW_ITEMS: Final = 32  # copying these one by one takes less time than setting up a buffer


def to_array(numbers: BitMap) -> Array:
    """The numbers in ascending order, in the type that numpy indexes with."""
    return np.asarray(numbers.to_array()).astype(np.intp)


def to_bitmap(numbers: Array) -> BitMap:
    if len(numbers) <= _FEW_ITEMS:
        return BitMap(numbers.tolist(), optimize=False)
    found = BitMap()
    found.update(array("I", numbers.astype(np.uint32).tobytes()))  # faster than the constructor
    return found


def joined(parts: list[Array]) -> Array:
    """Works like `np.concatenate`, but does not copy a single part."""
    return parts[0] if len(parts) == 1 else np.concatenate(parts)


def weighted(counts: Array, weight: float) -> Array:
    """Multiplies integers by a weight, which is usually 1. An overflow gives infinity."""
    if weight == 1:
        return counts.astype(float)
    with np.errstate(all="ignore"):
        return counts * float(weight)


def mask(numbers: Array, end: int) -> Array:
    """For each number below `end`, whether it is one of `numbers`."""
    is_member = np.zeros(end, np.bool_)
    is_member[numbers] = True
    return is_member


def chunks(items: Array, check: Check, size: int = CHUNK_ITEMS) -> Iterator[Array]:
    """Yields consecutive views of `items`, and calls `check` after each."""
    for start in range(0, len(items), size):
        yield items[start : start + size]
        check()


def spans(starts: Array, ends: Array) -> Array | slice:
    """An index that selects the range from each of `starts` up to the corresponding end."""
    if len(starts) == 1:
        return slice(starts[0], ends[0])
    sizes = ends - starts
    positions: Array = np.arange(sizes.sum()) + (ends - sizes.cumsum()).repeat(sizes)
    return positions
