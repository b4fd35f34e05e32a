"""Merges the results of the shards, runs the steps from the merge point on, and builds the reply."""

from __future__ import annotations

from heapq import merge
from itertools import chain, islice
from operator import attrgetter

from respkv.keyspace.suspension import Check, checked, sorted_in_chunks
from respkv.replies import errors
from respkv.replies.reply import ByProtocol, Reply
from respkv.search.aggregate.groups import Groups
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.request import Request
from respkv.search.aggregate.shard import ShardResult
from respkv.search.aggregate.steps import SCORE, Apply, Arrange, Filter, GroupBy, Load, Row, Step, add_missing, rank_by
from respkv.search.aggregate.values import to_reply
from respkv.search.index import scoring
from respkv.search.replies import FIELDS, VALUES, resp3_reply


def reply(request: Request, results: list[ShardResult], check: Check = lambda: None) -> Reply:
    """Takes one result from each shard, and modifies them. Raises RespError like `run`."""
    if request.cursor is not None:
        raise errors.generic("WITHCURSOR is not supported by respkv in a transaction or script; send it separately")
    return rows_reply(*final_rows(request, results, check), check)


def final_rows(request: Request, results: list[ShardResult], check: Check) -> tuple[int, list[dict[bytes, Reply]]]:
    """The total and the rows of `reply`."""
    table = _Table(request, check)
    step = request.shared_step
    if isinstance(step, GroupBy):
        table.merge_groups(step, results)
    else:
        table.merge_rows(step, results)
    for later in request.steps[request.merge_point + (step is not None) :]:
        table.run(later)
    return table.final_rows()


def rows_reply(total: int, rows: list[dict[bytes, Reply]], check: Check) -> Reply:
    resp2: list[Reply] = [total]
    resp3: list[Reply] = []
    for row in checked(rows, check):
        resp2.append(list(chain.from_iterable(row.items())))
        resp3.append({FIELDS: row, VALUES: []})
    return ByProtocol(resp2, resp3_reply(total, resp3))


class _Table:
    """The rows between two steps. `_total` also counts those that a SORTBY or LIMIT has left out."""

    def __init__(self, request: Request, check: Check) -> None:
        self._scorer = request.scorer or scoring.DEFAULT_SCORER
        self._rows: list[Row] = []
        self._total = 0
        self._budget = Budget(check, request.limits.merge_operations, request.limits)

    def merge_groups(self, step: GroupBy, results: list[ShardResult]) -> None:
        groups = Groups(step, self._budget)
        for result in results:
            for group in result.groups:
                groups.merge(group)
        self._take_groups(groups)

    def merge_rows(self, step: Arrange | None, results: list[ShardResult]) -> None:
        total = sum(result.total for result in results)
        start, end = (0, total) if step is None else (min(total, step.offset), min(total, step.offset + step.count))
        self._budget.check_rows(end)
        self._total = end if step is not None and step.is_nearest else total
        for row in islice(merge(*(result.rows for result in results), key=attrgetter("rank")), start, end):
            self._rows.append(row)
            self._budget.check()
        self._add_scores(results)
        if step is not None:
            self._rank_by_position()

    def _add_scores(self, results: list[ShardResult]) -> None:
        if parts := [result.statistics for result in results if result.statistics is not None]:
            statistics, kept = scoring.combined(parts), {row.rank for row in self._rows}
            for result in results:
                for row, evidence in zip(result.rows, result.evidence, strict=True):
                    if row.rank in kept:
                        self._budget.spend(5)
                        row.properties = {SCORE: scoring.score(evidence, statistics, self._scorer), **row.properties}

    def run(self, step: Step) -> None:
        rows, budget = self._rows, self._budget
        budget.spend(len(rows))
        if isinstance(step, GroupBy):
            groups = Groups(step, budget)
            for row in rows:
                groups.add(row)
            self._take_groups(groups)
        elif isinstance(step, Arrange):
            for row in rows:
                row.rank = rank_by(step.order, row, budget, sorts_nulls=True)
            rows = sorted_in_chunks(rows, budget.check, attrgetter("rank"))
            self._rows = rows[step.offset : step.offset + step.count]
            self._rank_by_position()
        elif isinstance(step, Filter):
            self._rows = [row for row in rows if step.expression.evaluate(row.properties, budget)]
            self._total -= len(rows) - len(self._rows)
        elif isinstance(step, Apply):
            for row in rows:
                row.properties[step.name] = step.expression.evaluate(row.properties, budget)
        else:
            add = dict.update if isinstance(step, Load) else add_missing
            for row in rows:
                budget.spend(len(row.loaded[0]) // 4)
                add(row.properties, row.loaded.pop(0))

    def _take_groups(self, groups: Groups) -> None:
        self._rows = groups.rows()
        self._total = len(self._rows)

    def _rank_by_position(self) -> None:
        for position, row in enumerate(self._rows):
            row.rank = position.to_bytes(4)

    def final_rows(self) -> tuple[int, list[dict[bytes, Reply]]]:
        rows = []
        for row in self._rows:
            self._budget.spend(1 + len(row.properties))
            rows.append({name: to_reply(value) for name, value in row.properties.items()})
        return self._total, rows
