"""Batches, and the division of their rows into groups."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import Final, NamedTuple

from respkv.keyspace.suspension import Check
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.values import Properties, Scalar
from respkv.search.arrays import Array, chunks, np

_STRINGS_PER_CHECK: Final = 8192
_ROWS_TOGETHER: Final = 1000
_HASHED_ROWS_MIN: Final = 500
_SLOT_BITS: Final = 14
_GOLDEN_RATIO: Final = 0x9E3779B97F4A7C15  # in 64-bit fixed point, for Fibonacci hashing


class NotVectorized(Exception):
    """A computation has no form on arrays for this batch, or may fail for one of its rows."""


class Batch:
    """The rows of the documents `numbers`, which ascend. A property is an array of doubles or of strings.

    Attributes:
        loaded: for each property that the index holds, a function from document numbers to values. NaN and None
            stand for a missing property.
        computed: the results of APPLY, which are never missing.
    """

    def __init__(self, numbers: Array, key_of: Callable[[int], bytes], budget: Budget) -> None:
        self.numbers = numbers
        self.key_of = key_of
        self.budget = budget
        self.loaded: dict[bytes, Callable[[Array], Array]] = {}
        self.computed: dict[bytes, Array] = {}

    def __len__(self) -> int:
        return len(self.numbers)

    def __contains__(self, name: bytes) -> bool:
        return name in self.computed or name in self.loaded

    def values(self, name: bytes, positions: Array | slice = slice(None)) -> Array:
        self.budget.check()
        if name not in self:
            raise NotVectorized
        return self.computed[name][positions] if name in self.computed else self.loaded[name](self.numbers[positions])

    def missing(self, name: bytes, values: Array) -> Array:
        """Which of the `values` of a property stand for a row that lacks it."""
        if name in self.computed:
            return np.zeros(len(values), bool)
        found: Array = np.isnan(values) if is_numeric(values) else np.equal(values, np.array(None))
        return found

    def tuples(self, names: Sequence[bytes], positions: Array) -> Iterator[tuple[Scalar, ...]]:
        """The given properties of some rows, with null for those that are missing."""
        for part in chunks(positions, self.budget.check, _ROWS_TOGETHER):
            columns = []
            for name in names:
                values = self.values(name, part)
                columns.append(np.where(self.missing(name, values), np.array(None), values).tolist())
            yield from zip(*columns, strict=True) if names else [()] * len(part)

    def properties(self, names: Sequence[bytes], positions: Array) -> Iterator[Properties]:
        """Works like `tuples`, but leaves out the properties that are missing. A batch has no nulls."""
        for values in self.tuples(names, positions):
            yield {name: value for name, value in zip(names, values, strict=True) if value is not None}

    def keep(self, mask: Array) -> None:
        positions = mask.nonzero()[0]
        self.numbers = self.numbers[positions]
        self.computed = {name: self.values(name, positions) for name in self.computed}


def is_numeric(values: Array) -> bool:
    return values.dtype.kind == "f"


class Grouping(NamedTuple):
    """Divides rows into `size` groups, none of them empty. `labels` has each row's group, counted from 0."""

    labels: Array
    size: int

    @classmethod
    def single(cls, rows: int) -> Grouping:
        return cls(np.zeros(rows, np.intp), 1)

    @classmethod
    def of(cls, columns: Sequence[Array], budget: Budget) -> Grouping:
        """Groups the rows that are equal in all `columns`, of which there must be at least one."""
        grouping = cls.single(len(columns[0]))
        for values in columns:
            if values.strides != (0,):  # a constant divides nothing
                grouping = grouping.split(values, budget)
        return grouping

    def split(self, values: Array, budget: Budget) -> Grouping:
        """Divides each group by `values`. Like ranks, this tells apart neither the two zeros nor NaNs."""
        other = _by_value(values, budget.check)
        return other if self.size == 1 else _by_value(self.labels * other.size + other.labels, budget.check)

    def firsts(self) -> Array:
        """The position of each group's first row."""
        positions = np.full(self.size, len(self.labels))
        np.minimum.at(positions, self.labels, np.arange(len(self.labels)))
        return positions

    def sums(self, values: Array | None = None) -> Array:
        """The sum of `values` in each group, or without them the number of rows."""
        return np.bincount(self.labels, values, self.size)

    def is_extreme(self, values: Array, *, highest: bool) -> Array:
        """Which rows have the lowest or highest number of their group. NaN never is."""
        extremes = np.full(self.size, np.nan)
        (np.fmax if highest else np.fmin).at(extremes, self.labels, values)
        found: Array = values == extremes[self.labels]
        return found


def _by_value(values: Array, check: Check) -> Grouping:
    """Groups equal values.

    Comparing values is slow, so most rows just take the label of a row with the same bits, which a hash table finds.
    The bits of a string are its address, and an index shares one object among equal tags.
    """
    if len(values) < _HASHED_ROWS_MIN:
        labels = _labels(values, check)
        return Grouping(labels, int(labels.max()) + 1)
    bits = np.frombuffer(values.tobytes(), f"u{values.itemsize}")
    slots = (bits * np.uint64(_GOLDEN_RATIO) >> 64 - _SLOT_BITS).view(np.int64)
    table = np.zeros(1 << _SLOT_BITS, np.intp)
    table[slots] = np.arange(len(values))
    is_compared = bits[table][slots] != bits
    is_compared[table] = True
    compared = is_compared.nonzero()[0]
    found = _labels(values[compared], check)
    labels = np.empty(len(values), np.intp)
    labels[compared] = found
    labels = labels[table][slots]
    labels[compared] = found
    return Grouping(labels, int(found.max()) + 1)


def _labels(values: Array, check: Check) -> Array:
    if values.dtype != object:
        return np.unique(values, return_inverse=True)[1]
    seen: dict[bytes | None, int] = defaultdict(count().__next__)
    parts = chunks(values, check, _STRINGS_PER_CHECK)
    return np.concatenate([np.fromiter(map(seen.__getitem__, part), np.intp, len(part)) for part in parts])
