"""OBJECT ENCODING of collections: how Redis 7.0 would keep them.

| type       | small    | large     | it is large with                                                      |
| ---------- | -------- | --------- | --------------------------------------------------------------------- |
| hash       | listpack | hashtable | more than `hash_items`, or a field or value longer than `hash_bytes`  |
| set        | intset   | hashtable | more than `set_items`, or a member that is no integer of 64 bits      |
| sorted set | listpack | skiplist  | more than `sorted_set_items`, or one longer than `sorted_set_bytes`   |

Redis never goes back to the small one, whatever is removed. Nor do we, as long as the collection is in memory.
A HyperLogLog is sparse up to `hyperloglog_bytes`, which does not show there.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile
from typing import Any, Final, NamedTuple, Protocol

from respkv.keyspace.collections.pages import Page
from respkv.keyspace.values import HASH, SET, SORTED_SET, STREAM

_INTEGER_BYTES_MAX: Final = 20
_NAMES: Final = {HASH: ("listpack", "hashtable"), SET: ("intset", "hashtable"), SORTED_SET: ("listpack", "skiplist")}


LIMITS: Final = (
    "hash-max-listpack-entries",
    "hash-max-listpack-value",
    "set-max-intset-entries",
    "zset-max-listpack-entries",
    "zset-max-listpack-value",
    "stream-node-max-entries",
    "hll-sparse-max-bytes",
)
"""Redis's parameters for the fields of `Encodings`."""


class _Collection(Protocol):
    """The part of a `Collection` that determines its encoding."""

    @property
    def type(self) -> int: ...
    @property
    def root(self) -> Page: ...
    def __len__(self) -> int: ...
    def items(self) -> Iterable[tuple[bytes, Any]]: ...


class Encodings(NamedTuple):
    """From where on they are large; see `LIMITS`."""

    hash_items: int = 512
    hash_bytes: int = 64
    set_items: int = 512
    sorted_set_items: int = 128
    sorted_set_bytes: int = 64
    stream_entries: int = 100
    """So many are in one part of a stream, of which `XTRIM ... ~` removes whole ones; 0: any number."""
    hyperloglog_bytes: int = 3000

    def of(self, collection: _Collection) -> str:
        if collection.type not in _NAMES:
            return "stream" if collection.type == STREAM else "quicklist"
        kind, count = collection.type, len(collection)
        is_large = collection.root.was_large or any(
            self.is_large_with(kind, count, field, value) for field, value in collection.items()
        )
        return _NAMES[kind][is_large]

    def as_intset(self, members: Iterable[bytes], count: int) -> list[bytes] | None:
        """The `count` members in ascending order if Redis would keep them as an intset, otherwise None."""
        if count > self.set_items:
            return None
        integers = list(takewhile(_is_integer, members))
        return sorted(integers, key=int) if len(integers) == count else None

    def is_large_with(self, record_type: int, count: int, field: bytes, value: Any) -> bool:
        """Whether a collection of `count` items is large if this is one of them."""
        if record_type == HASH:
            return count > self.hash_items or len(field) > self.hash_bytes or len(value) > self.hash_bytes
        if record_type == SET:
            return count > self.set_items or not _is_integer(field)
        return count > self.sorted_set_items or len(field) > self.sorted_set_bytes


def _is_integer(text: bytes) -> bool:
    """Whether it is how an integer of 64 bits is written."""
    if len(text) > _INTEGER_BYTES_MAX or not text.removeprefix(b"-").isdigit():
        return False
    number = int(text)
    return -(1 << 63) <= number < 1 << 63 and b"%d" % number == text
