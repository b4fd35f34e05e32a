"""Runs both subqueries on a shard, and fuses the windows of all shards."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from pyroaring import BitMap

from respkv.keyspace.suspension import Check, sorted_in_chunks
from respkv.replies.reply import Reply, Simple
from respkv.search import aggregate, searching
from respkv.search.aggregate.merge import final_rows
from respkv.search.aggregate.steps import Arrange, Row, Step
from respkv.search.hybrid.request import DIALECT, Request
from respkv.search.query.tree import Everything, Nearest
from respkv.search.schema import Metric, VectorField
from respkv.search.view import View

_SCORE_OF_DISTANCE: Final[dict[Metric, Callable[[float], float]]] = {
    "L2": lambda distance: 1 / (1 + distance),
    "COSINE": lambda distance: (2 - distance) / 2,
    "IP": lambda distance: (1 + distance) / 2,  # as in Redis, although it favors distant vectors
}

Window = list[tuple[bytes, float]]
"""The keys of a window with their scores, the best first."""


class ShardResult(msgspec.Struct, array_like=True):
    """`rows` has one row for each hit of either subquery. Its rank is the document's key."""

    text: searching.ShardResult
    vector: searching.ShardResult
    metric: Metric
    rows: list[Row]


def run(request: Request, view: View) -> ShardResult:
    """Raises RespError if the request does not fit the index or exceeds a limit."""
    text, vector = searching.run(request.text, view), searching.run(request.vector, view)
    field = view.index.definition.field_named(request.vector_field)
    assert isinstance(field, VectorField)
    numbers = [view.index.number_of(hit.key) for hit in text.hits + vector.hits]
    hits = replace(view, visible=BitMap([number for number in numbers if number is not None]))
    loaded = aggregate.run(_aggregation(request.loads, len(request.loads)), hits)
    return ShardResult(text, vector, field.metric, loaded.rows)


def _aggregation(steps: tuple[Step, ...], merge_point: int) -> aggregate.Request:
    return aggregate.Request(Everything(), steps, merge_point, DIALECT, verbatim=False, scorer=None, timeout_ms=None)


def reply(request: Request, results: list[ShardResult], check: Check = lambda: None) -> Reply:
    """Takes one result from each shard. Raises RespError if a step fails or exceeds a limit, and Undecided."""
    rows = _fused(request, results, check)
    aggregation = _aggregation((Arrange(count=len(rows)), *request.steps), 0)
    total, table = final_rows(aggregation, [aggregate.ShardResult(len(rows), rows)], check)
    return {
        Simple(b"total_results"): total,
        Simple(b"results"): table,
        Simple(b"warnings"): [],
        Simple(b"execution_time"): 0.0,  # clients require it, but a reply cannot depend on a clock
    }


def _fused(request: Request, results: list[ShardResult], check: Check) -> list[Row]:
    """The rows of both windows with their scores, from the highest fused score down. Ties are broken by key."""
    rows = {row.rank: row for result in results for row in result.rows}
    windows = _text_window(request, results, check), _vector_window(request, results, check)
    fused: dict[bytes, float] = {}
    for at, (window, alias) in enumerate(zip(windows, request.aliases, strict=True)):
        for position, (key, score) in enumerate(window, 1):
            share = 1 / (request.constant + position) if request.weights is None else request.weights[at] * score
            fused[key] = fused.get(key, 0.0) + share
            if alias is not None:
                rows[key].properties[alias] = score
        check()
    for key, score in fused.items():
        properties = rows[key].properties | dict.fromkeys(request.score_names, score)
        rows[key].properties = {name: None for name in request.first_names if name in properties} | properties
        check()
    return [rows[key] for key in sorted(fused, key=lambda key: (-fused[key], key))]


def _text_window(request: Request, results: list[ShardResult], check: Check) -> Window:
    page: Any = searching.reply(request.text, [result.text for result in results], check)
    return list(zip(page.resp2[1::2], page.resp2[2::2], strict=True))


def _vector_window(request: Request, results: list[ShardResult], check: Check) -> Window:
    query, score = request.vector.query, _SCORE_OF_DISTANCE[results[0].metric]
    hits: list[Any] = [(hit.sort_value, hit.key) for result in results for hit in result.vector.hits]
    nearest = sorted_in_chunks(hits, check)[: query.count if isinstance(query, Nearest) else request.window]
    return [(key, score(distance)) for distance, key in nearest]
