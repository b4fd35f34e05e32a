"""Compares a large value on two servers in chunks.

A DUMP of such a value would block writers, and fails if it takes too long. Every function may raise ClientError.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from respkv.admin.client import as_dict
from respkv.admin.transfer.pipeline import Pipeline, checked
from respkv.replies.errors import is_unknown_command

_ITEMS: Final = 1000
_STRING_BYTES: Final = 1 << 20
_GROUP: Final = (b"name", b"pending", b"last-delivered-id")

Command = Sequence[Any]


def call_both(source: Pipeline, target: Pipeline, commands: Sequence[Command]) -> tuple[list[Any], list[Any]]:
    """Sends the commands to both servers concurrently, and returns the replies of each."""
    for server in (source, target):
        server.send_all(commands)
    return source.replies(len(commands)), target.replies(len(commands))


def _common_length(source: Pipeline, target: Pipeline, *command: Any) -> int | None:
    """Returns the length with which both servers reply to `command`, or None if they differ."""
    (theirs,), (ours,) = call_both(source, target, [command])
    return theirs if checked(theirs) == checked(ours) else None


def _has_same_ranges(
    source: Pipeline,
    target: Pipeline,
    length: int | None,
    size: int,
    read: Callable[[int, int], Command],
    parse: Callable[[Any], Any] = lambda reply: reply,
) -> bool:
    """Compares ranges of `size` positions. `read` returns the command for a first and a last position."""
    if length is None:
        return False
    replies = (call_both(source, target, [read(start, start + size - 1)]) for start in range(0, length, size))
    return all(parse(checked(theirs)) == parse(checked(ours)) for (theirs,), (ours,) in replies)


def is_same_string(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    length = _common_length(source, target, "STRLEN", name)
    return _has_same_ranges(source, target, length, _STRING_BYTES, lambda *ends: ("GETRANGE", name, *ends))


def is_same_list(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    length = _common_length(source, target, "LLEN", name)
    return _has_same_ranges(source, target, length, _ITEMS, lambda *ends: ("LRANGE", name, *ends))


def is_same_sorted_set(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    length = _common_length(source, target, "ZCARD", name)
    return _has_same_ranges(
        source, target, length, _ITEMS, lambda *ends: ("ZRANGE", name, *ends, "WITHSCORES"), _scores
    )


def _scores(words: list[bytes]) -> list[tuple[bytes, float]]:
    """Parses a WITHSCORES reply, because servers format the same number differently."""
    return list(zip(words[::2], map(float, words[1::2]), strict=True))


def is_same_set(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    if _common_length(source, target, "SCARD", name) is None:
        return False
    batches = source.scan(["SSCAN", name], "COUNT", _ITEMS)
    return all(all(target.checked([("SISMEMBER", name, item) for item in items])) for items in batches if items)


def is_same_hash(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    if _common_length(source, target, "HLEN", name) is None:
        return False
    batches = source.scan(["HSCAN", name], "COUNT", _ITEMS)
    return all(_has_fields(source, target, name, items) for items in batches if items)


def _has_fields(source: Pipeline, target: Pipeline, name: bytes, items: list[bytes]) -> bool:
    fields = items[::2]
    if target.checked([("HMGET", name, *fields)])[0] != items[1::2]:
        return False
    theirs, ours = call_both(source, target, [("HPEXPIRETIME", name, "FIELDS", len(fields), *fields)])
    return bool(_expiries(theirs[0], len(fields)) == _expiries(ours[0], len(fields)))


def _expiries(reply: Any, count: int) -> Any:
    """Returns the field expiries in an HPEXPIRETIME reply. On a server without that command, no field expires."""
    return [-1] * count if is_unknown_command(reply) else checked(reply)


def is_same_stream(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    if _common_length(source, target, "XLEN", name) is None:
        return False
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
