"""The sorted set range commands: by index, by score, or lexicographic if all scores are equal.

Every kind of range is converted to a half-open range of ranks. A *member name* is the member's string, as opposed to
its score.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence, Sized
from functools import lru_cache, partial
from math import inf, isnan, nextafter
from typing import Final

import msgspec

from respkv.commands.core.args import integer, strtod
from respkv.commands.core.context import Context
from respkv.commands.core.reads import ItemRanges
from respkv.commands.core.results import notify_removal, store
from respkv.commands.core.table import KeySpec, command
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.db import Db
from respkv.replies import errors
from respkv.replies.reply import Pairs, Reply
from respkv.replies.reply_limit import Meter

Bound = tuple[float | None, bytes] | None
"""A boundary between the members of a sorted set, given as the smallest possible (score, member name) after it.

A score of None compares only names (BYLEX). A bound of None is the end of the set.
"""

_COMPLEXITY: Final = "O(log(N)+M) for M members"
_CACHED_WORDS_MAX: Final = 6  # every option once


class _ByIndex(msgspec.Struct, frozen=True, gc=False):
    """A range from `start` to `stop`, inclusive. Negative indexes count from the end."""

    start: int
    stop: int

    def ranks(self, value: Sized) -> tuple[int, int]:
        length, start, end = len(value), self.start, self.stop + 1
        if start < 0:
            start = max(0, start + length)
        if end <= 0:
            end += length
        return start, min(length, end)


class _ByOrder(msgspec.Struct, frozen=True, gc=False):
    start: Bound
    end: Bound

    def ranks(self, value: SortedSetValue) -> tuple[int, int]:
        return _rank(value, self.start), _rank(value, self.end)


def _rank(value: SortedSetValue, bound: Bound) -> int:
    if bound is None:
        return len(value)
    score, name = bound
    return _rank_of_name(value, name) if score is None else value.position((score, name))


def _rank_of_name(value: SortedSetValue, name: bytes) -> int:
    """Returns the rank of the first member that is lexicographically at least `name`, by binary search.

    As in Redis, the members are assumed to be in lexicographic order even if their scores differ.
    """
    last = len(value) - 1
    [(_, score)], [(_, highest)] = value.slice(0, 1), value.slice(last, last + 1)
    if score == highest:
        return value.position((score, name))
    return bisect_left(range(last + 1), name, key=lambda at: value.slice(at, at + 1)[0][0])


def _score_bound(text: bytes, *, after: bool) -> Bound:
    """Parses a BYSCORE bound, such as `1.5` or `(1.5`. `after` is set for the upper bound. Raises RespError."""
    text = text.partition(b"\0")[0]
    if text[:1] == b"(":
        text, after = text[1:], not after
    score = strtod(text) if text else 0.0
    if score is None or isnan(score):
        raise errors.generic("min or max is not a float")
    if not after:
        return score, b""
    return None if score == inf else (nextafter(score, inf), b"")


def _name_bound(text: bytes, *, after: bool) -> Bound:
    """Parses a BYLEX bound: `[name`, `(name`, `-` or `+`. `after` is set for the upper bound. Raises RespError."""
    if text in (b"-", b"+"):
        return None if text == b"+" else (None, b"")
    if text[:1] not in (b"(", b"["):
        raise errors.generic("min or max not valid string range item")
    if text[:1] == b"(":
        after = not after
    return None, text[1:] + b"\0" if after else text[1:]


def _range(by: bytes, low: bytes, high: bytes) -> _ByIndex | _ByOrder:
    """Parses the bounds of a range. `by` is BYSCORE, BYLEX, or empty for indexes. Raises RespError."""
    if not by:
        return _ByIndex(integer(low), integer(high))
    bound = _score_bound if by == b"BYSCORE" else _name_bound
    return _ByOrder(bound(low, after=False), bound(high, after=True))


# --- reading ---


class _Options:
    """The options of ZRANGE and its variants.

    `by` is BYSCORE, BYLEX, or empty for a range by index. `offset` and `count` are the arguments of LIMIT, and `count`
    is negative if there is no limit.
    """

    __slots__ = ("by", "count", "offset", "reverse", "with_scores")

    def __init__(self, words: Sequence[bytes], by: bytes | None, reverse: bool | None, *, stores: bool = False) -> None:
        """Parses the options in `words`. Raises RespError.

        `by` and `reverse` are None if options may set them, and otherwise fixed by the command, as by ZREVRANGEBYSCORE.
        `stores` is set for ZRANGESTORE, which rejects WITHSCORES.
        """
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


_cached_options: Final = lru_cache(256)(_Options)  # clients repeat a few option lists, and valid words are short


def _ranks_read(args: list[bytes], length: int, *, reverse: bool = False) -> list[tuple[int, int]]:
    """Predicts the ranks that ZRANGE or ZREVRANGE reads, unless it has an option other than WITHSCORES."""
    if b"".join(args[4:]).upper() not in (b"", b"WITHSCORES"):
        return []
    start, end = _ByIndex(integer(args[2]), integer(args[3])).ranks(range(length))
    return [(length - end, length - start) if reverse else (start, end)]


def _select(db: Db, key: bytes, low: bytes, high: bytes, options: _Options) -> tuple[SortedSetValue | None, int, int]:
    """Returns the sorted set and the half-open range of ranks that ZRANGE selects. Raises RespError.

    The set is None if the key does not exist or the range is empty.
    """
    if options.reverse and options.by:
        low, high = high, low
    bounds = _range(options.by, low, high)
    value = db.collection(SortedSetValue, key)
    if value is None:
        return None, 0, 0
    start, end = bounds.ranks(value)
    if options.by:
        start, end = _limited(start, end, options)
    elif options.reverse:
        length = len(value)
        start, end = length - end, length - start
    return value if start < end else None, start, end


def _limited(start: int, end: int, options: _Options) -> tuple[int, int]:
    """Applies LIMIT to a range of ranks."""
    if options.offset < 0:
        return 0, 0
    if options.reverse:
        end -= options.offset
        return start if options.count < 0 else max(start, end - options.count), end
    start += options.offset
    return start, end if options.count < 0 else min(end, start + options.count)


def _zrange(db: Db, args: list[bytes], by: bytes | None, reverse: bool | None) -> Reply:
    words = tuple(args[4:])
    options = (_cached_options if len(words) <= _CACHED_WORDS_MAX else _Options)(words, by, reverse)
    value, start, end = _select(db, args[1], args[2], args[3], options)
    step = -1 if options.reverse else 1
    if not options.with_scores:
        return [] if value is None else value.names(start, end, Meter(db.tunables))[::step]
    members, scores = ([], []) if value is None else value.columns(start, end, Meter(db.tunables))
    return Pairs.of_columns(members[::step], scores[::step])


_SORT_BY: Final = "[sortby: BYSCORE | BYLEX]"
_LIMIT: Final = "[LIMIT (offset_count: offset:integer count:integer)]"

_range_read = partial(
    command, flags="readonly", keys=(1, 1, 1), access="RO access", group="sorted-set", complexity=_COMPLEXITY
)


@_range_read(
    "ZRANGE",
    arity=-4,
    reads=ItemRanges(_ranks_read),
    since="1.2.0",
    summary="Read a range of a sorted set by rank, score or name",
    syntax=f"key start stop {_SORT_BY}@6.2.0 [REV@6.2.0] {_LIMIT}@6.2.0 [WITHSCORES]",
    history=("6.2.0 Accepts `REV`, `BYSCORE`, `BYLEX` and `LIMIT`",),
)
def zrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, None, None)


@_range_read(
    "ZREVRANGE",
    arity=-4,
    reads=ItemRanges(partial(_ranks_read, reverse=True)),
    since="1.2.0",
    summary="Read a range of members by rank, highest score first",
    syntax="key start:integer stop:integer [WITHSCORES]",
    deprecated="6.2.0 `ZRANGE` with `REV`",
)
def zrevrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"", True)


@_range_read(
    "ZRANGEBYSCORE",
    arity=-4,
    since="1.0.5",
    summary="Read the members in a score range",
    syntax=f"key min:double max:double [WITHSCORES@2.0.0] {_LIMIT}",
    history=("2.0.0 Accepts `WITHSCORES`",),
    deprecated="6.2.0 `ZRANGE` with `BYSCORE`",
)
def zrangebyscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"BYSCORE", False)


@_range_read(
    "ZREVRANGEBYSCORE",
    arity=-4,
    since="2.2.0",
    summary="Read the members in a score range, highest first",
    syntax=f"key max:double min:double [WITHSCORES] {_LIMIT}",
    history=("2.1.6 `min` and `max` can be exclusive",),
    deprecated="6.2.0 `ZRANGE` with `REV` and `BYSCORE`",
)
def zrevrangebyscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"BYSCORE", True)


@_range_read(
    "ZRANGEBYLEX",
    arity=-4,
    since="2.8.9",
    summary="Read the members in a lexicographic range, if all scores are equal",
    syntax=f"key min max {_LIMIT}",
    deprecated="6.2.0 `ZRANGE` with `BYLEX`",
)
def zrangebylex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _zrange(db, args, b"BYLEX", False)


@_range_read(
    "ZREVRANGEBYLEX",
    arity=-4,
    since="2.8.9",
    summary="Read the members in a lexicographic range in reverse, if all scores are equal",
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


def _ranks(db: Db, args: list[bytes], by: bytes) -> tuple[SortedSetValue | None, int, int]:
    """Returns the sorted set (None if missing) and the half-open range of ranks for a `COMMAND key min max` call.

    `by` is BYSCORE, BYLEX, or empty if the bounds are indexes. Raises RespError.
    """
    bounds = _range(by, args[2], args[3])
    value = db.collection(SortedSetValue, args[1])
    if value is None:
        return None, 0, 0
    start, end = bounds.ranks(value)
    return value, start, max(start, end)


_range_count = partial(
    command, flags="readonly fast", keys=(1, 1, 1), access="RO access", group="sorted-set", complexity="O(log(N))"
)


@_range_count(
    "ZCOUNT", arity=4, since="2.0.0", summary="Count the members in a score range", syntax="key min:double max:double"
)
def zcount(db: Db, args: list[bytes], ctx: Context) -> Reply:
    _, start, end = _ranks(db, args, b"BYSCORE")
    return end - start


@_range_count(
    "ZLEXCOUNT",
    arity=4,
    since="2.8.9",
    summary="Count the members in a lexicographic range, if all scores are equal",
    syntax="key min max",
)
def zlexcount(db: Db, args: list[bytes], ctx: Context) -> Reply:
    _, start, end = _ranks(db, args, b"BYLEX")
    return end - start


def _remove(db: Db, args: list[bytes], by: bytes, event: bytes) -> int:
    value, start, end = _ranks(db, args, by)
    if value is None or start == end:
        return 0
    if end - start == len(value):
        db.delete(args[1])
    else:
        value.remove(start, end)
    notify_removal(db, SortedSetValue, event, args[1])
    return end - start


_range_delete = partial(
    command, flags="write", keys=(1, 1, 1), access="RW delete", group="sorted-set", complexity=_COMPLEXITY
)


@_range_delete(
    "ZREMRANGEBYRANK",
    arity=4,
    since="2.0.0",
    summary="Remove the members in a range of ranks",
    syntax="key start:integer stop:integer",
)
def zremrangebyrank(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _remove(db, args, b"", b"zremrangebyrank")


@_range_delete(
    "ZREMRANGEBYSCORE",
    arity=4,
    since="1.2.0",
    summary="Remove the members in a score range",
    syntax="key min:double max:double",
)
def zremrangebyscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _remove(db, args, b"BYSCORE", b"zremrangebyscore")


@_range_delete(
    "ZREMRANGEBYLEX",
    arity=4,
    since="2.8.9",
    summary="Remove the members in a lexicographic range, if all scores are equal",
    syntax="key min max",
)
def zremrangebylex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _remove(db, args, b"BYLEX", b"zremrangebylex")
