"""Finds a deep page without loading or sending the documents before it.

The only shard returns just the page. Several shards take three passes, each of which returns an *excerpt*: the hits at
a range of positions in a shard's own order.

1. Each shard returns a sample of its documents up to the end of the page, at known positions.
2. The samples bound the positions of the page on each shard. The shards return all hits between those bounds.
3. That gives the exact positions, and the shards return these hits with their fields.

Each pass evaluates the query again, so a write may move the page. The reply therefore uses only the last pass, whose
excerpts have a margin and must prove that they hold the page. If they do not, the passes start again with a wider one.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from respkv.keyspace.suspension import Check, in_chunks
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.search.excerpt import Excerpt
from respkv.search.index import scoring
from respkv.search.searching import limits, merge
from respkv.search.searching.request import Request
from respkv.search.searching.shard import Hit, ShardResult

_MARGINS: Final = (4, 64, 512, 4096)  # in positions, by the number of misses


class _Cut(NamedTuple):
    """A point in the order of all shards. `hits` of the excerpts precede it, and so do `counts` of each shard."""

    hits: int
    counts: list[int]


def reply(request: Request, results: list[ShardResult], check: Check = lambda: None) -> Reply:
    """Takes one result from each shard. Raises RespError if the page exceeds a limit, and Undecided."""
    total = sum(result.total for result in results)
    if results[0].step is None:
        return merge.reply(request, results, check)
    end = min(total, request.end)
    limits.check_page(request.offset, end, request.tunables)
    statistics = request.statistics or scoring.combined([result.statistics for result in results])
    if end <= request.offset:
        page = []
    elif len(results) == 1:
        page = results[0].hits
    else:
        page = _page(request, results, statistics, end, check)
    return merge.reply(replace(request, offset=0), [ShardResult(total, page, statistics, None)], check)


def _page(
    request: Request, results: list[ShardResult], statistics: scoring.Statistics, end: int, check: Check
) -> list[Hit]:
    """Raises Undecided unless the excerpts hold the page with its fields."""
    excerpt = request.excerpt or Excerpt()
    again = [Excerpt(misses=excerpt.misses, statistics=statistics)] * len(results)
    if all(result.step for result in results):
        hits = merge.ordered(request, [hit for result in results for hit in result.hits], statistics, check)
        first, last = _cuts(hits, results, request.offset, end, check)
        is_exact = (sum(first.counts), sum(last.counts)) == (request.offset, end)
        is_exact = is_exact and last.hits - first.hits == end - request.offset
        if is_exact and (excerpt.with_content or not request.with_content):
            return hits[first.hits : last.hits]
        if excerpt.positions is None or is_exact:
            margin = _MARGINS[excerpt.misses]
            again = [
                Excerpt((max(0, start - margin), min(stop, end) + margin), is_exact, excerpt.misses, statistics)
                for start, stop in zip(first.counts, last.counts, strict=True)
            ]
        elif excerpt.misses + 1 < len(_MARGINS):
            again = [Excerpt(misses=excerpt.misses + 1, statistics=statistics)] * len(results)
        else:
            raise errors.try_again("writes kept moving the page of the search")
    raise merge.Undecided(again)


def _cuts(hits: list[Hit], results: list[ShardResult], offset: int, end: int, check: Check) -> tuple[_Cut, _Cut]:
    """The last cut that is certainly not after `offset`, and the first that is certainly not before `end`.

    At a cut, a shard's count is more than the position of its previous hit, and at most that of its next one. The first
    cut has the lowest possible counts, and the other the highest.
    """
    shard_of = {id(hit): at for at, result in enumerate(results) for hit in result.hits}
    left = [len(result.hits) for result in results]
    low, high = [0] * len(results), [result.start if result.hits else result.total for result in results]
    first, seen = _Cut(0, low.copy()), 0
    for chunk in in_chunks(hits, check):
        for hit in chunk:
            at, seen = shard_of[id(hit)], seen + 1
            left[at] -= 1
            low[at] = high[at] + 1
            high[at] = high[at] + (results[at].step or 0) if left[at] else results[at].total
            if sum(high) <= offset:
                first = _Cut(seen, low.copy())
            if sum(low) >= end:
                return first, _Cut(seen, high)
    return first, _Cut(seen, high)
