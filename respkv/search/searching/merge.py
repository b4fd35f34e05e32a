"""Orders the hits of all shards, and builds the reply."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import nlargest
from operator import attrgetter

from respkv.keyspace.suspension import Check, checked, sorted_in_chunks
from respkv.replies import errors
from respkv.replies.reply import ByProtocol, Reply, Simple
from respkv.search.excerpt import Excerpt
from respkv.search.index import scoring
from respkv.search.query.tree import Nearest, has_words
from respkv.search.replies import FIELDS, VALUES, resp3_reply
from respkv.search.searching import limits
from respkv.search.searching.request import Request
from respkv.search.searching.shard import Hit, ShardResult, SortValue

_ID, _SCORE, _SORT_KEY = map(Simple, (b"id", b"score", b"sortkey"))


class Undecided(Exception):
    """The shards' results do not decide the page. `passes` has what each shard gets in the next pass."""

    def __init__(self, passes: Sequence[scoring.Statistics | Excerpt]) -> None:
        self.passes = passes


def reply(request: Request, results: list[ShardResult], check: Check = lambda: None) -> Reply:
    """Takes one result from each shard. Raises RespError if the page exceeds a limit, and Undecided."""
    total = sum(result.total for result in results)
    statistics = request.statistics or scoring.combined([result.statistics for result in results])
    hits = [hit for result in results for hit in result.hits]
    if _may_lack_hits(request, results, statistics, (_score(request, statistics, check, hit) for hit in hits)):
        raise Undecided([statistics] * len(results))
    if isinstance(request.query, Nearest):
        total = min(total, request.query.count)
    limits.check_position(min(total, request.end), request.tunables)
    page = ordered(request, hits, statistics, check)[request.offset : request.end]
    limits.check_page(0, len(page), request.tunables)
    if sum(hit.size_bytes for hit in page) > request.tunables.search_result_bytes_max:
        raise limits.too_large(request.tunables)
    return _page_reply(request, total, page, statistics, check)


def ordered(request: Request, hits: list[Hit], statistics: scoring.Statistics, check: Check) -> list[Hit]:
    """The hits in the order of the reply. Of a KNN query, only the nearest are kept, and only words reorder them."""
    hits = sorted_in_chunks(hits, check, attrgetter("key"))
    if isinstance(request.query, Nearest):
        hits = sorted_in_chunks(hits, check, attrgetter("distance"))[: request.query.count]
    if request.sort_by is not None:
        present = [hit for hit in hits if hit.sort_value is not None]
        present = sorted_in_chunks(present, check, attrgetter("sort_value"), descends=request.descending)
        return present + [hit for hit in hits if hit.sort_value is None]
    if isinstance(request.query, Nearest):
        is_by_score = statistics.has_terms and has_words(request.query.filter)
    else:
        is_by_score = statistics.has_terms or any(hit.evidence.factor != 1 for hit in hits)
    if is_by_score and len(hits) > 1:
        scores = {hit.key: _score(request, statistics, check, hit) for hit in hits}
        return sorted_in_chunks(hits, check, lambda hit: scores[hit.key], descends=True)
    return hits


def _score(request: Request, statistics: scoring.Statistics, check: Check, hit: Hit) -> float:
    check()
    return scoring.score(hit.evidence, statistics, request.scorer)


def _page_reply(request: Request, total: int, page: list[Hit], statistics: scoring.Statistics, check: Check) -> Reply:
    resp2: list[Reply] = [total]
    resp3: list[Reply] = []
    for hit in checked(page, check):
        parts: dict[Reply, Reply] = {_ID: hit.key}
        if request.with_scores:
            parts[_SCORE] = _score(request, statistics, check, hit)
        if request.with_sort_keys:
            parts[_SORT_KEY] = _sort_key(hit.sort_value)
        resp2 += parts.values()
        if request.with_content:
            check()
            parts[FIELDS] = fields = hit.content()
            resp2.append(fields)  # RESP2 flattens a map
        parts[VALUES] = []
        resp3.append(parts)
    return ByProtocol(
        errors.generic("EXPAND format is only supported with RESP3") if request.expands else resp2,
        resp3_reply(total, resp3, expands=request.expands),
    )


def _may_lack_hits(
    request: Request, results: list[ShardResult], statistics: scoring.Statistics, scores: Iterable[float]
) -> bool:
    """Whether a contender that a shard has left out could come before the end of the page."""
    bounds = [
        max(each.cutoff, 0.0) * scoring.growth_max(each.statistics, statistics, request.scorer)
        for each in results
        if each.cutoff is not None
    ]
    if not bounds:
        return False
    best = nlargest(request.end, scores)
    return len(best) < request.end or not all(bound < best[-1] for bound in bounds)


def _sort_key(value: SortValue) -> bytes | None:
    if value is None:
        return None
    return b"$" + value if isinstance(value, bytes) else b"#%.17g" % value
