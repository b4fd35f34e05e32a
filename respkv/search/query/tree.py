"""The syntax tree of a query, with its parameters substituted and its escapes removed.

A tree names fields but is not checked against a definition; an index does that when it evaluates the tree. Text is
neither case-folded nor stemmed yet. `fields` lists the TEXT fields to search, and is empty for all of them.
"""

from __future__ import annotations

from typing import Literal

import msgspec


class Query(msgspec.Struct, frozen=True):
    """An expression that selects documents."""


class Everything(Query, frozen=True):
    """`*`"""


class And(Query, frozen=True):
    """`a b`"""

    children: tuple[Query, ...]


class Or(Query, frozen=True):
    """`a | b`"""

    children: tuple[Query, ...]


class Not(Query, frozen=True):
    """`-a`"""

    child: Query


class Optional(Query, frozen=True):
    """`~a` selects every document, and raises the score of those that `child` selects."""

    child: Query


class Weighted(Query, frozen=True):
    """`(a) => {$weight: 2}` multiplies the score that `child` contributes."""

    child: Query
    weight: float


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
    """`pre*`, `*suffix` or `*infix*`, as a text term or as one of the values of `Tags`."""

    text: str
    kind: Literal["prefix", "suffix", "infix"]
    fields: tuple[bytes, ...] = ()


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


class Missing(Query, frozen=True):
    """`ismissing(@field)`"""

    field: bytes


class VectorRange(Query, frozen=True):
    """`@field:[VECTOR_RANGE radius $vector]`. If `alias` is set, the results hold the distance under that name."""

    field: bytes
    radius: float
    vector: bytes
    alias: bytes | None = None
    epsilon: float | None = None


class Nearest(Query, frozen=True):
    """`filter=>[KNN count @field $vector AS alias]`, which is valid only as the root."""

    filter: Query
    count: int
    field: bytes
    vector: bytes
    alias: bytes
    ef_runtime: int | None = None
