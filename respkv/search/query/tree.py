"""The syntax tree of a query, with its parameters substituted and its escapes removed.

A tree names fields but is not checked against a definition; an index does that when it evaluates the tree. Text is
neither case-folded nor stemmed yet. `fields` lists the TEXT fields to search, and is empty for all of them. An
operator's `fields` only record the group that it was written in; its words have their own.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

METERS_PER_UNIT: Final = {"m": 1.0, "km": 1000.0, "ft": 0.3048, "mi": 1609.34}


class Query(msgspec.Struct, frozen=True):
    """An expression that selects documents."""


class Everything(Query, frozen=True):
    """`*`"""


class And(Query, frozen=True):
    """`a b`"""

    children: tuple[Query, ...]
    fields: tuple[bytes, ...] = ()


class Or(Query, frozen=True):
    """`a | b`"""

    children: tuple[Query, ...]
    fields: tuple[bytes, ...] = ()


class Not(Query, frozen=True):
    """`-a`"""

    child: Query
    fields: tuple[bytes, ...] = ()


class Optional(Query, frozen=True):
    """`~a` selects every document, and raises the score of those that `child` selects."""

    child: Query
    fields: tuple[bytes, ...] = ()


class Weighted(Query, frozen=True):
    """`(a) => {$weight: 2}` multiplies the score that `child` contributes."""

    child: Query
    weight: float


class Proximity(Query, frozen=True):
    """`(a b) => {$slop: 1; $inorder: true}`: at most `slop` terms lie between the operands, or any number if None.

    As in Redis, it constrains `child` only if that is an `And`, and does not constrain the intersections inside it.
    """

    child: Query
    slop: int | None
    in_order: bool


class Term(Query, frozen=True):
    """`word`, which also matches the terms with the same stem. `text` is one term, even if it has punctuation."""

    text: str
    fields: tuple[bytes, ...] = ()


class Phrase(Query, frozen=True):
    """`"some words"`: adjacent terms in this order, without stemming. `""` matches an empty field.

    `text` keeps its escapes, so that it can be split into terms like the text of a document.
    """

    text: str
    fields: tuple[bytes, ...] = ()


class Affix(Query, frozen=True):
    """`pre*`, `*suffix`, `*infix*`, `w'wi?d*'` or `%fuzzy%`, which stands for the terms or tags that it matches.

    A fuzzy word matches within the Levenshtein `distance`, and is never a tag.
    """

    text: str
    kind: Literal["prefix", "suffix", "infix", "wildcard", "fuzzy"]
    fields: tuple[bytes, ...] = ()
    distance: int = 0


class Tags(Query, frozen=True):
    """`@field:{a | b*}`"""

    field: bytes
    values: tuple[str | Affix, ...]


class Range(Query, frozen=True):
    """`@field:[low (high]`, or a comparison such as `@field>=1`."""

    field: bytes
    low: float
    high: float
    excludes_low: bool = False
    excludes_high: bool = False


class Circle(Query, frozen=True):
    """`@field:[longitude latitude radius unit]`. `unit` is the one that the query used."""

    field: bytes
    longitude: float
    latitude: float
    radius_m: float
    unit: str = "m"


class Missing(Query, frozen=True):
    """`ismissing(@field)`"""

    field: bytes


class Spelling(msgspec.Struct, frozen=True):
    """How a query wrote a vector's parameter and the options of its search, for FT.EXPLAIN."""

    parameter: str = ""
    options: tuple[tuple[str, str], ...] = ()


class VectorRange(Query, frozen=True):
    """`@field:[VECTOR_RANGE radius $vector]`. If `alias` is set, the results hold the distance under that name."""

    field: bytes
    radius: float
    vector: bytes
    alias: bytes | None = None
    epsilon: float | None = None
    spelling: Spelling = Spelling()


class Nearest(Query, frozen=True):
    """`filter=>[KNN count @field $vector AS alias]`, which is valid only as the root."""

    filter: Query
    count: int
    field: bytes
    vector: bytes
    alias: bytes
    ef_runtime: int | None = None
    spelling: Spelling = Spelling()


NOTHING: Final = Not(Everything())


def has_words(query: Query) -> bool:
    """Whether a query searches for text, other than to exclude it."""
    if isinstance(query, And | Or):
        return any(map(has_words, query.children))
    if isinstance(query, Optional | Weighted | Proximity):
        return has_words(query.child)
    return isinstance(query, Term | Phrase | Affix)
