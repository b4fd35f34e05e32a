"""The functions of REDUCE.

An *accumulator* is the state of one reducer for one group. Its result depends neither on the order of the rows nor on
how they were divided among accumulators that were then merged.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from bisect import bisect_left
from fractions import Fraction
from hashlib import blake2b
from itertools import accumulate
from typing import Any, Final, Generic, TypeVar

from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.steps import Reducer, Row, rank_by
from respkv.search.aggregate.values import Scalar, Value, items_of, rank_of, size_bytes, to_number

_SKETCH_HASHES: Final = 1024  # the standard error of COUNT_DISTINCTISH is 1 / sqrt(this), about 3%
_HASH_BYTES: Final = 8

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

    def _items(self, row: Row) -> tuple[Scalar, ...]:
        value = row.properties.get(self._reducer.source)
        self._budget.spend(2, size_bytes(value))
        return items_of(value)

    def _numbers(self, row: Row) -> list[float]:
        return [number for number in map(to_number, self._items(row)) if number is not None and not math.isnan(number)]


class _Count(Accumulator):
    def _start(self) -> None:
        self._count = 0

    def add(self, row: Row) -> None:
        self._count += 1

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

    def state(self) -> State:
        return [self._extreme]

    def merge(self, state: State) -> None:
        self._extreme = self._choose([self._extreme, *state])

    def result(self) -> Value:
        return self._extreme


class _Moments(Accumulator):
    """SUM, AVG and STDDEV, in fixed point with `_scale` binary places, because rounding would depend on the order."""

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


def _quotient(numerator: int, denominator: int) -> float:
    try:
        return numerator / denominator
    except OverflowError:
        return math.inf if numerator > 0 else -math.inf


class _Distinct(Accumulator):
    """COUNT_DISTINCT and TOLIST."""

    def _start(self) -> None:
        self._by_rank: dict[bytes, Scalar] = {}

    def add(self, row: Row) -> None:
        self.merge(list(self._items(row)))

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
