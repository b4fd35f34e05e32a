"""How each data type is imported and compared."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from respkv.admin.transfer import large
from respkv.admin.transfer.bloom_filters import is_same_filter, split_filter
from respkv.admin.transfer.canonical import canonical_document, canonical_stream, canonical_string
from respkv.admin.transfer.pipeline import Pipeline
from respkv.admin.transfer.splitting import Split, split_items, split_stream, split_string
from respkv.keyspace import rdb
from respkv.keyspace.values import BLOOM, HASH, JSON, LIST, SET, SORTED_SET, STREAM, STRING, TypeTable


class TransferType(NamedTuple):
    """The functions for one data type.

    Attributes:
        split: splits the large value of a key; None if one RESTORE must write it.
        is_same_large: compares the large value of a key at the source and the target; None if only DUMP can read it.
        canonical: returns the canonical form of `rdb.Value.content`.
    """

    split: Callable[[bytes, rdb.Value], Split] | None
    is_same_large: Callable[[Pipeline, Pipeline, bytes], bool] | None
    canonical: Callable[[Any], Any]


TRANSFER_TYPES: Final = TypeTable({
    STRING: TransferType(split_string, large.is_same_string, canonical_string),
    LIST: TransferType(split_items, large.is_same_list, list),
    SET: TransferType(split_items, large.is_same_set, sorted),
    SORTED_SET: TransferType(split_items, large.is_same_sorted_set, dict),
    HASH: TransferType(split_items, large.is_same_hash, dict),
    STREAM: TransferType(split_stream, large.is_same_stream, canonical_stream),
    JSON: TransferType(None, None, canonical_document),
    BLOOM: TransferType(split_filter, is_same_filter, tuple),
})  # fmt: skip
