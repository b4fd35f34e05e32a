"""The documents that a query selects, and their order by score."""

from __future__ import annotations

from dataclasses import dataclass, field

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.index.keys import Keys
from respkv.search.index.scoring import Evidence, Statistics, score
from respkv.search.index.text import TextIndex


@dataclass(slots=True)
class Clause:
    """A part of a query that adds to the score.

    Attributes:
        names: the name in the statistics of each term to count. Terms with one name count as one term.
        numbers: the documents for which the clause counts.
    """

    fields: list[TextIndex]
    names: dict[bytes, bytes]
    weight: float
    numbers: BitMap


@dataclass(slots=True)
class Selection:
    """A selection, which is valid until its index changes.

    Attributes:
        distances: by alias, the distances that vector queries yield.
    """

    numbers: BitMap
    distances: dict[bytes, dict[int, float]]
    statistics: Statistics
    _keys: Keys
    _texts: list[TextIndex]
    _clauses: list[Clause] = field(default_factory=list)
    _terms: set[bytes] = field(init=False)

    def __post_init__(self) -> None:
        self._terms = {term for clause in self._clauses for term in clause.names}

    def evidence(self, number: int) -> Evidence:
        if not self._clauses:
            return Evidence()
        counts = {text: self._counts(text, number) for text in self._texts}
        hits: dict[bytes, tuple[bytes, float, float]] = {}
        for clause in self._clauses:
            if number not in clause.numbers:
                continue
            frequencies: dict[bytes, float] = {}
            for text in clause.fields:
                # In order, so that the sum of floats is the same on every node.
                for term in sorted(counts[text].keys() & clause.names.keys()):
                    name = clause.names[term]
                    frequencies[name] = frequencies.get(name, 0.0) + text.field.weight * counts[text][term]
            for name, frequency in frequencies.items():
                if clause.weight and frequency:
                    hits[name] = name, clause.weight + (hits[name][1] if name in hits else 0.0), frequency
        if not hits:
            return Evidence()
        length = sum([text.field.weight * text.length_of(number) for text in self._texts], 0.0)
        return Evidence(length, tuple(sorted(hits.values())))

    def _counts(self, text: TextIndex, number: int) -> dict[bytes, int]:
        """How often a document has each term of the query in one field."""
        counts: dict[bytes, int] = {}
        for term in filter(self._terms.__contains__, text.terms_of(number)):
            counts[term] = counts.get(term, 0) + 1
        return counts

    def best(self, count: int, check: Check, statistics: Statistics | None = None) -> list[int]:
        """The `count` documents with the highest scores, ties by key. The default `statistics` are the index's."""
        if count <= 0:
            return []
        if not self._clauses:
            return self._keys.first(self.numbers, count, check)

        def score_of(number: int) -> float:
            check()  # the cost depends on the length of the document
            return score(self.evidence(number), statistics or self.statistics)

        return self._keys.first_by(self.numbers, score_of, count, check, descending=True)
