"""Index definitions, as FT.CREATE and FT.ALTER declare them.

Definitions are stored as MessagePack maps with these attribute names, so an attribute is never renamed, and a new one
needs a new cluster version. Its default is UNSET, so that other definitions keep their encoding.
"""

from __future__ import annotations

from collections.abc import KeysView
from functools import cached_property
from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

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


class Definition(msgspec.Struct, frozen=True, kw_only=True, cache_hash=True, dict=True):
    """An index definition. Equal definitions yield equal indexes.

    Attributes:
        stopwords: None for the default list.
        score_field: the hash field or JSON path whose number replaces `score` for a document.
        filter: the expression that a document must satisfy, and `filter_reads` the properties that it uses.
        no_highlight: NOHL, which forbids HIGHLIGHT and SUMMARIZE.
        scanned_fields: if the latest changes had SKIPINITIALSCAN, the number of fields before them.
    """

    name: bytes
    on_json: bool = False
    prefixes: tuple[bytes, ...] = (b"",)
    fields: tuple[AnyField, ...]
    language: str = "english"
    score: float = 1.0
    stopwords: tuple[bytes, ...] | None = None
    score_field: bytes | UnsetType = UNSET
    filter: bytes | UnsetType = UNSET
    filter_reads: tuple[bytes, ...] | UnsetType = UNSET
    no_highlight: bool | UnsetType = UNSET
    scanned_fields: int | UnsetType = UNSET

    @cached_property
    def identifiers(self) -> list[bytes]:
        """The hash fields or JSON paths that an index reads."""
        others = [name for name in self.filter_reads or () if self.field_named(name) is None]
        others += [self.score_field] if self.score_field else []
        return [*(field.identifier for field in self.fields), *others]

    @cached_property
    def identifier_set(self) -> KeysView[bytes]:
        """The `identifiers`. Its intersection with the keys of a dict iterates over the smaller of the two."""
        return dict.fromkeys(self.identifiers).keys()

    @cached_property
    def by_name(self) -> dict[bytes, AnyField]:
        return {field.name: field for field in self.fields}

    def extends(self, earlier: Definition) -> bool:
        """Whether this is `earlier` with further fields."""
        shortened = replace(self, fields=self.fields[: len(earlier.fields)], scanned_fields=earlier.scanned_fields)
        return len(earlier.fields) < len(self.fields) and shortened == earlier

    def extends_without_scan(self, earlier: Definition) -> bool:
        """Whether this is `earlier` with only fields that FT.ALTER SKIPINITIALSCAN has added."""
        return self.scanned_fields is not UNSET and self.scanned_fields <= len(earlier.fields) and self.extends(earlier)

    def field_named(self, name: bytes) -> AnyField | None:
        return self.by_name.get(name)
