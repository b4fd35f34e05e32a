"""OBJECT ENCODING for collections: the encoding that Redis 7.0 would use.

| type       | small    | large     | large if it has                                                           |
| ---------- | -------- | --------- | ------------------------------------------------------------------------- |
| hash       | listpack | hashtable | more than `hash_items` fields, or a field or value above `hash_bytes`     |
| set        | intset   | hashtable | more than `set_items` members, or one that is not a 64-bit integer        |
| sorted set | listpack | skiplist  | more than `sorted_set_items` members, or one above `sorted_set_bytes`     |

Redis never converts a collection back to the small encoding. Neither do we, as long as the collection stays in memory.
A HyperLogLog is sparse up to `hyperloglog_bytes`; OBJECT ENCODING does not show that.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import takewhile
from typing import Any, Final, NamedTuple, Protocol

from respkv.keyspace.collections.pages import Page
from respkv.keyspace.values import HASH, SET

_match_integer: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}").fullmatch

LIMITS: Final = (
    "hash-max-listpack-entries",
    "hash-max-listpack-value",
    "set-max-intset-entries",
    "zset-max-listpack-entries",
    "zset-max-listpack-value",
    "stream-node-max-entries",
    "hll-sparse-max-bytes",
)
"""The names of the Redis parameters that correspond to the fields of `Encodings`, in order."""


class _Collection(Protocol):
    """The part of a `Collection` that determines its encoding."""

    @property
    def type(self) -> int: ...
    @property
    def encoding_names(self) -> tuple[str, ...]: ...
    @property
    def root(self) -> Page: ...
    def __len__(self) -> int: ...
    def items(self) -> Iterable[tuple[bytes, Any]]: ...


class Encodings(NamedTuple):
    """The thresholds above which Redis uses the large encoding of each type."""

    hash_items: int = 512
    hash_bytes: int = 64
    set_items: int = 512
    sorted_set_items: int = 128
    sorted_set_bytes: int = 64
    stream_entries: int = 100
    """The entries per stream node; 0 means unlimited. `XTRIM ... ~` removes only whole nodes."""
    hyperloglog_bytes: int = 3000

    def of(self, collection: _Collection) -> str:
        """The name that OBJECT ENCODING reports for `collection`."""
        names = collection.encoding_names
        if len(names) == 1:
            return names[0]
        kind, count = collection.type, len(collection)
        is_large = collection.root.was_large or any(
            self.is_large_with(kind, count, field, value) for field, value in collection.items()
        )
        return names[is_large]

    def as_intset(self, members: Iterable[bytes], count: int) -> list[bytes] | None:
        """The `count` members in ascending order if Redis would keep them as an intset, otherwise None."""
        if count > self.set_items:
            return None
        integers = list(takewhile(_match_integer, members))
        if len(integers) < count:
            return None
        integers.sort(key=int)
        return integers if all(map(_is_integer, integers[:1] + integers[-1:])) else None

    def is_large_with(self, record_type: int, count: int, field: bytes, value: Any) -> bool:
        """Whether a collection of `count` items that includes `field` with `value` needs the large encoding. The sizes
        of its other items are not considered."""
        if record_type == HASH:
            return count > self.hash_items or len(field) > self.hash_bytes or len(value) > self.hash_bytes
        if record_type == SET:
            return count > self.set_items or not _is_integer(field)
        return count > self.sorted_set_items or len(field) > self.sorted_set_bytes


def _is_integer(text: bytes) -> bool:
    """Whether `text` is the canonical spelling of a 64-bit integer."""
    return _match_integer(text) is not None and -(1 << 63) <= int(text) < 1 << 63
