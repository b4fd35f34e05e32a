"""Finds the indexes that cover a key with one binary search, however many there are."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from typing import Generic, TypeVar

T = TypeVar("T")


def _end(prefix: bytes) -> bytes:
    """The lowest string above all that start with `prefix`, or an empty one if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem and stem[:-1] + bytes([stem[-1] + 1])


class PrefixTable(Generic[T]):
    """Items with key prefixes. The prefixes divide all keys into ranges, each of which is covered by the same items."""

    def __init__(self, prefixes: Mapping[T, tuple[bytes, ...]]) -> None:
        ends = {prefix: _end(prefix) for own in prefixes.values() for prefix in own}
        self._starts = starts = sorted({b"", *ends, *ends.values()})
        self._items: list[list[T]] = [[] for _ in starts]
        for item, own in prefixes.items():
            for prefix in own:
                for items in self._items[bisect_left(starts, prefix) : bisect_left(starts, ends[prefix]) or None]:
                    if not items or items[-1] is not item:  # its prefixes may overlap
                        items.append(item)

    def covering(self, key: bytes) -> list[T]:
        """Returns the items that have a prefix of `key`. Do not modify the list."""
        return self._items[bisect_right(self._starts, key) - 1]
