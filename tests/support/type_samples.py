"""The commands that create, change and read a value of each data type."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from respkv.keyspace.collections.data_types import DATA_TYPES
from respkv.keyspace.values import BLOOM, HASH, JSON, LIST, SET, SORTED_SET, STREAM, STRING

UNKNOWN_TYPE = max(DATA_TYPES) + 1


class Sample(NamedTuple):
    """Each command has the placeholders `{key}`, `{n}` for an item's number from 1 on, and `{text}` for 2 kB of text.

    Attributes:
        add: adds an item.
        change: changes an item. It keeps the value's length if possible, so that a comparison must read the items.
        read: returns all that the other commands write, without using the RDB format.
        create: precedes the first `add`.
        normalize: removes any arbitrary order from a reply of `read`.
    """

    add: str
    change: str
    read: str
    create: str = ""
    normalize: Callable[[Any], Any] = lambda reply: reply

    def filling(self, key: str, count: int) -> list[str]:
        return commands(self.create, key) + [line for n in range(count) for line in commands(self.add, key, n + 1)]


def commands(template: str, key: str, n: int = 0) -> list[str]:
    """Fills in the placeholders of commands that semicolons separate."""
    return list(filter(None, template.format(key=key, n=n, text=Random(n).randbytes(1000).hex()).split(";")))


SAMPLES = {
    STRING: Sample("APPEND {key} {text}", "SETRANGE {key} {n} x", "GET {key}"),
    LIST: Sample("RPUSH {key} {text}", "LSET {key} -{n} x", "LRANGE {key} 0 -1"),
    SET: Sample("SADD {key} {text}", "SREM {key} {text};SADD {key} x{n}", "SMEMBERS {key}", normalize=sorted),
    SORTED_SET: Sample("ZADD {key} {n} {text}", "ZINCRBY {key} 0.5 {text}", "ZRANGE {key} 0 -1 WITHSCORES"),
    HASH: Sample(
        "HSET {key} {n} {text}",
        "HSET {key} {n} x",
        "HGETALL {key}",
        normalize=lambda reply: dict(zip(reply[::2], reply[1::2], strict=True)),
    ),
    STREAM: Sample(
        "XADD {key} {n} field {text}",
        "XREADGROUP GROUP group consumer COUNT 1 STREAMS {key} >",
        "XRANGE {key} - +;XPENDING {key} group",
        create="XGROUP CREATE {key} group 0 MKSTREAM",
    ),
    JSON: Sample(
        'JSON.ARRAPPEND {key} $ "{text}"', "JSON.SET {key} $[-{n}] 0", "JSON.GET {key}", create="JSON.SET {key} $ []"
    ),
    BLOOM: Sample(
        "BF.ADD {key} {n}",
        "BF.ADD {key} x{n}",
        "BF.SCANDUMP {key} 0;BF.SCANDUMP {key} 1;BF.SCANDUMP {key} 1001;BF.SCANDUMP {key} 1000001",
        create="BF.RESERVE {key} 1e-200 8 EXPANSION 2000",  # so many hashes that few items fill many pages
    ),
}
