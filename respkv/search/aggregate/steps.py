"""The steps of a request, and the rows that they process."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

import msgspec

from respkv.search.aggregate.expressions import Expression
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.values import Properties, rank_of

KEY: Final = b"__key"
SCORE: Final = b"__score"
SORTED_ROWS_DEFAULT: Final = 10  # what Redis keeps after a SORTBY without MAX or LIMIT


class Row(msgspec.Struct, array_like=True, gc=False):
    """`loaded` has the properties for each LOAD from the merge point on, because only a shard can read documents."""

    rank: bytes
    properties: Properties
    loaded: list[Properties] = []


class SortKey(NamedTuple):
    name: bytes
    descending: bool = False


def rank_by(order: tuple[SortKey, ...], row: Row, budget: Budget, *, sorts_nulls: bool = False) -> bytes:
    """The rank of `row` in this order. Ties keep their previous order.

    A missing property is last in both directions. So is null, unless `sorts_nulls` makes it the lowest value.
    """
    rank = b""
    for name, descending in order:
        value = row.properties.get(name)
        is_lowest = value is None and sorts_nulls and not descending and name in row.properties
        rank += b"\x00" if is_lowest else rank_of(value, descending=descending)
    rank += row.rank
    budget.spend(1 + len(order), len(rank))
    return rank


class Source(NamedTuple):
    """Where the property `name` comes from: a field of the index, a hash field, a JSON path or `__key`."""

    identifier: bytes
    name: bytes


@dataclass(frozen=True, slots=True)
class Load:
    """LOAD. An *implicit* one precedes a step that reads fields of the index which no LOAD has named."""

    sources: tuple[Source, ...]
    is_implicit: bool = False
    reads = ()


@dataclass(frozen=True, slots=True)
class LoadAll:
    """`LOAD *`, which replaces no property."""

    reads = ()


@dataclass(frozen=True, slots=True)
class Apply:
    expression: Expression
    name: bytes

    @property
    def reads(self) -> tuple[bytes, ...]:
        return self.expression.reads


@dataclass(frozen=True, slots=True)
class Filter:
    expression: Expression

    @property
    def reads(self) -> tuple[bytes, ...]:
        return self.expression.reads


@dataclass(frozen=True, slots=True)
class Arrange:
    """SORTBY and LIMIT: keeps `count` rows from `offset` on. `has_limit` is whether a LIMIT has set these.

    The step with `is_nearest` belongs to a KNN query, so the rows that it leaves out do not count as matches.
    """

    order: tuple[SortKey, ...] = ()
    offset: int = 0
    count: int = SORTED_ROWS_DEFAULT
    has_limit: bool = False
    is_nearest: bool = False

    @property
    def reads(self) -> tuple[bytes, ...]:
        return tuple(key.name for key in self.order)


@dataclass(frozen=True, slots=True)
class Reducer:
    """REDUCE. `parameter` is the quantile or the size of the sample, and `order` is the BY of FIRST_VALUE."""

    function: bytes
    name: bytes
    source: bytes = b""
    parameter: float = 0.0
    order: tuple[SortKey, ...] = ()

    @property
    def reads(self) -> tuple[bytes, ...]:
        return () if self.function == b"COUNT" else (self.source, *(key.name for key in self.order))


@dataclass(frozen=True)
class GroupBy:
    names: tuple[bytes, ...]
    reducers: tuple[Reducer, ...]

    @cached_property
    def reads(self) -> tuple[bytes, ...]:
        return (*self.names, *(name for reducer in self.reducers for name in reducer.reads))


Step = Load | LoadAll | Apply | Filter | Arrange | GroupBy


def add_missing(properties: Properties, others: Properties) -> None:
    for name, value in others.items():
        properties.setdefault(name, value)
