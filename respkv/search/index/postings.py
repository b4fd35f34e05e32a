"""The two containers of an index: an ordered map from values to postings, and a column.

Both change in small steps and create no object per document that the garbage collector tracks for long. Their
`memory_bytes` are estimates for 64-bit CPython. They leave out free space that new documents fill first, so that
eviction sees its effect.
"""

from __future__ import annotations

import ctypes
from array import array
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from struct import Struct
from typing import Any, Final, Generic, TypeVar

from pyroaring import BitMap

from respkv.keyspace.suspension import Check

V = TypeVar("V", bytes, float)
T = TypeVar("T")

Posting = int | bytes | BitMap
"""One document number, a few packed ones, or many. A sparse bitmap would take up to 80 bytes for each number."""

_LEAF_VALUES_MAX: Final = 680  # CPython doubles a dict's table at 683 entries
_LEAF_VALUES_MIN: Final = 100
_PACKED_BYTES_MAX: Final = 4 * 128
_UNITED_TOGETHER: Final = 128
_RELEASED_TOGETHER: Final = 20_000
_pack: Final = Struct("I").pack
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))

_DICT_ENTRY_BYTES: Final = 38
_SLOT_BYTES: Final = 9
_RECORD_BYTES: Final = 3
_SUMMARY_RECORD_BYTES: Final = 4
_OVERHEAD_BYTES: Final[dict[type, int]] = {int: 0, bytes: 48, BitMap: 900}


def size_of(item: object) -> int:
    """The memory of a value or a tuple of values, with the allocator's average padding."""
    if type(item) is bytes:
        return 41 + len(item)
    if type(item) is tuple:
        return 48 + 8 * len(item) + sum(map(size_of, item))
    return 0 if item is None else 32


def as_bitmap(posting: Posting) -> BitMap:
    """The numbers of a posting. Do not modify them."""
    if isinstance(posting, BitMap):
        return posting
    return BitMap((posting,) if isinstance(posting, int) else array("I", posting))


def unite(postings: Iterable[Posting], check: Check) -> BitMap:
    found = BitMap()
    rest = iter(postings)
    while chunk := list(islice(rest, _UNITED_TOGETHER)):
        few = array("I", [posting for posting in chunk if type(posting) is int])
        few.frombytes(b"".join([posting for posting in chunk if type(posting) is bytes]))
        found |= BitMap.union(BitMap(few), *[posting for posting in chunk if type(posting) is BitMap])
        check()
    return found


def no_check() -> None:
    """The check for work that must not be suspended."""


class Postings(Generic[V]):
    """The postings of one field, ordered by value.

    The values are divided into ranges, each in a small dict called a *leaf*. A look-up is a bisection and a hash probe,
    and a leaf is sorted only when it is read in order. If `summarized`, each leaf has a *summary*: the union of its
    postings. A range of values is then a union of few bitmaps, and an ordered scan can skip leaves. Summaries require
    that all values of a document are added together and removed together.
    """

    def __init__(self, *, summarized: bool) -> None:
        self.values = 0
        self.records = 0
        self._bounds: list[V] = []  # the lowest value that each leaf but the first may hold
        self._leaves: list[dict[V, Posting]] = [{}]
        self._summaries: list[BitMap] = [BitMap()] if summarized else []
        self._object_bytes = 0

    @property
    def memory_bytes(self) -> int:
        record_bytes = _RECORD_BYTES + (_SUMMARY_RECORD_BYTES if self._summaries else 0)
        return self._object_bytes + self.values * _DICT_ENTRY_BYTES + self.records * record_bytes

    def get(self, value: V) -> Posting | None:
        return self._leaves[bisect_right(self._bounds, value)].get(value)

    def any_with(self, value: V) -> int | None:
        """One of the documents that have `value`."""
        posting = self.get(value)
        if posting is None or isinstance(posting, int):
            return posting
        return posting.min() if isinstance(posting, BitMap) else array("I", posting[:4])[0]

    def add(self, values: Collection[V], number: int) -> list[V]:
        """Adds a document to the postings of distinct `values`. Returns the values that had no posting."""
        bounds, leaves, summaries = self._bounds, self._leaves, self._summaries
        created = []
        for value in values:
            at = bisect_right(bounds, value)
            leaf = leaves[at]
            posting = leaf.get(value)
            if summaries:
                summaries[at].add(number)
            if type(posting) is BitMap:
                posting.add(number)
            elif type(posting) is bytes:
                leaf[value] = posting = posting + _pack(number)
                if len(posting) > _PACKED_BYTES_MAX:
                    leaf[value] = as_bitmap(posting)
                    self._object_bytes += _OVERHEAD_BYTES[BitMap] - _OVERHEAD_BYTES[bytes]
            elif posting is not None:
                leaf[value] = _pack(posting) + _pack(number)
                self._object_bytes += _OVERHEAD_BYTES[bytes]
            else:
                leaf[value] = number
                created.append(value)
                self._object_bytes += size_of(value)
                if len(leaf) > _LEAF_VALUES_MAX:
                    self._redistribute(at, at + 1)
        self.values += len(created)
        self.records += len(values)
        return created

    def remove(self, values: Collection[V], number: int) -> list[V]:
        """Reverses `add`. Returns the values that have no posting any more."""
        deleted = []
        for value in values:
            leaf = self._leaves[bisect_right(self._bounds, value)]
            posting = leaf[value]
            if isinstance(posting, BitMap):
                posting.remove(number)
            elif isinstance(posting, bytes):
                numbers = array("I", posting)
                numbers.remove(number)
                leaf[value] = posting = numbers.tobytes()
            if isinstance(posting, int) or not posting:
                del leaf[value]
                deleted.append(value)
                self._object_bytes -= size_of(value) + _OVERHEAD_BYTES[type(posting)]
            if self._summaries:
                self._summaries[bisect_right(self._bounds, value)].discard(number)
        for value in deleted:
            at = bisect_right(self._bounds, value)
            if self._bounds and len(self._leaves[at]) < _LEAF_VALUES_MIN:
                start = max(at - 1, 0)
                self._redistribute(start, start + 2)
        self.values -= len(deleted)
        self.records -= len(values)
        return deleted

    def _redistribute(self, start: int, stop: int) -> None:
        """Replaces adjacent leaves with one leaf, or with two equal ones if one would be too full."""
        merged = {value: posting for leaf in self._leaves[start:stop] for value, posting in leaf.items()}
        ordered = sorted(merged)
        half = len(ordered) // 2
        parts = [ordered[:half], ordered[half:]] if len(ordered) > _LEAF_VALUES_MAX else [ordered]
        leaves = [{value: merged[value] for value in part} for part in parts]
        self._leaves[start:stop] = leaves
        self._bounds[start : stop - 1] = [part[0] for part in parts[1:]]
        if self._summaries:
            self._summaries[start:stop] = [unite(leaf.values(), no_check) for leaf in leaves]

    def leaves_between(self, low: V, high: V | None) -> range:
        """The positions of the leaves that may hold values from `low` to `high`. None means no upper bound."""
        last = len(self._bounds) if high is None else bisect_right(self._bounds, high)
        return range(bisect_right(self._bounds, low), last + 1)

    def items_between(self, low: V, high: V | None, check: Check) -> Iterator[tuple[V, Posting]]:
        """The values from `low` up to but excluding `high`, with their postings, in no particular order."""
        for at in self.leaves_between(low, high):
            yield from self._items_of(at, low, high)
            check()

    def _items_of(self, at: int, low: V, high: V | None) -> list[tuple[V, Posting]]:
        leaf = self._leaves[at]
        return [(value, leaf[value]) for value in leaf if low <= value and (high is None or value < high)]

    def between(self, low: V, high: V | None, check: Check) -> BitMap:
        """The documents with a value from `low` up to but excluding `high`. Requires summaries."""
        leaves: range = self.leaves_between(low, high)
        ends = {*leaves[:1], *leaves[-1:]}
        edges: list[Posting] = [posting for at in ends for _, posting in self._items_of(at, low, high)]
        return unite([*edges, *self._summaries[leaves.start + 1 : leaves.stop - 1]], check)

    def in_order(self, among: BitMap, check: Check, *, descending: bool = False) -> Iterator[tuple[V, BitMap]]:
        """Each value that a document of `among` has, in order, with those documents. Requires summaries."""
        for leaf, present in self.leaves_with(among, check, descending=descending):
            for value in sorted(leaf, reverse=descending):
                posting = leaf[value]
                if isinstance(posting, int) and posting not in present:
                    continue
                if numbers := as_bitmap(posting) & present:
                    yield value, numbers

    def leaves_with(
        self, among: BitMap, check: Check, *, descending: bool = False
    ) -> Iterator[tuple[dict[V, Posting], BitMap]]:
        """Each leaf that has documents of `among`, in order, with those documents. Requires summaries."""
        for at in range(len(self._leaves))[:: -1 if descending else 1]:
            if present := self._summaries[at] & among:
                yield self._leaves[at], present
            check()

    def release(self) -> Iterator[None]:
        while self._leaves:
            del self._leaves[-4:], self._summaries[-4:]
            yield


class Column(Generic[T]):
    """One optional item per document number: a string, a number or a tuple of those. `items` is for reading only."""

    def __init__(self) -> None:
        self.items: list[Any] = []
        # A garbage collection would take 15 ms per million items. They cannot be part of a cycle, so it may skip them.
        _untrack(self.items)
        self.object_bytes = 0
        """The memory of the items that the column does not share. Its owner keeps this current."""
        self._used = 0

    @property
    def memory_bytes(self) -> int:
        return self._used * _SLOT_BYTES + self.object_bytes

    def replace(self, number: int, item: T | None) -> T | None:
        """Sets a document's item and returns the previous one. Numbers must first appear in ascending order."""
        if number == len(self.items):
            self.items.append(None)
        previous: T | None = self.items[number]
        self.items[number] = item
        self._used += (item is not None) - (previous is not None)
        return previous

    def release(self) -> Iterator[None]:
        while self.items:
            del self.items[-_RELEASED_TOGETHER:]
            yield
