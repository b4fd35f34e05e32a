"""Orders the hits of all shards, and builds the reply."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nlargest
from operator import attrgetter
from typing import Final

import msgspec

from respkv.keyspace.suspension import Check, sorted_in_chunks
from respkv.reply import ByProtocol, Reply, Simple
from respkv.search.index import scoring
from respkv.search.query.tree import Nearest
from respkv.search.searching import limits
from respkv.search.searching.request import Request
from respkv.search.searching.shard import Hit, ShardResult, SortValue

_decode_fields: Final = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_ID, _SCORE, _SORT_KEY, _FIELDS, _VALUES = map(Simple, b"id score sortkey extra_attributes values".split())


class Undecided(Exception):
    """The shards' results do not decide the page. `statistics` are those for the second pass, encoded."""

    def __init__(self, results: list[ShardResult]) -> None:
        self.statistics = msgspec.msgpack.encode(scoring.combined([result.statistics for result in results]))


def reply(request: Request, results: list[ShardResult], check: Check = lambda: None) -> Reply:
    """Takes one result from each shard. Raises RespError if the page exceeds a limit, and Undecided."""
    total = sum(result.total for result in results)
    statistics = request.statistics or scoring.combined([result.statistics for result in results])
    hits = sorted_in_chunks([hit for result in results for hit in result.hits], check, attrgetter("key"))

    def score(hit: Hit) -> float:
        check()
        return scoring.score(hit.evidence, statistics)

    if _may_lack_hits(request, results, statistics, map(score, hits)):
        raise Undecided(results)
    if isinstance(request.query, Nearest):
        total = min(total, request.query.count)
        hits = sorted_in_chunks(hits, check, attrgetter("distance"))[:total]
    limits.check_position(min(total, request.end), request.tunables)
    if request.sort_by is not None:
        present = [hit for hit in hits if hit.sort_value is not None]
        present = sorted_in_chunks(present, check, attrgetter("sort_value"), descends=request.descending)
        hits = present + [hit for hit in hits if hit.sort_value is None]
    elif statistics.has_terms:
        hits = nlargest(request.end, hits, key=score)  # like the sorts, this keeps the order of ties
    page = hits[request.offset : request.end]
    if sum(hit.size_bytes for hit in page) > request.tunables.search_result_bytes_max:
        raise limits.too_large(request.tunables)
    return _page_reply(request, total, page, statistics, check)


def _page_reply(request: Request, total: int, page: list[Hit], statistics: scoring.Statistics, check: Check) -> Reply:
    resp2: list[Reply] = [total]
    resp3: list[Reply] = []
    for hit in page:
        check()
        parts: dict[Reply, Reply] = {_ID: hit.key}
        if request.with_scores:
            parts[_SCORE] = scoring.score(hit.evidence, statistics)
        if request.with_sort_keys:
            parts[_SORT_KEY] = _sort_key(hit.sort_value)
        resp2 += parts.values()
        if request.with_content:
            parts[_FIELDS] = fields = _decode_fields(hit.fields)
            resp2.append(fields)  # RESP2 flattens a map
        resp3.append({**parts, _VALUES: []})
    return ByProtocol(
        resp2,
        {
            Simple(b"attributes"): [],
            Simple(b"format"): Simple(b"STRING"),
            Simple(b"results"): resp3,
            Simple(b"total_results"): total,
            Simple(b"warning"): [],
        },
    )


def _may_lack_hits(
    request: Request, results: list[ShardResult], statistics: scoring.Statistics, scores: Iterable[float]
) -> bool:
    """Whether a contender that a shard has left out could come before the end of the page."""
    bounds = [
        each.cutoff * scoring.growth_max(each.statistics, statistics) for each in results if each.cutoff is not None
    ]
    if not bounds:
        return False
    best = nlargest(request.end, scores)
    return len(best) < request.end or not all(bound < best[-1] for bound in bounds)


def _sort_key(value: SortValue) -> bytes | None:
    if value is None:
        return None
    return b"$" + value if isinstance(value, bytes) else b"#%.17g" % value
