"""The page cache's accounting is close to the memory that its pages really use, for every type and shape."""

from __future__ import annotations

import json
import tracemalloc
from collections.abc import Callable, Iterator
from sys import getsizeof
from typing import Any

import pytest

from respkv.keyspace.collections import field_pages
from respkv.replies.reply import RespError
from tests.support.one_shard import OneShard


def allocated_bytes(*roots: object) -> int:
    """The size of all objects that are reachable from `roots`, with the allocator's padding."""
    seen, left, total = set(), list(roots), 0
    while left:
        each: Any = left.pop()
        if id(each) in seen or isinstance(each, type):
            continue
        seen.add(id(each))
        total += -(-getsizeof(each) // 16) * 16
        if isinstance(each, dict):
            left += *each, *each.values()
        elif isinstance(each, list | tuple):
            left += each
        else:
            names = getattr(each, "__struct_fields__", None) or getattr(each, "__slots__", ())
            left += [getattr(each, name) for name in names]
    return total


def words(form: str, items: list[str]) -> str:
    return " ".join(map(form.format, items))


def document(items: list[str]) -> Iterator[str]:
    yield "JSON.SET KEY $ [] NX"
    yield "JSON.ARRAPPEND KEY $ " + " ".join(
        json.dumps({"id": 1000, "tags": [item]}).replace(" ", "") for item in items
    )


def pending(items: list[str]) -> Iterator[str]:
    if not int(items[0]):
        yield from (f"XGROUP CREATE KEY {group} 0 MKSTREAM" for group in "gh")
    yield from (f"XADD KEY * job {item}" for item in items)
    yield from (f"XREADGROUP GROUP {group} worker{int(items[0])} STREAMS KEY >" for group in "gh")


# The commands that add some items, and those that decode all pages and build what is derived from them.
TYPES: dict[str, tuple[Callable[[list[str]], Any], list[str]]] = {
    "list": (lambda items: ["RPUSH KEY " + words("{}", items)], ["LPOS KEY none"]),
    "set": (lambda items: ["SADD KEY " + words("{}", items)], ["SMEMBERS KEY", "SRANDMEMBER KEY"]),
    "hash": (lambda items: ["HSET KEY " + words("KEY{0} {0}", items)], ["HVALS KEY", "HRANDFIELD KEY"]),
    "expiring fields": (
        lambda items: [f"HSETEX KEY EX 99 FIELDS {len(items)} " + words("KEY{0} {0}", items)],
        ["HVALS KEY"],
    ),
    "sorted set": (lambda items: ["ZADD KEY " + words("{0} {0}", items)], ["ZRANGE KEY 0 -1", "ZUNION 1 KEY"]),
    "stream": (lambda items: [f"XADD KEY * job {item}" for item in items], ["XRANGE KEY - +"]),
    "wide stream": (lambda items: [f"XADD KEY * job {item}" + " name 123" * 20 for item in items], ["XRANGE KEY - +"]),
    "pending entries": (pending, ["XPENDING KEY g", "XPENDING KEY h"]),
    "document": (document, ["JSON.ARRLEN KEY $"]),
}
# The key length, the number of keys, the writes per key, the items per write and their length.
SHAPES = {
    "tiny collections": (8, 30, 1, 1, 4),
    "long keys": (2000, 5, 1, 1, 4),
    "grown by deltas": (8, 2, 7, 20, 4),
    "tiny items": (8, 1, 4, 200, 4),
    "large items": (8, 1, 6, 5, 3000),
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("kind", TYPES)
def test_the_accounting_is_close_to_the_allocated_memory(shard: OneShard, kind: str, shape: str) -> None:
    (write, reads), (key_bytes, keys, writes, items, item_bytes), cache = TYPES[kind], SHAPES[shape], shard.db.pages

    def ratio_after(lines: Any) -> float:
        for line in lines:
            for key in range(keys):
                assert not isinstance(shard(line.replace("KEY", str(key).zfill(key_bytes))), RespError)
        return cache.used_bytes / allocated_bytes(cache._newer, cache._older)

    parts = ([str(part * items + at).zfill(item_bytes) for at in range(items)] for part in range(writes))
    written = ratio_after(line for part in parts for line in write(part))
    cache.clear()
    roots_only = ratio_after(["MEMORY USAGE KEY"])
    decoded = ratio_after(reads)
    assert all(0.8 < ratio < 2 for ratio in (written, roots_only, decoded)), (written, roots_only, decoded)


def test_long_field_names_are_not_interned(shard: OneShard) -> None:
    shard([b"HSET", b"key", b"f" * 1000, b"value"])
    assert b"f" * 1000 not in field_pages._names


def test_a_cached_document_has_no_spare_capacity(shard: OneShard) -> None:
    """`getsizeof` does not show it."""
    tracemalloc.start()
    try:
        shard(f'JSON.SET key $ "{"x" * 100_000}"')
        counted_bytes, before = shard.db.pages.used_bytes, tracemalloc.get_traced_memory()[0]
        shard.db.pages.drop(b"key")
        assert before - tracemalloc.get_traced_memory()[0] == pytest.approx(counted_bytes, rel=0.1)
    finally:
        tracemalloc.stop()
