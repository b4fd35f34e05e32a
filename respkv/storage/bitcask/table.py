"""Hash tables whose operations take a bounded time, however many keys they hold.

A dict resizes all at once, and can only be copied or sampled as a whole. A table is therefore a plain dict only up to
`LEAF_KEYS_MAX` keys. Beyond that, as when many keys share a hash tag, it is replaced by a `SplitTable`, which divides
its keys between several dicts.

A dict of bytes and ints is not tracked by the garbage collector, so garbage collection does not visit the keys.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Iterable, Iterator, MutableMapping, Sequence
from itertools import accumulate, chain, islice
from operator import itemgetter
from sys import getsizeof
from typing import Any, Final, TypeVar

from respkv.storage.engine import SCAN_KEYS_MAX, hash_of

LEAF_KEYS_MAX: Final = SCAN_KEYS_MAX
_SAMPLE_RANGES: Final = 16
SHRINK_AT: Final = frozenset((8, 32, 128, 512))
"""Call `shrink` when a deletion leaves this many keys."""
_SPARSE_BYTES_PER_KEY: Final = 200  # more than a dict takes after it has grown

T = TypeVar("T")
Leaf = dict[bytes, int]


class FrozenValues:
    """A copy-on-write snapshot of the values in some leaves. A leaf is copied only when it is read or about to
    change."""

    def __init__(self, leaves: Iterable[Leaf]) -> None:
        self._shared = {id(leaf): leaf for leaf in leaves}
        self._copies: list[tuple[int, ...]] = []

    @property
    def shares_leaves(self) -> bool:
        return bool(self._shared)

    def preserve(self, leaf: Leaf) -> None:
        """Copies the values of `leaf` if they are still needed. Call it before the leaf changes."""
        if self._shared.pop(id(leaf), None) is not None:
            self._copies.append(tuple(leaf.values()))

    def release(self) -> None:
        """Stops preserving leaves. May be called from any thread."""
        self._shared = {}

    def __iter__(self) -> Iterator[int]:
        """Yields each value once, and frees the copies as it goes."""
        while self._copies or self._shared:
            yield from self._copies.pop() if self._copies else tuple(self._shared.popitem()[1].values())


def preserve(readers: list[FrozenValues], leaf: Leaf) -> None:
    """Lets the snapshots in `readers` copy a leaf that is about to change, and removes from that list the snapshots
    that no longer share any leaf."""
    for reader in readers:
        reader.preserve(leaf)
    readers[:] = [reader for reader in readers if reader.shares_leaves]


def shrink(table: Table) -> None:
    """Frees the memory of a leaf's deleted keys, which a dict keeps until as many keys have been added again."""
    if isinstance(table, dict) and table.__sizeof__() > _SPARSE_BYTES_PER_KEY * len(table):
        items = list(table.items())
        table.clear()
        table.update(items)


class SplitTable(MutableMapping[bytes, int]):
    """A mapping whose leaves each hold one range of key hashes. Leaves are split, but never joined.

    Attributes:
        starts: the lowest hash of each leaf, in ascending order.
        readers: the snapshots that may share its leaves, and must copy a leaf before it changes.
    """

    __slots__ = ("_count", "_leaf_keys_max", "leaves", "readers", "starts")

    def __init__(self, entries: Leaf, leaf_keys_max: int = LEAF_KEYS_MAX) -> None:
        self._leaf_keys_max = leaf_keys_max
        self.readers: list[FrozenValues] = []
        self.starts = [0]
        self.leaves = [entries]
        self._count = len(entries)
        self._split(0)

    def index_of(self, key: bytes) -> int:
        """The index of the leaf to which `key` belongs."""
        return bisect_right(self.starts, hash_of(key)) - 1

    def get(self, key: bytes, default: Any = None) -> Any:
        return self.leaves[bisect_right(self.starts, hash_of(key)) - 1].get(key, default)

    def __contains__(self, key: Any) -> bool:
        return key in self.leaves[bisect_right(self.starts, hash_of(key)) - 1]

    def __getitem__(self, key: bytes) -> int:
        return self.leaves[self.index_of(key)][key]

    def __setitem__(self, key: bytes, value: int) -> None:
        index = bisect_right(self.starts, hash_of(key)) - 1
        leaf = self.leaves[index]
        if self.readers:
            preserve(self.readers, leaf)
        self._count += key not in leaf
        leaf[key] = value
        if len(leaf) > self._leaf_keys_max:
            self._split(index)

    def __delitem__(self, key: bytes) -> None:
        if self.pop(key) is None:
            raise KeyError(key)

    def pop(self, key: bytes, default: Any = None) -> Any:
        leaf = self.leaves[self.index_of(key)]
        if self.readers:
            preserve(self.readers, leaf)
        self._count -= key in leaf
        value = leaf.pop(key, default)
        if len(leaf) in SHRINK_AT:
            shrink(leaf)
        return value

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self.leaves)

    def __sizeof__(self) -> int:
        return sum(map(getsizeof, self.leaves))

    def _split(self, index: int) -> None:
        """Replaces one leaf with leaves that are about half full."""
        leaf = self.leaves[index]
        hashes = list(map(hash_of, leaf))
        step = -(-len(leaf) // max(2, 2 * len(leaf) // self._leaf_keys_max))
        starts = sorted(hashes)[step::step]
        parts: list[Leaf] = [{} for _ in range(len(starts) + 1)]
        for (key, value), key_hash in zip(leaf.items(), hashes, strict=True):
            parts[bisect_right(starts, key_hash)][key] = value
        self.starts[index + 1 : index + 1] = starts
        self.leaves[index : index + 1] = parts


Table = Leaf | SplitTable


def bounded(table: Table, leaf_keys_max: int = LEAF_KEYS_MAX) -> Table:
    """Returns `table`, or the `SplitTable` that must replace it if it is a dict with too many keys."""
    return SplitTable(table, leaf_keys_max) if isinstance(table, dict) and len(table) > leaf_keys_max else table


def select(items: Sequence[T], indexes: Sequence[int]) -> Sequence[T]:
    """Returns the items at `indexes`. They are fetched in one tight loop, in which the CPU overlaps cache misses."""
    if not indexes:
        return ()
    return itemgetter(*indexes)(items) if len(indexes) > 1 else (items[indexes[0]],)


def leaves_of(tables: Iterable[Table]) -> list[Leaf]:
    """The leaves of those `tables` that are not empty. The list is valid until the next write."""
    found: list[Any] = list(filter(None, tables))
    if SplitTable not in set(map(type, found)):
        return found
    return [leaf for table in found for leaf in ((table,) if type(table) is dict else table.leaves)]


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
    """Numbers the keys of several tables from 0, for random access. It is valid until the next write."""

    def __init__(self, tables: Iterable[Table]) -> None:
        self._leaves = leaves_of(tables)
        self._starts = list(accumulate(map(len, self._leaves), initial=0))

    def key_at(self, position: int) -> bytes:
        index = bisect_right(self._starts, position) - 1
        return next(islice(self._leaves[index], position - self._starts[index], None))

    def sample(self, sample_size: int, rng: random.Random) -> list[bytes]:
        """`sample_size` distinct keys in random order, or all keys if there are fewer. Every key is equally likely.

        The sample consists of a few evenly spaced ranges of positions, so that few leaves are visited.
        """
        total = self._starts[-1]
        sample_size = min(sample_size, total)
        if not sample_size:
            return []
        ranges, first = min(_SAMPLE_RANGES, sample_size), rng.randrange(total)
        wanted: dict[int, int] = {}  # leaf index -> number of keys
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
            leaf = self._leaves[index]
            found += leaf if count == len(leaf) else rng.sample(list(leaf), count)  # a leaf is in insertion order
        rng.shuffle(found)
        return found
