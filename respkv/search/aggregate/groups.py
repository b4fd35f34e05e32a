"""GROUPBY, both on a shard and on the merging node."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import product
from typing import Any

import msgspec

from respkv.keyspace.suspension import sorted_in_chunks
from respkv.search.aggregate.batches import Batch, Grouping
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.reducers import ACCUMULATORS, Accumulator, State
from respkv.search.aggregate.steps import GroupBy, Row
from respkv.search.aggregate.values import Properties, Scalar, items_of, rank_of


class PartialGroup(msgspec.Struct, array_like=True, gc=False):
    """One shard's part of a group: the values that identify the group, and the state of each reducer."""

    values: tuple[Scalar, ...]
    states: list[State]


class Groups:
    """The groups of one step. A row joins a group for each item of a list, and a missing property counts as null."""

    def __init__(self, step: GroupBy, budget: Budget) -> None:
        self._step = step
        self._budget = budget
        self._by_rank: dict[bytes, tuple[tuple[Scalar, ...], list[Accumulator]]] = {}

    def add(self, row: Row) -> None:
        for values in self._groups_of(row):
            for accumulator in self._accumulators(values):
                accumulator.add(row)

    def _groups_of(self, row: Row) -> Iterable[tuple[Any, ...]]:
        """The values that identify each group of a row."""
        values = tuple(map(row.properties.get, self._step.names))
        if tuple not in map(type, values):
            return [values]
        choices = [items_of(value) or (None,) for value in values]
        self._budget.check_rows(math.prod(map(len, choices)))
        return product(*choices)

    def add_batch(self, batch: Batch) -> None:
        """Adds a batch that is not empty, and has all the properties that the step reads."""
        grouping = Grouping.single(len(batch))
        for name in self._step.names:
            grouping = grouping.split(batch.values(name), self._budget)
            self._budget.check_rows(grouping.size)
        groups = [self._accumulators(values) for values in batch.tuples(self._step.names, grouping.firsts())]
        for at, reducer in enumerate(self._step.reducers):
            ACCUMULATORS[reducer.function].add_batch(reducer, [group[at] for group in groups], batch, grouping)
            self._budget.check()

    def merge(self, group: PartialGroup) -> None:
        self._budget.spend(sum(map(len, group.states)) // 2)
        for accumulator, state in zip(self._accumulators(group.values), group.states, strict=True):
            accumulator.merge(state)

    def partial_groups(self) -> list[PartialGroup]:
        groups = []
        for values, accumulators in self._by_rank.values():
            groups.append(PartialGroup(values, [accumulator.state() for accumulator in accumulators]))
            self._budget.spend(1 + len(accumulators))
        return groups

    def rows(self) -> list[Row]:
        """One row for each group, ordered by the values that identify it."""
        rows = []
        for rank in sorted_in_chunks(list(self._by_rank), self._budget.check):
            values, accumulators = self._by_rank[rank]
            self._budget.spend(1 + 2 * len(accumulators))
            properties: Properties = dict(zip(self._step.names, values, strict=True))
            for reducer, accumulator in zip(self._step.reducers, accumulators, strict=True):
                properties[reducer.name] = accumulator.result()
            rows.append(Row(rank, properties))
        return rows

    def _accumulators(self, values: tuple[Scalar, ...]) -> list[Accumulator]:
        reducers = self._step.reducers
        rank = b"".join(map(rank_of, values))
        self._budget.spend(1 + len(values) + len(reducers), len(rank))
        if rank not in self._by_rank:
            self._budget.check_rows(len(self._by_rank) + 1)
            self._budget.hold(len(rank) + 256 * len(reducers))  # about the size of an empty accumulator
            self._by_rank[rank] = values, [ACCUMULATORS[each.function](each, self._budget) for each in reducers]
        return self._by_rank[rank][1]
