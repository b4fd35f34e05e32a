"""Splits a large value into a small DUMP payload with its start, and commands of a bounded size that add the rest."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from respkv.commands.streams.stream_ids import format_id
from respkv.keyspace import rdb
from respkv.keyspace.values import HASH, LIST, SET, SORTED_SET, STREAM, STRING

LARGE_BYTES: Final = 256 << 10
_ARGUMENTS_MAX: Final = 1000
ADDING: Final = {LIST: "RPUSH", SET: "SADD", HASH: "HSET", SORTED_SET: "ZADD"}

Command = Sequence[Any]
Split = tuple[bytes | Command, Iterator[Command]]
"""The payload or command that creates the key, and the commands that add the rest."""


def split_string(name: bytes, value: rdb.Value) -> Split:
    return rdb.dump(STRING, b""), iter([("SET", name, value.content)])  # a plain SET is replicated in chunks


def split_stream(name: bytes, value: rdb.Value) -> Split:
    (last_id, *numbers), entries, rows = value.content
    head = [entries[0][0] if entries else last_id, *numbers]
    return rdb.dump(STREAM, [head, entries[:1], rows]), _rest_of_stream(name, value.content)


def split_items(name: bytes, value: rdb.Value) -> Split:
    """Splits a value of one of the types in `ADDING`."""
    kind, content = value.type, value.content
    items = list(content.items()) if isinstance(content, dict) else content
    rows = [(score, member) for member, score in items] if kind == SORTED_SET else items
    if kind in (LIST, SET):
        rows = [(item,) for item in items]
    rest = chain(in_batches((ADDING[kind], name), rows[1:]), expiring_fields(name, value.expiries))
    return rdb.dump(kind, items[:1]), rest


def in_batches(head: Command, rows: Iterable[Sequence[Any]]) -> Iterator[Command]:
    """Yields commands of a bounded size that consist of `head` and some of the `rows`. A row ends with bytes."""
    words: list[Any] = []
    size = 0
    for row in rows:
        words += row
        size += len(row[-1])
        if len(words) >= _ARGUMENTS_MAX or size >= LARGE_BYTES:
            yield *head, *words
            words, size = [], 0
    if words:
        yield *head, *words


def expiring_fields(name: bytes, expiries: dict[bytes, int]) -> Iterator[Command]:
    return (("HPEXPIREAT", name, at_ms, "FIELDS", 1, field) for field, at_ms in expiries.items())


def _rest_of_stream(name: bytes, content: Any) -> Iterator[Command]:
    (last_id, _, added, _), entries, _ = content
    for entry_id, fields in entries[1:]:
        yield "XADD", name, format_id(entry_id), *fields
    yield "XSETID", name, format_id(last_id), "ENTRIESADDED", added
