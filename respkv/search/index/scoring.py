"""Computes a document's score from its evidence and the statistics of the index.

The *evidence* is what the score needs to know about one document, and the *statistics* are what it needs to know about
all documents. The statistics of several shards can be combined, so a score does not depend on where documents live.

A score is the sum of the *shares* of the query's terms and tags, times a *factor* that needs no statistics. The
formulas are those of Redis. BM25STD is Okapi BM25 (Robertson and Zaragoza, "The Probabilistic Relevance Framework: BM25
and Beyond", 2009, section 3.4).
"""

from __future__ import annotations

import math
from collections import Counter
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec

from respkv.search.words import unsupported

_K1: Final = 1.2
_B: Final = 0.75
_K1_SINGLE: Final = 1.2000000476837158  # Redis's BM25 has it in single precision
_ROUNDING: Final = 1 + 1e-6  # more than the relative rounding error of any score
_SCORERS: Final = ("BM25STD", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE")

DEFAULT_SCORER: Final = "BM25STD"
CONSTANT: Final = b"~"
"""The name under which `*`, a range or a circle counts, except in BM25STD. Its rarity is 1."""

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Weight = Annotated[float, msgspec.Meta(ge=0)]


class Evidence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a document has of a query's terms. Lengths and frequencies are multiplied by the weights of the fields.

    Attributes:
        length: the number of the document's terms.
        hits: for each query term that counts, its name in the statistics, its weight and its frequency. They are
            in the order of their distinct names, and no weight or frequency is 0, so equal evidence has one form.
        factor: the number in the SCORE_FIELD, divided by the scorer's norm and distance penalty. For DISMAX it is the
            whole score.
    """

    length: float = 0.0
    hits: tuple[tuple[bytes, float, float], ...] = ()
    factor: float = 1.0


class Statistics(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, dict=True):
    """The counts that scores depend on. They are integers, so that their sums do not depend on the order of shards.

    Attributes:
        document_score: the definition's SCORE, or 1 if the factor replaces it.
        has_terms: whether the score has shares. If not, it is `document_score` times the factor.
        documents: the number of documents in the index.
        lengths: for each TEXT field, its weight and its number of terms in all documents.
        frequencies: for each query term or tag, the number of documents that have it.
    """

    document_score: float = 1.0
    has_terms: bool = False
    documents: _Count = 0
    lengths: tuple[tuple[_Weight, _Count], ...] = ()
    frequencies: dict[bytes, _Count] = {}

    @cached_property
    def total_length(self) -> float:
        return sum([weight * length for weight, length in self.lengths])


def uses_terms(scorer: str) -> bool:
    """Whether a scorer depends on a query's terms. Raises RespError if it is not supported."""
    if scorer.upper() not in _SCORERS:
        raise unsupported(f"SCORER {scorer[:64]}")
    return scorer.upper() != "DOCSCORE"


def combined(parts: list[Statistics]) -> Statistics:
    """The statistics of all shards together."""
    if len(parts) <= 1:
        return parts[0] if parts else Statistics()
    frequencies: Counter[bytes] = Counter()
    for part in parts:
        frequencies.update(part.frequencies)
    by_field = zip(*[part.lengths for part in parts], strict=False)  # FT.ALTER may have reached only some shards
    return Statistics(
        parts[0].document_score,
        any(part.has_terms for part in parts),
        sum(part.documents for part in parts),
        tuple((field[0][0], sum(length for _, length in field)) for field in by_field),
        dict(frequencies),
    )


def score(evidence: Evidence, statistics: Statistics, scorer: str = DEFAULT_SCORER) -> float:
    total, scorer = 0.0 if statistics.has_terms else 1.0, scorer.upper()
    for name, weight, frequency in evidence.hits:
        total += share(weight, rarity(name, statistics, scorer), frequency, evidence.length, statistics, scorer)
    total = total * statistics.document_score * evidence.factor
    return 0.0 if math.isnan(total) else total  # huge weights can overflow


def share(weight: Any, rarity: Any, frequency: Any, length: Any, statistics: Statistics, scorer: str) -> Any:
    """What one term adds to a score. It takes numbers or arrays."""
    total_length = statistics.total_length
    if scorer == "BM25STD":
        saturation = _K1 * (1 - _B + (_B * length * statistics.documents / total_length if total_length else 0))
        return weight * rarity * frequency * (_K1 + 1) / (frequency + saturation)
    if scorer == "BM25":  # Redis's formula has the mean length where the relative length belongs
        saturation = _K1_SINGLE * (1 + total_length / max(statistics.documents, 1)) / 2
        return weight * rarity * frequency / (frequency + saturation)
    return weight * rarity * frequency


def growth_max(part: Statistics, whole: Statistics, scorer: str = DEFAULT_SCORER) -> float:
    """The most by which a document's positive score for `whole` can exceed its score for `part`, as a factor.

    Each term's share grows at most with the term's rarity, and with the change in the mean length of documents.
    """
    terms, scorer = [name for name, having in part.frequencies.items() if having], scorer.upper()
    rarer = max([rarity(name, whole, scorer) / rarity(name, part, scorer) for name in terms], default=1.0)
    own = part.total_length * whole.documents
    length = (whole.total_length * part.documents / own if own else 0.0) or 1.0
    return rarer * max(length if scorer == "BM25STD" else 1 / length, 1.0) * _ROUNDING


def rarities(names: list[bytes], statistics: Statistics, scorer: str) -> list[float]:
    """The `rarity` of each name. The terms of a pattern have few distinct frequencies."""
    counts = [-1 if name == CONSTANT else statistics.frequencies.get(name, 0) for name in names]
    known = {count: rarity(name, statistics, scorer) for count, name in dict(zip(counts, names, strict=True)).items()}
    return list(map(known.__getitem__, counts))


def rarity(name: bytes, statistics: Statistics, scorer: str) -> float:
    having = statistics.frequencies.get(name, 0)  # a term may be newer than the statistics
    if scorer == "BM25STD":
        return math.log(1 + (statistics.documents - having + 0.5) / (having + 0.5))
    return 1.0 if name == CONSTANT else (1 + (statistics.documents + 1) // max(having, 1)).bit_length() - 1.0
