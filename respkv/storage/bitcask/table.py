"""The tables of the keydir, whose operations take a bounded time, however many keys they hold.

A table is a dict, which is its own only leaf, or a packed table (`respkv.storage.bitcask.packed`). A dict is faster,
but takes three times the memory. It also resizes all at once, and can only be copied or sampled as a whole.

The garbage collector does not visit the keys of either: a dict of bytes and ints is not tracked.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, islice
from typing import Any, Final

from respkv.storage.bitcask.packed import LeafExpiries, PackedExpiries, PackedTable
from respkv.storage.bitcask.packed_leaf import Leaf, PackedLeaf

_SAMPLE_RANGES: Final = 16
SHRINK_AT: Final = frozenset((8, 32, 128, 512))
"""Call `shrink` when a deletion leaves this many keys."""
_SPARSE_BYTES_PER_KEY: Final = 200  # more than a dict takes after it has grown

Table = dict[bytes, int] | PackedTable


def shrink(table: dict[bytes, int]) -> None:
    """Frees the memory of deleted keys, which a dict keeps until as many keys have been added again."""
    if table.__sizeof__() > _SPARSE_BYTES_PER_KEY * len(table):
        items = list(table.items())
        table.clear()
        table.update(items)


def leaves_of(tables: Iterable[Table | PackedExpiries]) -> list[Any]:
    """The leaves of those `tables` that are not empty. The list is valid until the next write."""
    found = list(filter(None, tables))
    if set(map(type, found)) <= {dict}:
        return found
    return [leaf for table in found for leaf in ((table,) if isinstance(table, dict) else table.leaves)]


def walk(table: Table, first_hash: int = 0) -> Iterator[Leaf]:
    """Yields the leaves of `table`, from the one that covers `first_hash` on.

    Writes are allowed between leaves: no key is skipped or visited twice.
    """
    if isinstance(table, dict):
        yield table
        return
    index = bisect_right(table.starts, first_hash) - 1
    while index + 1 < len(table.starts):
        following = table.starts[index + 1]
        yield table.leaves[index]
        index = bisect_right(table.starts, following) - 1
    yield table.leaves[index]


class Positions:
    """Numbers the keys of several tables or leaves from 0, for random access. It is valid until the next write."""

    def __init__(self, parts: Iterable[Table | PackedExpiries | Leaf | LeafExpiries]) -> None:
        self._parts = list(filter(None, parts))
        self._starts = list(accumulate(map(len, self._parts), initial=0))

    def key_at(self, position: int) -> bytes:
        index = bisect_right(self._starts, position) - 1
        part, position = self._parts[index], position - self._starts[index]
        if isinstance(part, dict):
            return next(islice(part, position, None))
        if isinstance(part, PackedLeaf | LeafExpiries):
            return part.keys_at([position])[0]
        return Positions(part.leaves).key_at(position)

    def sample(self, sample_size: int, rng: random.Random) -> list[bytes]:
        """`sample_size` distinct keys in random order, or all keys if there are fewer. Every key is equally likely.

        The sample consists of a few evenly spaced ranges of positions, so that few leaves are visited.
        """
        total = self._starts[-1]
        sample_size = min(sample_size, total)
        if not sample_size:
            return []
        ranges, first = min(_SAMPLE_RANGES, sample_size), rng.randrange(total)
        wanted: dict[int, int] = {}  # index of a part -> number of keys
        for number in range(ranges):
            before, after = sample_size * number // ranges, sample_size * (number + 1) // ranges
            position, left = first + before * total // sample_size, after - before
            while left:
                position %= total
                index = bisect_right(self._starts, position) - 1
                count = min(left, self._starts[index + 1] - position)
                wanted[index] = wanted.get(index, 0) + count
                position, left = position + count, left - count
        found: list[bytes] = []
        for index, count in wanted.items():
            part = self._parts[index]
            if isinstance(part, dict):  # it is in insertion order
                found += part if count == len(part) else rng.sample(list(part), count)
            elif isinstance(part, PackedLeaf | LeafExpiries):
                found += part.keys_at(rng.sample(range(len(part)), count))
            else:
                found += Positions(part.leaves).sample(count, rng)
        rng.shuffle(found)
        return found
