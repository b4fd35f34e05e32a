"""Finds the documents of one shard that could have the best scores, without knowing the statistics of all shards.

A document *dominates* another if it is no longer, has no lower factor, and has each of the other's terms at least as
often and with at least the same weight. It then precedes the other for any statistics, unless their evidence is equal
and the keys decide. So a document that k others dominate is not among the best k. The rest are the k-skyband (Papadias
et al., "Progressive Skyline Computation in Database Systems", 2005).

This is slower than a second pass, so only transactions and scripts, which cannot take one, use it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from heapq import nsmallest
from itertools import islice

from msgspec.structs import replace
from pyroaring import BitMap

from respkv.keyspace.suspension import in_chunks, sorted_in_chunks
from respkv.search.arrays import chunks, to_array
from respkv.search.index import Selection
from respkv.search.index.scoring import Evidence
from respkv.search.view import View


def contenders(selection: Selection, count: int, numbers_max: int, view: View) -> list[int]:
    """The documents that fewer than `count` others dominate, in the order of their scores on this shard.

    If these exceed `numbers_max`, it instead returns the `numbers_max + 1` documents with the best scores on this
    shard, with at most `count` of any one evidence.
    """
    equals: defaultdict[Evidence, list[int]] = defaultdict(list)
    for numbers in chunks(to_array(selection.numbers), view.check):
        listed = numbers.tolist()
        for number, evidence in zip(listed, selection.evidence(listed, view.check), strict=True):
            view.check()
            # Only in BM25STD does the length count apart from the factor.
            equals[evidence if selection.scorer == "BM25STD" else replace(evidence, length=0.0)].append(number)

    def first(evidence: Evidence, room: int) -> list[int]:
        numbers = (number for chunk in in_chunks(equals[evidence], view.check) for number in chunk)
        return nsmallest(room, numbers, key=view.index.key_of)

    scores = {evidence: selection.score(evidence, view.check) for evidence in equals}
    by_score = sorted_in_chunks(list(equals), view.check, scores.__getitem__, descends=True)
    band, kept, total = _Band(), {}, 0
    # In this order, a document comes after all those that dominate it.
    for evidence in sorted_in_chunks(by_score, view.check, lambda each: each.length if scores[each] > 0 else math.inf):
        view.check()
        is_negative = evidence.factor < 0  # more terms then lower the score, so it dominates nothing
        if (room := count - band.dominating(Evidence() if is_negative else evidence)) > 0:
            kept[evidence] = first(evidence, room)
            total += len(kept[evidence])
            if not is_negative:
                band.add(evidence, kept[evidence])
            if total > numbers_max:
                return list(islice((number for each in by_score for number in first(each, count)), numbers_max + 1))
    return [number for chunk in in_chunks(by_score, view.check) for each in chunk for number in kept.get(each, ())]


class _Band:
    """The contenders found so far, by the name of a term and then by its weight and frequency."""

    def __init__(self) -> None:
        self.numbers = BitMap()
        self._having: defaultdict[bytes, defaultdict[tuple[float, float], BitMap]] = defaultdict(
            lambda: defaultdict(BitMap)
        )

    def add(self, evidence: Evidence, numbers: list[int]) -> None:
        self.numbers.update(numbers)
        for name, weight, frequency in _measures(evidence):
            self._having[name][weight, frequency].update(numbers)

    def dominating(self, evidence: Evidence) -> int:
        """How many contenders have at least the terms of `evidence`."""
        found = self.numbers
        for name, weight, frequency in _measures(evidence):
            having = self._having[name].items()
            found = found & BitMap.union(
                BitMap(), BitMap(), *[each for (other, times), each in having if other >= weight and times >= frequency]
            )
            if not found:
                break
        return len(found)


def _measures(evidence: Evidence) -> tuple[tuple[bytes, float, float], ...]:
    """The name, weight and frequency of each term, all of which a dominating document must match or exceed.

    The factor is compared in the same way, so it is appended as the weight of a term with an empty name. A document
    without terms has no measures, so every contender that was found before it dominates it.
    """
    if not evidence.hits:
        return ()
    return (*evidence.hits, (b"", evidence.factor, 0.0))
