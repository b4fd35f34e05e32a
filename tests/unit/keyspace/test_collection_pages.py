"""The memory use of collection pages."""

from __future__ import annotations

from sys import getsizeof
from typing import Any

from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.values import HASH
from respkv.storage.record import Record


def size_of(page: Fields) -> int:
    attributes: list[Any] = [getattr(page, name) for name in page.__struct_fields__]
    return sum(getsizeof(value) for value in attributes if value is not None)


def test_a_small_hash_needs_no_more_memory_after_it_is_reloaded() -> None:
    made = Fields(HASH, b"key", {b"field %d" % number: b"value" for number in range(5)})
    read = Fields.load(HASH, b"key", [Record(HASH, 0, made.image())])
    assert read.data == made.data
    assert size_of(read) == size_of(made)
