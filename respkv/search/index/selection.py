"""The documents that a query selects, and their scores."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial, reduce
from typing import Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, checked, in_chunks
from respkv.search.arrays import Array, mask, np, spans, to_array, weighted
from respkv.search.index import scoring
from respkv.search.index.layers import Occurrences
from respkv.search.index.ordering import Order
from respkv.search.index.positions import Clause, Operand, PeakFrequencies, penalties
from respkv.search.index.scoring import Evidence, Statistics
from respkv.search.index.terms import QueryTerms

_SHARES_TOGETHER: Final = 1 << 14  # larger temporary arrays leave the CPU's cache, and cause page faults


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
    _all_hits: tuple[Occurrences, Array] | None = None  # if scoring found them in one part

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
        is_dense = self._name_weights is not None and self.terms.are_dense(len(self.numbers))
        sums = (self._sums_from_columns if is_dense else self._sums_from_records)(statistics, check)
        return [Order(partial(self._scores, sums, statistics, check), descending=True)]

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
        if not self.terms.names or not len(numbers):
            return [Evidence()] * len(numbers)
        names, evidence = self.terms.names, {}
        for part, found, weights in self._hits(to_array(BitMap(numbers, optimize=False)), check):
            hits: dict[int, list[tuple[bytes, float, float]]] = {}
            columns = found.terms.tolist(), weights.tolist(), found.frequencies.tolist()
            for number, name, weight, frequency in zip(checked(found.numbers.tolist(), check), *columns, strict=True):
                hits.setdefault(number, []).append((names[name], weight, frequency))
            lengths, factors = self._lengths(part).tolist(), self._factors(part, check).tolist()
            for number, length, factor in zip(checked(part.tolist(), check), lengths, factors, strict=True):
                is_scored = number in hits and factor
                evidence[number] = Evidence(length, tuple(hits[number]), factor) if is_scored else Evidence()
        return list(map(evidence.__getitem__, numbers))

    def _sums_from_columns(self, statistics: Statistics, check: Check) -> Array:
        """Works like `_sums_from_records`, but scores all documents, which is faster for a few common words."""
        sums, weights = np.zeros(self.terms.end), self._name_weights
        assert weights is not None
        for name, column in self.terms.columns(check):
            rarity = scoring.rarity(self.terms.names[name], statistics, self.scorer)
            for start in range(0, len(sums) if weights[name] else 0, _SHARES_TOGETHER):
                at = slice(start, min(start + _SHARES_TOGETHER, len(sums)))
                with np.errstate(all="ignore"):
                    shares = scoring.share(
                        weights[name], rarity, column[at], self._lengths(at), statistics, self.scorer
                    )
                    if np.isnan(shares).any():  # huge weights must not affect a document without the term
                        shares[column[at] == 0] = 0.0
                    sums[at] += shares
                check()
        return sums

    def _sums_from_records(self, statistics: Statistics, check: Check) -> Array:
        """The sum of the shares by document number. It is undefined for a document that is not selected."""
        rarities = np.array(scoring.rarities(self.terms.names, statistics, self.scorer))
        sums, selected = np.empty(self.terms.end), to_array(self.numbers)
        sums[selected] = 0.0
        for part, found, weights in self._hits(selected, check):
            if len(part) == len(selected):
                self._all_hits = found, weights
            for start in range(0, len(weights), _SHARES_TOGETHER):
                names, numbers, times, weight = (each[start : start + _SHARES_TOGETHER] for each in (*found, weights))
                with np.errstate(all="ignore"):
                    shares = scoring.share(
                        weight, rarities[names], times, self._lengths(numbers), statistics, self.scorer
                    )
                    np.add.at(sums, numbers, shares)
        return sums

    def _scores(self, sums: Array, statistics: Statistics, check: Check, numbers: Array) -> Array:
        """Equals `scoring.score` to the last bit, because it adds the same shares in the same order."""
        factors, scores = self._factors(numbers, check), sums.take(numbers)
        with np.errstate(all="ignore"):
            scores *= statistics.document_score
            scores *= factors
        scores[np.isnan(scores)] = 0.0
        return scores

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
        if self._all_hits is not None:
            found, weights = self._all_hits
            is_wanted = mask(numbers, self.terms.end)[found.numbers]
            yield numbers, found.where(is_wanted), weights[is_wanted]
            return
        for part, found in self.terms.occurrences(numbers, check):
            weights = self._weights(part, found, check)
            if self._may_have_zero_weights:
                is_hit = np.logical_and(weights, found.frequencies)
                yield part, found.where(is_hit), weights[is_hit]
            else:
                yield part, found, weights

    @property
    def _may_have_zero_weights(self) -> bool:
        weights = [clause.weight for clause in self.terms.clauses] + [text.field.weight for text in self.terms.texts]
        return self._name_weights is None or 0 in weights

    def _weights(self, part: Array, found: Occurrences, check: Check) -> Array:
        """For each record of `part`, the sum of its weights in all clauses."""
        if self._name_weights is not None:
            return self._name_weights.take(found.terms)
        weights = np.zeros(len(found.terms))
        for clause in self.terms.clauses:
            at, weight = self._counted(clause, part, found)
            with np.errstate(all="ignore"):
                weights[at] += weight
            check()
        return weights

    @cached_property
    def _name_weights(self) -> Array | None:
        """For each name, the sum of its weights in all clauses. None if that depends on the document."""
        if any(map(self._is_partial, self.terms.clauses)):
            return None
        weights = [0.0] * len(self.terms.names)
        for clause, names in self.terms.clauses.items():
            for at in names:
                weights[at] += clause.weight
        return np.array(weights)

    def _is_partial(self, clause: Clause) -> bool:
        """Whether a clause does not count for some of the selected documents."""
        return clause.numbers is not None and not self.numbers.issubset(clause.numbers)

    def _counted(self, clause: Clause, part: Array, found: Occurrences) -> tuple[Array | slice, Array]:
        """Which of the records of `part` are those of a clause, and the weight with which they count in it."""
        names, weight = self.terms.clauses[clause], np.array(clause.weight)
        at = spans(found.terms.searchsorted(names), found.terms.searchsorted(names, "right"))
        if clause.numbers is not None and self._is_partial(clause):
            is_counted = mask(to_array(clause.numbers & BitMap(range(part[0], part[-1] + 1))), part[-1] + 1)
            weight = np.where(is_counted[found.numbers[at]], weight, 0.0)
        return at, weight

    def _lengths(self, numbers: Array | slice) -> Array:
        total = np.zeros(numbers.stop - numbers.start if isinstance(numbers, slice) else len(numbers))
        with np.errstate(all="ignore"):
            for text in self.terms.texts:
                if text.length:
                    total += weighted(text.lengths.items[numbers], text.field.weight)
        return total
