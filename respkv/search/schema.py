"""Index definitions, as FT.CREATE and FT.ALTER declare them.

Definitions are stored as MessagePack maps with these attribute names, so an attribute is never renamed, and a new one
needs a new cluster version. Its default is UNSET, so that other definitions keep their encoding.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

Metric = Literal["COSINE", "L2", "IP"]
Component = Literal["FLOAT16", "BFLOAT16", "FLOAT32", "FLOAT64", "INT8", "UINT8"]


class Field(msgspec.Struct, frozen=True, kw_only=True, tag_field="type"):
    """One indexed field. `identifier` is a hash field or a JSON path, and `name` is what queries call it."""

    identifier: bytes
    name: bytes
    sortable: bool = False
    unnormalized: bool = False  # UNF: sorting does not fold case
    no_index: bool = False  # for sorting only
    index_missing: bool = False
    index_empty: bool = False
    suffix_trie: bool = False  # only reported by FT.INFO: suffix queries return the same without it


class TagField(Field, frozen=True, kw_only=True, tag="TAG"):
    """Exact strings. A value is split at `separator`, unless that is empty."""

    separator: bytes = b","
    case_sensitive: bool = False


class NumericField(Field, frozen=True, kw_only=True, tag="NUMERIC"):
    """Numbers, compared as doubles."""


class GeoField(Field, frozen=True, kw_only=True, tag="GEO"):
    """Positions on Earth, written as `longitude,latitude`."""


class TextField(Field, frozen=True, kw_only=True, tag="TEXT"):
    """Natural language, split into terms. `weight` multiplies the field's term frequencies."""

    weight: float = 1.0
    no_stem: bool = False


class VectorField(Field, frozen=True, kw_only=True, tag="VECTOR"):
    """Vectors of `dimensions` components. The last four attributes apply only to HNSW."""

    algorithm: Literal["FLAT", "HNSW"]
    component: Component
    dimensions: int
    metric: Metric
    m: int = 16
    ef_construction: int = 200
    ef_runtime: int | None = None  # None: the index chooses
    epsilon: float = 0.01


AnyField = TagField | NumericField | GeoField | TextField | VectorField


class Definition(msgspec.Struct, frozen=True, kw_only=True, cache_hash=True):
    """An index definition. Equal definitions yield equal indexes.

    Attributes:
        stopwords: None for the default list.
        score_field: the hash field or JSON path whose number replaces `score` for a document.
    """

    name: bytes
    on_json: bool = False
    prefixes: tuple[bytes, ...] = (b"",)
    fields: tuple[AnyField, ...]
    language: str = "english"
    score: float = 1.0
    stopwords: tuple[bytes, ...] | None = None
    score_field: bytes | UnsetType = UNSET

    @property
    def identifiers(self) -> list[bytes]:
        """The hash fields or JSON paths that an index reads."""
        return [field.identifier for field in self.fields] + ([self.score_field] if self.score_field else [])

    def field_named(self, name: bytes) -> AnyField | None:
        return next((field for field in self.fields if field.name == name), None)
