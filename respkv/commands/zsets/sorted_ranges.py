"""The sorted set commands about ranges: by index, by score, or by name where all scores are equal.

Whatever a range is given by, it becomes places in the order: from one on to before another.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from math import inf, isnan, nextafter
from typing import Final, NamedTuple

from respkv import errors
from respkv.commands.core.args import integer, strtod
from respkv.commands.core.context import Context
from respkv.commands.core.results import notify_removal, store
from respkv.commands.core.table import KeySpec, command
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.db import Db
from respkv.reply import Pairs, Reply
from respkv.reply_limit import Meter

Cut = tuple[float | None, bytes] | None
"""The least score and name that are behind it. Without a score names alone count. None: the end of the order."""

_COMPLEXITY: Final = "O(log(N)+M) for M members"


class _ByIndex(NamedTuple):
    """From `start` to `stop`, both included; negative ones count from the end."""

    start: int
    stop: int

    def places(self, value: SortedSetValue) -> tuple[int, int]:
        length, start, stop = len(value), self.start, self.stop
        return max(0, start + length if start < 0 else start), min(length, (stop + length if stop < 0 else stop) + 1)


class _ByOrder(NamedTuple):
    start: Cut
    end: Cut

    def places(self, value: SortedSetValue) -> tuple[int, int]:
        return _place(value, self.start), _place(value, self.end)


def _place(value: SortedSetValue, cut: Cut) -> int:
    if cut is None:
        return len(value)
    score, name = cut
    return _place_of_name(value, name) if score is None else value.position((score, name))


def _place_of_name(value: SortedSetValue, name: bytes) -> int:
    """Where scores are not equal, names are taken to be in order all the same, as Redis does."""
    last = len(value) - 1
    [(_, score)], [(_, highest)] = value.slice(0, 1), value.slice(last, last + 1)
    if score == highest:
        return value.position((score, name))
    return bisect_left(range(last + 1), name, key=lambda at: value.slice(at, at + 1)[0][0])


def _score_cut(text: bytes, *, behind: bool) -> Cut:
    """The bound of a range by score, and of what is `behind` it. Raises RespError."""
    text = text.partition(b"\0")[0]
    if text[:1] == b"(":
        text, behind = text[1:], not behind
    score = strtod(text) if text else 0.0
    if score is None or isnan(score):
        raise errors.generic("min or max is not a float")
    if not behind:
        return score, b""
    return None if score == inf else (nextafter(score, inf), b"")


def _name_cut(text: bytes, *, behind: bool) -> Cut:
    """The same of a range by name."""
    if text in (b"-", b"+"):
        return None if text == b"+" else (None, b"")
    if text[:1] not in (b"(", b"["):
        raise errors.generic("min or max not valid string range item")
    if text[:1] == b"(":
        behind = not behind
    return None, text[1:] + b"\0" if behind else text[1:]


def _range(by: bytes, low: bytes, high: bytes) -> _ByIndex | _ByOrder:
    """Raises RespError."""
    if not by:
        return _ByIndex(integer(low), integer(high))
    cut = _score_cut if by == b"BYSCORE" else _name_cut
    return _ByOrder(cut(low, behind=False), cut(high, behind=True))


# --- reading ---


class _Options:
    """What stands behind the bounds of ZRANGE; `by` is empty for indexes, `count` negative for all."""

    __slots__ = ("by", "count", "offset", "reverse", "with_scores")

    def __init__(self, words: Sequence[bytes], by: bytes | None, reverse: bool | None, *, stores: bool) -> None:
        """`by` and `reverse` are None where options tell them. Raises RespError."""
        self.with_scores = False
        self.offset, self.count = 0, -1
        at = 0
        while at < len(words):
            option = words[at].upper()
            if option == b"WITHSCORES" and not stores:
                self.with_scores = True
            elif option == b"LIMIT" and at + 2 < len(words):
                self.offset, self.count = integer(words[at + 1]), integer(words[at + 2])
                at += 2
            elif option == b"REV" and reverse is None:
                reverse = True
            elif option in (b"BYSCORE", b"BYLEX") and by is None:
                by = option
            else:
                raise errors.syntax()
            at += 1
        self.by = by or b""
        self.reverse = bool(reverse)
        if self.count != -1 and not by:
            raise errors.generic("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
        if self.with_scores and by == b"BYLEX":
            raise errors.generic("syntax error, WITHSCORES not supported in combination with BYLEX")


def _select(db: Db, key: bytes, low: bytes, high: bytes, options: _Options) -> tuple[SortedSetValue | None, int, int]:
    """The sorted set, None if it has nothing there, and the places in it that ZRANGE asks for. Raises RespError."""
    if options.reverse and options.by:
        low, high = high, low
    asked = _range(options.by, low, high)
    value = db.collection(SortedSetValue, key)
    if value is None:
        return None, 0, 0
    start, end = asked.places(value)
    if options.reverse and not options.by:
        start, end = len(value) - end, len(value) - start
    if options.by:
        start, end = _limited(start, end, options)
    return value if start < end else None, start, end


def _limited(start: int, end: int, options: _Options) -> tuple[int, int]:
    """What LIMIT leaves of a range."""
    if options.offset < 0:
        return 0, 0
    if options.reverse:
        end -= options.offset
        return start if options.count < 0 else max(start, end - options.count), end
    start += options.offset
    return start, end if options.count < 0 else min(end, start + options.count)


def _zrange(db: Db, args: list[bytes], by: bytes | None, reverse: bool | None) -> Reply:
    options = _Options(args[4:], by, reverse, stores=False)
    value, start, end = _select(db, args[1], args[2], args[3], options)
    step = -1 if options.reverse else 1
    if options.with_scores:
        return Pairs([] if value is None else value.slice(start, end, Meter())[::step])
    return [] if value is None else value.names(start, end, Meter())[::step]


_SORT_BY: Final = "[sortby: BYSCORE | BYLEX]"
_LIMIT: Final = "[LIMIT (offset_count: offset:integer count:integer)]"


@command(
    "ZRANGE",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="1.2.0",
    summary="Read a range of members",
    complexity=_COMPLEXITY,
    syntax=f"key start stop {_SORT_BY}@6.2.0 [REV@6.2.0] {_LIMIT}@6.2.0 [WITHSCORES]",
    history=("6.2.0 Takes `REV`, `BYSCORE`, `BYLEX` and `LIMIT`",),
)
def zrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, None, None)


@command(
    "ZREVRANGE",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="1.2.0",
    summary="Read a range of members, the highest scores first",
    complexity=_COMPLEXITY,
    syntax="key start:integer stop:integer [WITHSCORES]",
    deprecated="6.2.0 `ZRANGE` with `REV`",
)
def zrevrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"", True)


@command(
    "ZRANGEBYSCORE",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="1.0.5",
    summary="Read the members with certain scores",
    complexity=_COMPLEXITY,
    syntax=f"key min:double max:double [WITHSCORES@2.0.0] {_LIMIT}",
    history=("2.0.0 Takes `WITHSCORES`",),
    deprecated="6.2.0 `ZRANGE` with `BYSCORE`",
)
def zrangebyscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"BYSCORE", False)


@command(
    "ZREVRANGEBYSCORE",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="2.2.0",
    summary="Read the members with certain scores, the highest first",
    complexity=_COMPLEXITY,
    syntax=f"key max:double min:double [WITHSCORES] {_LIMIT}",
    history=("2.1.6 `min` and `max` can be exclusive",),
    deprecated="6.2.0 `ZRANGE` with `REV` and `BYSCORE`",
)
def zrevrangebyscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"BYSCORE", True)


@command(
    "ZRANGEBYLEX",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="2.8.9",
    summary="Read a range of members by name, where all have one score",
    complexity=_COMPLEXITY,
    syntax=f"key min max {_LIMIT}",
    deprecated="6.2.0 `ZRANGE` with `BYLEX`",
)
def zrangebylex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"BYLEX", False)


@command(
    "ZREVRANGEBYLEX",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="2.8.9",
    summary="Read a range of members by name, the last first, where all have one score",
    complexity=_COMPLEXITY,
    syntax=f"key max min {_LIMIT}",
    deprecated="6.2.0 `ZRANGE` with `REV` and `BYLEX`",
)
def zrevrangebylex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"BYLEX", True)


@command(
    "ZRANGESTORE",
    arity=-5,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="sorted-set",
    since="6.2.0",
    key_specs=(KeySpec(1, 0, 1, ("OW", "update")), KeySpec(2, 0, 1, ("RO", "access"))),
    summary="Store a range of members as another sorted set",
    complexity=_COMPLEXITY,
    syntax=f"dst:key#0 src:key#1 min max {_SORT_BY} [REV] {_LIMIT}",
)
def zrangestore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    options = _Options(args[5:], None, None, stores=True)
    value, start, end = _select(db, args[2], args[3], args[4], options)
    return store(db, SortedSetValue, b"zrangestore", args[1], {} if value is None else dict(value.slice(start, end)))


# --- counting and removing ---


def _places(db: Db, args: list[bytes], by: bytes) -> tuple[SortedSetValue | None, int, int]:
    """The sorted set, and the places from one on to before another. Raises RespError."""
    asked = _range(by, args[2], args[3])
    value = db.collection(SortedSetValue, args[1])
    if value is None:
        return None, 0, 0
    start, end = asked.places(value)
    return value, start, max(start, end)


@command(
    "ZCOUNT",
    arity=4,
    flags="readonly fast",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="2.0.0",
    summary="Count the members with certain scores",
    complexity="O(log(N))",
    syntax="key min:double max:double",
)
def zcount(db: Db, args: list[bytes], ctx: Context) -> Reply:
    _, start, end = _places(db, args, b"BYSCORE")
    return end - start


@command(
    "ZLEXCOUNT",
    arity=4,
    flags="readonly fast",
    keys=(1, 1, 1),
    access="RO access",
    group="sorted-set",
    since="2.8.9",
    summary="Count the members in a range of names, where all have one score",
    complexity="O(log(N))",
    syntax="key min max",
)
def zlexcount(db: Db, args: list[bytes], ctx: Context) -> Reply:
    _, start, end = _places(db, args, b"BYLEX")
    return end - start


def _remove(db: Db, args: list[bytes], by: bytes, event: bytes) -> int:
    value, start, end = _places(db, args, by)
    if value is None or start == end:
        return 0
    if end - start == len(value):
        db.delete(args[1])
    else:
        value.take(start, end - start)
    notify_removal(db, SortedSetValue, event, args[1])
    return end - start


@command(
    "ZREMRANGEBYRANK",
    arity=4,
    flags="write",
    keys=(1, 1, 1),
    access="RW delete",
    group="sorted-set",
    since="2.0.0",
    summary="Remove a range of members",
    complexity=_COMPLEXITY,
    syntax="key start:integer stop:integer",
)
def zremrangebyrank(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _remove(db, args, b"", b"zremrangebyrank")


@command(
    "ZREMRANGEBYSCORE",
    arity=4,
    flags="write",
    keys=(1, 1, 1),
    access="RW delete",
    group="sorted-set",
    since="1.2.0",
    summary="Remove the members with certain scores",
    complexity=_COMPLEXITY,
    syntax="key min:double max:double",
)
def zremrangebyscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _remove(db, args, b"BYSCORE", b"zremrangebyscore")


@command(
    "ZREMRANGEBYLEX",
    arity=4,
    flags="write",
    keys=(1, 1, 1),
    access="RW delete",
    group="sorted-set",
    since="2.8.9",
    summary="Remove a range of members by name, where all have one score",
    complexity=_COMPLEXITY,
    syntax="key min max",
)
def zremrangebylex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _remove(db, args, b"BYLEX", b"zremrangebylex")
