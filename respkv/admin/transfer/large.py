"""Compares a large value on two servers in chunks.

A DUMP of such a value would block writers, and fails if it takes too long.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from respkv.admin.client import as_dict
from respkv.admin.transfer.pipeline import Pipeline, checked
from respkv.errors import is_unknown_command

_ITEMS: Final = 1000
_STRING_BYTES: Final = 1 << 20
_LENGTHS: Final = {
    b"string": "STRLEN",
    b"list": "LLEN",
    b"set": "SCARD",
    b"hash": "HLEN",
    b"zset": "ZCARD",
    b"stream": "XLEN",
}
_GROUP: Final = (b"name", b"pending", b"last-delivered-id")

Command = Sequence[Any]


def call_both(source: Pipeline, target: Pipeline, commands: Sequence[Command]) -> tuple[list[Any], list[Any]]:
    """Sends the commands to both servers concurrently, and returns the replies of each."""
    for server in (source, target):
        server.send_all(commands)
    return source.replies(len(commands)), target.replies(len(commands))


def is_same_value(source: Pipeline, target: Pipeline, name: bytes, their_kind: bytes, kind: bytes) -> bool:
    """Whether key `name` has the same value on both servers. Raises ClientError.

    `their_kind` is the source's reply to TYPE, and `kind` the target's.
    """
    if their_kind != kind:
        return False
    lengths, others = call_both(source, target, [(_LENGTHS[kind], name)])
    length = checked(lengths[0])
    if length != checked(others[0]):
        return False
    match kind:
        case b"set" | b"hash":
            batches = source.scan(["SSCAN" if kind == b"set" else "HSCAN", name], "COUNT", _ITEMS)
            return all(_has(target, name, kind, items, source) for items in batches if items)
        case b"stream":
            return _is_same_stream(source, target, name)
    size = _STRING_BYTES if kind == b"string" else _ITEMS
    ranges = ((start, start + size - 1) for start in range(0, length, size))
    return all(_is_same_range(source, target, name, kind, each) for each in ranges)


def _is_same_range(source: Pipeline, target: Pipeline, name: bytes, kind: bytes, ends: tuple[int, int]) -> bool:
    if kind == b"zset":
        theirs, ours = call_both(source, target, [("ZRANGE", name, *ends, "WITHSCORES")])
        return _scores(checked(theirs[0])) == _scores(checked(ours[0]))
    theirs, ours = call_both(source, target, [("GETRANGE" if kind == b"string" else "LRANGE", name, *ends)])
    return bool(checked(theirs[0]) == checked(ours[0]))


def _scores(words: list[bytes]) -> list[tuple[bytes, float]]:
    """Parses a WITHSCORES reply, because servers format the same number differently."""
    return list(zip(words[::2], map(float, words[1::2]), strict=True))


def _has(target: Pipeline, name: bytes, kind: bytes, items: list[bytes], source: Pipeline) -> bool:
    if kind == b"set":
        return all(target.checked([("SISMEMBER", name, item) for item in items]))
    fields = items[::2]
    if target.checked([("HMGET", name, *fields)])[0] != items[1::2]:
        return False
    theirs, ours = call_both(source, target, [("HPEXPIRETIME", name, "FIELDS", len(fields), *fields)])
    return bool(_expiries(theirs[0], len(fields)) == _expiries(ours[0], len(fields)))


def _expiries(reply: Any, count: int) -> Any:
    """Returns the field expiries in an HPEXPIRETIME reply. On a server without that command, no field expires."""
    return [-1] * count if is_unknown_command(reply) else checked(reply)


def _is_same_stream(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    theirs, ours = call_both(source, target, [("XINFO", "STREAM", name), ("XINFO", "GROUPS", name)])
    if as_dict(checked(theirs[0]))[b"last-generated-id"] != as_dict(checked(ours[0]))[b"last-generated-id"]:
        return False
    groups = [_group(group) for group in checked(theirs[1])]
    if sorted(groups) != sorted(map(_group, checked(ours[1]))):
        return False
    pending = [("XPENDING", name, group[0]) for group in groups]
    theirs, ours = call_both(source, target, pending)
    if list(map(checked, theirs)) != list(map(checked, ours)):
        return False
    start = b"-"
    while True:
        theirs, ours = call_both(source, target, [("XRANGE", name, start, "+", "COUNT", _ITEMS)])
        entries = checked(theirs[0])
        if entries != checked(ours[0]):
            return False
        if len(entries) < _ITEMS:
            return True
        start = entries[-1][0]  # inclusive, because exclusive ranges need Redis 6.2


def _group(words: list[Any]) -> tuple[Any, ...]:
    found = as_dict(words)
    return tuple(found[word] for word in _GROUP)
