"""The documents that a query selects, and their scores."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial, reduce
from typing import Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.arrays import Array, chunks, mask, np, spans, to_array, to_bitmap
from respkv.search.index import scoring
from respkv.search.index.fields import FieldIndex
from respkv.search.index.layers import NUMBER_BITS, NUMBER_MASK, Occurrences
from respkv.search.index.ordering import Order
from respkv.search.index.positions import Clause, Operand, PeakFrequencies, penalties
from respkv.search.index.scoring import Evidence, Statistics
from respkv.search.index.text import TextIndex

RECORDS_TOGETHER: Final = 200_000

STEM: Final = b"+"
"""Marks the name of a stem's inflections, which count as one term."""
SCOPED: Final = b"*"
"""Marks the name of a term that is counted only in the searched fields."""


class _Lookup(NamedTuple):
    """The terms to find in one field, with the position of each one's name, and whether it is searched there."""

    text: TextIndex
    codes: Array
    names: Array
    is_searched: Array


class QueryTerms:
    """The terms and tags that a query's scores depend on. `end` exceeds all document numbers.

    As in Redis, a term that a document has in a searched field is counted in all TEXT fields. Its name begins
    with the searched fields, and that of a tag is a key of `tags`, which has its documents.

    Attributes:
        clauses: for each clause, the positions of its names in `names`.
    """

    def __init__(
        self, clauses: list[Clause], tags: dict[bytes, BitMap], indexes: Iterable[FieldIndex], end: int, check: Check
    ) -> None:
        bits = {index: 1 << at for at, index in enumerate(indexes) if isinstance(index, TextIndex)}
        self.texts = texts = list(bits)
        self._end = end
        scopes: dict[bytes, tuple[list[TextIndex], set[tuple[bytes, bytes]]]] = {}  # the fields, names and terms
        own: list[list[bytes]] = []
        for clause in clauses:
            scope = b"%x" % sum([bits[text] for text in clause.fields]) if clause.fields else b""
            own.append([scope + name for name in clause.names.values()])
            if clause.fields:
                scopes.setdefault(scope, (clause.fields, set()))[1].update(zip(own[-1], clause.names, strict=True))
            check()
        self.names = sorted(set[bytes]().union(*own))  # the names of tags come last
        position = {name: at for at, name in enumerate(self.names)}
        self.clauses = {
            clause: np.array(sorted({position[name] for name in names}), np.intp)
            for clause, names in zip(clauses, own, strict=True)
        }
        found: dict[TextIndex, list[tuple[int, int, bool]]] = {text: [] for text in texts}
        for scope, (fields, pairs) in scopes.items():
            ordered = sorted(pairs)  # so that the sum of floats is the same on every node
            for text in texts:
                is_searched = text in fields
                skipped = (scope + STEM,) * text.field.no_stem + (scope + SCOPED,) * (not is_searched)
                counted = [each for each in ordered if not each[0].startswith(skipped)]
                rows = zip(text.code_of_each([term for _, term in counted]), counted, strict=True)
                found[text] += [(code, position[name], is_searched) for code, (name, _) in rows if code is not None]
                check()
        self._lookups = [_Lookup(text, *np.array(rows).T) for text, rows in found.items() if rows]
        self._postings = [(at, tags[name]) for name, at in position.items() if name in tags]

    def frequencies(self, check: Check) -> dict[bytes, int]:
        """For each name, the number of documents that have it."""
        totals, codes = np.zeros((2, len(self.names)), np.intp)
        for lookup in self._lookups:
            np.add.at(totals, lookup.names, lookup.text.layers.having.items[lookup.codes])
            np.add.at(codes, lookup.names, 1)
        for at, posting in self._postings:
            totals[at] = len(posting)
        # A document that has several terms of one name counts once.
        if (is_ambiguous := codes > 1).any():
            totals[is_ambiguous] = 0
            lookups = [
                _Lookup(text, *(each[is_ambiguous[at]] for each in (own, at, np.ones_like(at))))
                for text, own, at, _ in self._lookups
            ]
            for numbers in self._parts(np.arange(self._end), lookups, check):
                totals += np.bincount(_combined(lookups, numbers, check).terms, minlength=len(totals))
        return dict(zip(self.names, totals.tolist(), strict=True))

    def occurrences(self, numbers: Array, check: Check) -> Iterator[tuple[Array, Occurrences]]:
        """Yields the ascending `numbers` in parts, each with its records, ordered by name."""
        for part in self._parts(numbers, self._lookups, check):
            found = _combined(self._lookups, part, check)
            if self._postings:
                parts, wanted = [found], to_bitmap(part)
                for at, posting in self._postings:
                    having = to_array(posting & wanted)
                    parts.append(Occurrences(np.full(len(having), at), having, np.ones(len(having))))
                    check()
                found = Occurrences(*map(np.concatenate, zip(*parts, strict=True)))
            yield part, found

    def _parts(self, numbers: Array, lookups: list[_Lookup], check: Check) -> Iterator[Array]:
        records = sum(int(each.text.layers.having.items[each.codes].sum()) for each in lookups)
        records += sum(len(posting) for _, posting in self._postings)
        count = records * (numbers[-1] + 1 - numbers[0]) // (self._end * RECORDS_TOGETHER) + 1
        return chunks(numbers, check, -(-len(numbers) // count))


def _combined(lookups: list[_Lookup], numbers: Array, check: Check) -> Occurrences:
    """One record for each name and each document that has it in a searched field. Frequencies are weighted by field."""
    parts = [(np.empty(0, np.intp), np.empty(0, np.intp), np.empty(0))]
    is_scoped = not all(lookup.is_searched.all() for lookup in lookups)
    for text, codes, names, is_searched in lookups:
        for found in text.layers.find(codes, names << 1 | is_searched if is_scoped else names, numbers, check):
            with np.errstate(all="ignore"):
                parts.append((*found[:2], np.multiply(text.field.weight, found.frequencies, dtype=np.float64)))
    found = Occurrences(*map(np.concatenate, zip(*parts, strict=True)))
    if not len(found.terms) or (not is_scoped and sum([len(lookup.codes) for lookup in lookups]) <= 1):
        return found
    keys = (found.terms >> 1 if is_scoped else found.terms) << NUMBER_BITS | found.numbers
    order = keys.argsort(kind="stable")
    keys, frequencies = keys[order], found.frequencies[order]
    if not (is_first := np.concatenate([[True], keys[1:] > keys[:-1]])).all():
        keys, frequencies = keys[is_first], np.bincount(is_first.cumsum() - 1, frequencies)
    if is_scoped:
        is_kept = np.bincount(is_first.cumsum() - 1, found.terms[order] & 1) > 0
        keys, frequencies = keys[is_kept], frequencies[is_kept]
    return Occurrences(keys >> NUMBER_BITS, keys & NUMBER_MASK, frequencies)


@dataclass(eq=False)
class Selection:
    """A selection, which is valid until its index changes.

    Attributes:
        distances: by alias, the distances that vector queries yield.
        root: the evaluated query.
        document_scores: returns the scores of an index with a SCORE_FIELD.
    """

    numbers: BitMap
    distances: dict[bytes, dict[int, float]]
    statistics: Statistics
    scorer: str
    terms: QueryTerms
    root: Operand
    document_scores: Callable[[Array], Array] | None

    def matched_terms(self, number: int, check: Check) -> set[bytes]:
        """The terms of a selected document by which it matches the query."""
        clauses = [each for each in self.root.clauses if each.numbers is None or number in each.numbers]
        found: set[bytes] = set()
        for text in self.terms.texts:
            if terms := text.terms_of(number):
                found.update(*[clause.names.keys() & terms for clause in clauses if text in clause.fields])
                check()
        return found

    def by_score(self, check: Check, statistics: Statistics | None = None) -> list[Order]:
        """The order from the highest score down. The default `statistics` are the index's."""
        if not self.statistics.has_terms:
            return [Order(partial(self._factors, check=check), descending=True)] if self._is_by_factor else []
        if not self.terms.names:
            return []
        statistics = statistics or self.statistics
        rarities = np.array([scoring.rarity(name, statistics, self.scorer) for name in self.terms.names])
        return [Order(partial(self._scores, rarities, statistics, check), descending=True)]

    def by_distance(self, alias: bytes, *, descending: bool = False) -> Order:
        distances = self.distances[alias]
        return Order(lambda numbers: np.array([distances.get(each, np.nan) for each in numbers.tolist()]), descending)

    def score(self, evidence: Evidence, check: Check) -> float:
        """The score by the index's own statistics."""
        check()  # a document can have thousands of a query's terms
        return scoring.score(evidence, self.statistics, self.scorer)

    def evidence(self, numbers: Sequence[int], check: Check) -> list[Evidence]:
        """The evidence of each of `numbers`, which must be selected."""
        if self._is_by_factor and len(numbers):
            ascending = to_array(BitMap(numbers))
            scores = self._factors(ascending, check)[ascending.searchsorted(numbers)].tolist()
            return [Evidence(factor=score) for chunk in in_chunks(scores, check) for score in chunk]
        hits: dict[int, list[tuple[bytes, float, float]]] = {}
        lengths: dict[int, float] = {}
        factors: dict[int, float] = {}
        if self.terms.names and len(numbers):
            for part, found, weights in self._hits(to_array(BitMap(numbers)), check):
                lengths.update(zip(part.tolist(), self._lengths(part).tolist(), strict=True))
                factors.update(zip(part.tolist(), self._factors(part, check).tolist(), strict=True))
                rows = zip(*[each.tolist() for each in (*found, weights)], strict=True)
                for chunk in in_chunks(rows, check):
                    for name, number, frequency, weight in chunk:
                        hits.setdefault(number, []).append((self.terms.names[name], weight, frequency))
        return [
            Evidence(lengths[number], tuple(hits[number]), factors[number])
            if number in hits and factors[number]
            else Evidence()
            for chunk in in_chunks(numbers, check)
            for number in chunk
        ]

    def _scores(self, rarities: Array, statistics: Statistics, check: Check, numbers: Array) -> Array:
        """Equals `scoring.score` to the last bit, because it adds the same shares in the same order."""
        scores = []
        for part, found, weights in self._hits(numbers, check):
            factors = self._factors(part, check)
            with np.errstate(all="ignore"):
                lengths, rarity = self._lengths(found.numbers), rarities.take(found.terms)
                shares = scoring.share(weights, rarity, found.frequencies, lengths, statistics, self.scorer)
                totals = np.bincount(found.numbers, shares, part[-1] + 1).take(part) * statistics.document_score
                totals *= factors
            totals[np.isnan(totals)] = 0.0
            scores.append(totals)
        return np.concatenate(scores)

    @property
    def _is_by_factor(self) -> bool:
        return not self.statistics.has_terms and (self.scorer == "DISMAX" or self.document_scores is not None)

    def _factors(self, numbers: Array, check: Check) -> Array:
        if self.scorer == "DISMAX":
            parts = self.terms.occurrences(numbers, check)
            return np.concatenate([self._dismax(self.root, part, found, check) for part, found in parts])
        factors = self.document_scores(numbers) if self.document_scores else np.ones(len(numbers))
        if not self.statistics.has_terms:
            return factors
        if self.scorer in ("TFIDF", "TFIDF.DOCNORM"):
            norms = self._peaks.of(numbers, check) if self.scorer == "TFIDF" else self._lengths(numbers)
            with np.errstate(all="ignore"):
                factors = np.where(norms > 0, factors / norms, 0.0)
        if self.scorer != "BM25STD" and len(self.root.parts) > 1:
            factors = factors / penalties(self.terms.texts, self.root.parts, numbers, check)
        return factors

    def _dismax(self, operand: Operand, numbers: Array, found: Occurrences, check: Check) -> Array:
        """The weighted frequencies, of which an intersection takes the sum, and anything else the maximum."""
        if operand.parts:
            parts = (self._dismax(part, numbers, found, check) for part in operand.parts)
            return reduce(np.maximum if operand.is_union else np.add, parts)
        best = np.zeros(len(numbers))
        for clause in operand.clauses:
            at, weights = self._counted(clause, numbers, found)
            with np.errstate(all="ignore"):
                np.fmax.at(best, numbers.searchsorted(found.numbers[at]), weights * found.frequencies[at])
            check()
        return best

    @cached_property
    def _peaks(self) -> PeakFrequencies:
        return PeakFrequencies(self.terms.texts)

    def _hits(self, numbers: Array, check: Check) -> Iterator[tuple[Array, Occurrences, Array]]:
        """Yields `numbers` in parts, each with those of its records that count, and their weights."""
        for part, found in self.terms.occurrences(numbers, check):
            weights = np.zeros(len(found.terms))
            for clause in [clause for clause in self.terms.clauses if clause.names]:
                at, weight = self._counted(clause, part, found)
                with np.errstate(all="ignore"):
                    weights[at] += weight
                check()
            if not (is_hit := (weights != 0) & (found.frequencies != 0)).all():
                found, weights = Occurrences(*[each[is_hit] for each in found]), weights[is_hit]
            yield part, found, weights

    def _counted(self, clause: Clause, part: Array, found: Occurrences) -> tuple[Array | slice, Array]:
        """Which of the records of `part` are those of a clause, and the weight with which they count in it."""
        names, weight = self.terms.clauses[clause], np.array(clause.weight)
        at = spans(found.terms.searchsorted(names), found.terms.searchsorted(names, "right"))
        if clause.numbers is not None and not self.numbers.issubset(clause.numbers):
            is_counted = mask(to_array(clause.numbers & BitMap(range(part[0], part[-1] + 1))), part[-1] + 1)
            weight = np.where(is_counted[found.numbers[at]], weight, 0.0)
        return at, weight

    def _lengths(self, numbers: Array) -> Array:
        total = np.zeros(len(numbers))
        with np.errstate(all="ignore"):
            for text in self.terms.texts:
                total += np.multiply(text.field.weight, text.lengths.items.take(numbers), dtype=np.float64)
        return total
