"""The functions of REDUCE.

An *accumulator* is the state of one reducer for one group. Its result depends neither on the order of the rows nor on
how they were divided among accumulators that were then merged.
"""

from __future__ import annotations

import math
import sys
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Sequence
from fractions import Fraction
from hashlib import blake2b
from itertools import accumulate, combinations_with_replacement
from typing import Any, Final, Generic, Self, TypeVar

from respkv.search.aggregate.batches import Batch, Grouping, is_numeric
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.steps import Reducer, Row, rank_by
from respkv.search.aggregate.values import Scalar, Value, items_of, rank_of, size_bytes, to_number
from respkv.search.arrays import Array, np

_SKETCH_HASHES: Final = 1024  # the standard error of COUNT_DISTINCTISH is 1 / sqrt(this), about 3%
_HASH_BYTES: Final = 8
_MANTISSA_BITS: Final = 53
_LIMBS_MAX: Final = 8

T = TypeVar("T")
State = list[Any]
"""An accumulator as a shard returns it, in types that MessagePack has."""


class Lowest(Generic[T]):
    """Keeps the items with the `count` lowest distinct ranks, in order."""

    def __init__(self, count: int, budget: Budget) -> None:
        self.ranks: list[bytes] = []
        self.items: list[T] = []
        self._sizes: list[int] = []
        self._count = count
        self._budget = budget

    def offer(self, rank: bytes, item: T, item_bytes: int = 0) -> None:
        at = bisect_left(self.ranks, rank)
        if at == self._count or self.ranks[at : at + 1] == [rank]:
            return
        if len(self.ranks) == self._count:
            del self.ranks[-1], self.items[-1]
            self._budget.hold(-self._sizes.pop(), -1)
        self.ranks.insert(at, rank)
        self.items.insert(at, item)
        self._sizes.insert(at, len(rank) + item_bytes)
        self._budget.hold(self._sizes[at], 1)


class Accumulator(ABC):
    def __init__(self, reducer: Reducer, budget: Budget) -> None:
        self._reducer = reducer
        self._budget = budget
        self._start()

    @abstractmethod
    def _start(self) -> None: ...

    @abstractmethod
    def add(self, row: Row) -> None: ...

    @abstractmethod
    def state(self) -> State: ...

    @abstractmethod
    def merge(self, state: State) -> None: ...

    @abstractmethod
    def result(self) -> Value: ...

    @classmethod
    def add_batch(cls, reducer: Reducer, accumulators: Sequence[Self], batch: Batch, grouping: Grouping) -> None:
        """Adds each row to the accumulator of its group."""
        positions = cls._relevant(reducer, batch, grouping)
        labels, numbers = grouping.labels[positions].tolist(), batch.numbers[positions].tolist()
        for label, number, properties in zip(labels, numbers, batch.properties(reducer.reads, positions), strict=True):
            accumulators[label].add(Row(batch.key_of(number), properties))

    @staticmethod
    def _relevant(reducer: Reducer, batch: Batch, grouping: Grouping) -> Array:
        """The positions of the rows that can affect a result."""
        return np.arange(len(batch))

    def _items(self, row: Row) -> tuple[Scalar, ...]:
        value = row.properties.get(self._reducer.source)
        self._budget.spend(2, size_bytes(value))
        return items_of(value)

    def _numbers(self, row: Row) -> list[float]:
        return [number for number in map(to_number, self._items(row)) if number is not None and not math.isnan(number)]


def _distinct_rows(reducer: Reducer, batch: Batch, grouping: Grouping) -> Array:
    """The position of the first row with each value in each group."""
    return grouping.split(batch.values(reducer.source), batch.budget).firsts()


class _Count(Accumulator):
    def _start(self) -> None:
        self._count = 0

    def add(self, row: Row) -> None:
        self._count += 1

    @classmethod
    def add_batch(cls, reducer: Reducer, accumulators: Sequence[Self], batch: Batch, grouping: Grouping) -> None:
        for accumulator, count in zip(accumulators, grouping.sums().tolist(), strict=True):
            accumulator._count += count

    def state(self) -> State:
        return [self._count]

    def merge(self, state: State) -> None:
        self._count += state[0]

    def result(self) -> Value:
        return float(self._count)


class _Extreme(Accumulator):
    """MIN and MAX."""

    def _start(self) -> None:
        self._choose, self._extreme = (min, math.inf) if self._reducer.function == b"MIN" else (max, -math.inf)

    def add(self, row: Row) -> None:
        self.merge(self._numbers(row))

    @staticmethod
    def _relevant(reducer: Reducer, batch: Batch, grouping: Grouping) -> Array:
        values = batch.values(reducer.source)
        if not is_numeric(values):
            return _distinct_rows(reducer, batch, grouping)
        positions = grouping.is_extreme(values, highest=reducer.function == b"MAX").nonzero()[0]
        firsts: Array = positions[np.unique(grouping.labels[positions], return_index=True)[1]]
        return firsts

    def state(self) -> State:
        return [self._extreme]

    def merge(self, state: State) -> None:
        self._extreme = self._choose([self._extreme, *state])

    def result(self) -> Value:
        return self._extreme


class _Moments(Accumulator):
    """SUM, AVG and STDDEV, in fixed point with `_scale` binary places, because rounding would depend on the order.

    Only STDDEV uses `_squares`, and only for it are they complete.
    """

    def _start(self) -> None:
        self._count = self._scale = self._sum = self._squares = 0
        self._infinities = 0.0

    def add(self, row: Row) -> None:
        for number in self._numbers(row):
            if math.isinf(number):
                self._count += 1
                self._infinities += number
            else:
                numerator, denominator = number.as_integer_ratio()
                self._include(1, denominator.bit_length() - 1, numerator, numerator * numerator)

    @classmethod
    def add_batch(cls, reducer: Reducer, accumulators: Sequence[Self], batch: Batch, grouping: Grouping) -> None:
        values, needs_squares = batch.values(reducer.source), reducer.function == b"STDDEV"
        # The limbs are so narrow that doubles hold their sums, or the sums of their products, without rounding.
        bits = (_MANTISSA_BITS - len(batch).bit_length()) // (2 if needs_squares else 1)
        counts, infinities, limbs = grouping.sums(), np.zeros(grouping.size), None
        if is_numeric(values):
            if not (is_finite := np.isfinite(values)).all():
                counts = grouping.sums(~np.isnan(values)).astype(int)
                infinities = grouping.sums(np.where(np.isinf(values), values, 0.0))
                values = np.where(is_finite, values, 0.0)
            limbs = _limbs(values, bits)
        if limbs is None:
            super().add_batch(reducer, accumulators, batch, grouping)
            return

        def exact_sums(integers: Array, shift: int) -> Array:
            batch.budget.check()
            sums: Array = grouping.sums(integers).astype(np.int64).astype(object) << shift
            return sums

        scale = -min([0, *limbs])
        totals, squares = np.zeros(grouping.size, object), np.zeros(grouping.size, object)
        for exponent, limb in limbs.items():
            totals += exact_sums(limb, exponent + scale)
        for one, other in combinations_with_replacement(limbs if needs_squares else (), 2):
            squares += exact_sums(limbs[one] * limbs[other], one + other + 2 * scale + (one != other))
        for accumulator, count, total, square, infinity in zip(
            accumulators, counts.tolist(), totals, squares, infinities.tolist(), strict=True
        ):
            accumulator._include(count, scale, total, square)
            accumulator._infinities += infinity

    def _include(self, count: int, scale: int, total: int, squares: int) -> None:
        if scale > self._scale:
            self._sum <<= scale - self._scale
            self._squares <<= 2 * (scale - self._scale)
            self._scale = scale
        self._count += count
        self._sum += total << (self._scale - scale)
        self._squares += squares << 2 * (self._scale - scale)

    def state(self) -> State:
        return [self._count, self._scale, hex(self._sum), hex(self._squares), self._infinities]

    def merge(self, state: State) -> None:
        count, scale, total, squares, infinities = state
        self._include(count, scale, int(total, 16), int(squares, 16))
        self._infinities += infinities

    def result(self) -> Value:
        count = self._count
        if self._reducer.function == b"STDDEV":
            if count < 2 or self._infinities:
                return 0.0 if count < 2 else math.nan
            return math.sqrt(_quotient(count * self._squares - self._sum**2, count * (count - 1) << 2 * self._scale))
        if not count or self._infinities:
            return self._infinities or math.nan
        return _quotient(self._sum, (count if self._reducer.function == b"AVG" else 1) << self._scale)


def _limbs(numbers: Array, bits: int) -> dict[int, Array] | None:
    """Splits finite numbers into integers of `bits` bits, so that they equal the sum of each `limb * 2**exponent`.

    Returns the limbs by exponent, or None if that takes too many limbs or too low an exponent.
    """
    limbs: dict[int, Array] = {}
    while largest := max(numbers.max(), -numbers.min()):
        exponent = math.frexp(largest)[1] - bits
        if len(limbs) == _LIMBS_MAX or exponent < sys.float_info.min_exp:
            return None
        limb = numbers * 2.0**-exponent
        limbs[exponent] = np.trunc(limb, out=limb)
        covered = limb * 2.0**exponent
        numbers = np.subtract(numbers, covered, out=covered)
    return limbs


def _quotient(numerator: int, denominator: int) -> float:
    try:
        return numerator / denominator
    except OverflowError:
        return math.inf if numerator > 0 else -math.inf


class _Distinct(Accumulator):
    """COUNT_DISTINCT and TOLIST."""

    def _start(self) -> None:
        self._by_rank: dict[bytes, Scalar] = {}

    @classmethod
    def add_batch(cls, reducer: Reducer, accumulators: Sequence[Self], batch: Batch, grouping: Grouping) -> None:
        positions = _distinct_rows(reducer, batch, grouping)
        labels = grouping.labels[positions].tolist()
        for label, (value,) in zip(labels, batch.tuples([reducer.source], positions), strict=True):
            if value is not None:
                accumulators[label].merge([value])

    def add(self, row: Row) -> None:
        lists_null = self._reducer.function == b"TOLIST" and row.properties.get(self._reducer.source, 0.0) is None
        self.merge([None] if lists_null else list(self._items(row)))

    def state(self) -> State:
        return list(self._by_rank.values())

    def merge(self, state: State) -> None:
        for item in state:
            if (rank := rank_of(item)) not in self._by_rank:
                self._by_rank[rank] = item
                self._budget.hold(len(rank), 1)

    def result(self) -> Value:
        if self._reducer.function == b"COUNT_DISTINCT":
            return float(len(self._by_rank))
        return tuple(self._by_rank[rank] for rank in sorted(self._by_rank))


class _Quantile(Accumulator):
    """The exact quantile by the nearest-rank method, from the frequency of each number."""

    def _start(self) -> None:
        self._frequencies: dict[float, int] = {}

    def add(self, row: Row) -> None:
        self.merge([(number, 1) for number in self._numbers(row)])

    @classmethod
    def add_batch(cls, reducer: Reducer, accumulators: Sequence[Self], batch: Batch, grouping: Grouping) -> None:
        values = batch.values(reducer.source)
        if not is_numeric(values):
            super().add_batch(reducer, accumulators, batch, grouping)
            return
        equal = grouping.split(values, batch.budget)
        firsts = equal.firsts()
        for label, number, frequency in zip(
            grouping.labels[firsts].tolist(), values[firsts].tolist(), equal.sums().tolist(), strict=True
        ):
            batch.budget.spend(1)
            if not math.isnan(number):
                accumulators[label].merge([(number, frequency)])

    def state(self) -> State:
        return list(self._frequencies.items())

    def merge(self, state: State) -> None:
        before = len(self._frequencies)
        for number, frequency in state:
            self._frequencies[number] = self._frequencies.get(number, 0) + frequency
        self._budget.hold(0, len(self._frequencies) - before)

    def result(self) -> Value:
        numbers = sorted(self._frequencies)
        if not numbers:
            return math.nan
        totals = list(accumulate(map(self._frequencies.__getitem__, numbers)))
        quantile = Fraction(repr(self._reducer.parameter))  # as a double, 0.07 * 100 exceeds 7
        return numbers[bisect_left(totals, math.ceil(quantile * totals[-1]))]


class _Ranked(Accumulator):
    """An accumulator that keeps the values with the lowest ranks."""

    _lowest: Lowest[Value]

    def state(self) -> State:
        return list(zip(self._lowest.ranks, self._lowest.items, strict=True))

    def merge(self, state: State) -> None:
        for rank, value in state:
            self._offer(rank, tuple(value) if isinstance(value, list) else value)

    def _offer(self, rank: bytes, value: Value) -> None:
        size = size_bytes(value)
        self._budget.spend(2, size)
        self._lowest.offer(rank, value, size)


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=_HASH_BYTES).digest()


class _FirstValue(_Ranked):
    def _start(self) -> None:
        self._lowest = Lowest(1, self._budget)

    def add(self, row: Row) -> None:
        self._offer(rank_by(self._reducer.order, row, self._budget), row.properties.get(self._reducer.source))

    @staticmethod
    def _relevant(reducer: Reducer, batch: Batch, grouping: Grouping) -> Array:
        if not reducer.order or not is_numeric(values := batch.values(reducer.order[0].name)):
            return np.arange(len(batch))
        return np.flatnonzero(grouping.is_extreme(values, highest=reducer.order[0].descending) | np.isnan(values))

    def result(self) -> Value:
        return self._lowest.items[0]


class _Sample(_Ranked):
    """RANDOM_SAMPLE takes the rows whose ranks have the lowest hashes, so the same data yields the same sample."""

    def _start(self) -> None:
        self._lowest = Lowest(int(self._reducer.parameter), self._budget)

    def add(self, row: Row) -> None:
        for position, item in enumerate(self._items(row)):
            self._offer(_hash(b"%d %b" % (position, row.rank)), item)

    def result(self) -> Value:
        return tuple(item for value in self._lowest.items for item in items_of(value))


class _Sketch(_Ranked):
    """COUNT_DISTINCTISH estimates from the k lowest hashes (the KMV sketch), and is exact for fewer than k values."""

    _relevant = staticmethod(_distinct_rows)

    def _start(self) -> None:
        self._lowest = Lowest(_SKETCH_HASHES, self._budget)

    def add(self, row: Row) -> None:
        for item in self._items(row):
            self._offer(_hash(rank_of(item)), None)

    def result(self) -> Value:
        hashes = self._lowest.ranks
        if len(hashes) < _SKETCH_HASHES:
            return float(len(hashes))
        return float((_SKETCH_HASHES - 1) * 256**_HASH_BYTES // int.from_bytes(hashes[-1]))


ACCUMULATORS: Final[dict[bytes, type[Accumulator]]] = {
    b"AVG": _Moments,
    b"COUNT": _Count,
    b"COUNT_DISTINCT": _Distinct,
    b"COUNT_DISTINCTISH": _Sketch,
    b"FIRST_VALUE": _FirstValue,
    b"MAX": _Extreme,
    b"MIN": _Extreme,
    b"QUANTILE": _Quantile,
    b"RANDOM_SAMPLE": _Sample,
    b"STDDEV": _Moments,
    b"SUM": _Moments,
    b"TOLIST": _Distinct,
}
