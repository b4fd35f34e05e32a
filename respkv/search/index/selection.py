"""The documents that a query selects, and their scores."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.arrays import Array, chunks, mask, np, spans, to_array
from respkv.search.index import scoring
from respkv.search.index.layers import NUMBER_BITS, NUMBER_MASK, Occurrences
from respkv.search.index.ordering import Order
from respkv.search.index.scoring import Evidence, Statistics
from respkv.search.index.text import TextIndex

RECORDS_TOGETHER: Final = 200_000

Names = dict[bytes, tuple[list[TextIndex], list[bytes]]]
"""For each name in the statistics, the fields and the terms that count as that one term."""


@dataclass(slots=True)
class Clause:
    """A part of a query that adds to the score: its terms `names` count with `weight`.

    If `numbers` is set, they count only for those documents.
    """

    names: list[bytes]
    weight: float
    numbers: BitMap | None


class _Lookup(NamedTuple):
    """The terms to find in one field, with the position of each one's name."""

    text: TextIndex
    codes: Array
    names: Array


class QueryTerms:
    """The terms that a query's scores depend on, in the TEXT fields `texts`. `end` exceeds all document numbers."""

    def __init__(self, names: Names, texts: list[TextIndex], end: int, check: Check) -> None:
        self.names = sorted(names)
        self.texts = texts
        self._end = end
        found: dict[TextIndex, list[tuple[int, int]]] = {text: [] for text in texts}
        for at, name in enumerate(self.names):
            fields, terms = names[name]
            for text in fields:
                # In order, so that the sum of floats is the same on every node.
                found[text] += [(code, at) for code in text.codes_of(sorted(terms))]
            check()
        self._lookups = [_Lookup(text, *np.array(pairs).T) for text, pairs in found.items() if pairs]

    def frequencies(self, check: Check) -> dict[bytes, int]:
        """For each name, the number of documents that have it."""
        totals, codes = np.zeros((2, len(self.names)), np.intp)
        for lookup in self._lookups:
            np.add.at(totals, lookup.names, lookup.text.layers.having.items[lookup.codes])
            np.add.at(codes, lookup.names, 1)
        # A document that has several terms of one name counts once.
        if (is_ambiguous := codes > 1).any():
            totals[is_ambiguous] = 0
            lookups = [
                _Lookup(text, *(each[is_ambiguous[at]] for each in (own, at))) for text, own, at in self._lookups
            ]
            for numbers in self._parts(np.arange(self._end), lookups, check):
                totals += np.bincount(_combined(lookups, numbers, check).terms, minlength=len(totals))
        return dict(zip(self.names, totals.tolist(), strict=True))

    def occurrences(self, numbers: Array, check: Check) -> Iterator[tuple[Array, Occurrences]]:
        """Yields the ascending `numbers` in parts, each with its records, ordered by name."""
        for part in self._parts(numbers, self._lookups, check):
            yield part, _combined(self._lookups, part, check)

    def _parts(self, numbers: Array, lookups: list[_Lookup], check: Check) -> Iterator[Array]:
        records = sum(int(text.layers.having.items[codes].sum()) for text, codes, _ in lookups)
        count = records * (numbers[-1] + 1 - numbers[0]) // (self._end * RECORDS_TOGETHER) + 1
        return chunks(numbers, check, -(-len(numbers) // count))


def _combined(lookups: list[_Lookup], numbers: Array, check: Check) -> Occurrences:
    """One record for each name and document, whose frequency is weighted by field."""
    parts = [(np.empty(0, np.intp), np.empty(0, np.intp), np.empty(0))]
    for text, codes, names in lookups:
        for found in text.layers.find(codes, names, numbers, check):
            with np.errstate(all="ignore"):
                parts.append((*found[:2], np.multiply(text.field.weight, found.frequencies, dtype=np.float64)))
    found = Occurrences(*map(np.concatenate, zip(*parts, strict=True)))
    if sum([len(lookup.codes) for lookup in lookups]) <= 1:
        return found
    keys = found.terms << NUMBER_BITS | found.numbers
    order = keys.argsort(kind="stable")
    keys, frequencies = keys[order], found.frequencies[order]
    if not (is_first := np.concatenate([[True], keys[1:] > keys[:-1]])).all():
        keys, frequencies = keys[is_first], np.bincount(is_first.cumsum() - 1, frequencies)
    return Occurrences(keys >> NUMBER_BITS, keys & NUMBER_MASK, frequencies)


class Selection:
    """A selection, which is valid until its index changes.

    Attributes:
        distances: by alias, the distances that vector queries yield.
    """

    def __init__(
        self,
        numbers: BitMap,
        distances: dict[bytes, dict[int, float]],
        statistics: Statistics,
        terms: QueryTerms,
        clauses: list[Clause],
    ) -> None:
        self.numbers = numbers
        self.distances = distances
        self.statistics = statistics
        self._terms = terms
        position = {name: at for at, name in enumerate(terms.names)}
        self._clauses = [
            (clause, np.array([position[name] for name in clause.names], np.intp)) for clause in clauses if clause.names
        ]

    def by_score(self, check: Check, statistics: Statistics | None = None) -> list[Order]:
        """The order from the highest score down. The default `statistics` are the index's."""
        if not self._clauses:
            return []
        statistics = statistics or self.statistics
        rarities = np.array([scoring.rarity(name, statistics) for name in self._terms.names])
        return [Order(partial(self._scores, rarities, statistics, check), descending=True)]

    def by_distance(self, alias: bytes, *, descending: bool = False) -> Order:
        distances = self.distances[alias]
        return Order(lambda numbers: np.array([distances.get(each, np.nan) for each in numbers.tolist()]), descending)

    def evidence(self, numbers: Sequence[int], check: Check) -> list[Evidence]:
        """The evidence of each of `numbers`, which must be selected."""
        hits: dict[int, list[tuple[bytes, float, float]]] = {}
        lengths: dict[int, float] = {}
        if self._clauses and len(numbers):
            for part, found, weights in self._hits(to_array(BitMap(numbers)), check):
                lengths.update(zip(part.tolist(), self._lengths(part).tolist(), strict=True))
                rows = zip(*[each.tolist() for each in (*found, weights)], strict=True)
                for chunk in in_chunks(rows, check):
                    for name, number, frequency, weight in chunk:
                        hits.setdefault(number, []).append((self._terms.names[name], weight, frequency))
        return [
            Evidence(lengths[number], tuple(hits[number])) if number in hits else Evidence()
            for chunk in in_chunks(numbers, check)
            for number in chunk
        ]

    def _scores(self, rarities: Array, statistics: Statistics, check: Check, numbers: Array) -> Array:
        """Equals `scoring.score` to the last bit, because it adds the same shares in the same order."""
        scores = []
        for part, found, weights in self._hits(numbers, check):
            with np.errstate(all="ignore"):
                lengths = self._lengths(found.numbers)
                shares = scoring.share(weights, rarities.take(found.terms), found.frequencies, lengths, statistics)
                totals = np.bincount(found.numbers, shares, part[-1] + 1).take(part) * statistics.document_score
            totals[np.isnan(totals)] = 0.0
            scores.append(totals)
        return np.concatenate(scores)

    def _hits(self, numbers: Array, check: Check) -> Iterator[tuple[Array, Occurrences, Array]]:
        """Yields `numbers` in parts, each with those of its records that count, and their weights."""
        for part, found in self._terms.occurrences(numbers, check):
            bounds = found.terms.searchsorted(np.arange(len(self._terms.names) + 1))
            weights = np.zeros(len(found.terms))
            for clause, names in self._clauses:
                at, weight = spans(bounds[names], bounds[names + 1]), np.array(clause.weight)
                if clause.numbers is not None and not self.numbers.issubset(clause.numbers):
                    is_counted = mask(to_array(clause.numbers & BitMap(range(part[0], part[-1] + 1))), part[-1] + 1)
                    weight = np.where(is_counted[found.numbers[at]], weight, 0.0)
                with np.errstate(all="ignore"):
                    weights[at] += weight
                check()
            if not (is_hit := (weights != 0) & (found.frequencies != 0)).all():
                found, weights = Occurrences(*[each[is_hit] for each in found]), weights[is_hit]
            yield part, found, weights

    def _lengths(self, numbers: Array) -> Array:
        total = np.zeros(len(numbers))
        with np.errstate(all="ignore"):
            for text in self._terms.texts:
                total += np.multiply(text.field.weight, text.lengths.items.take(numbers), dtype=np.float64)
        return total
