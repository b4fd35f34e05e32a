"""The sorted set commands for individual members: scores, ranks, pops, random picks and scans.

Range commands such as ZRANGE are in the module `sorted_ranges`, and set operations such as ZUNION in `sorted_unions`.
The blocking commands, such as BZPOPMIN, also use this module's `pop`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import isnan
from typing import Final

from respkv.commands.core.args import at_least, double, pop_count
from respkv.commands.core.context import Context
from respkv.commands.core.members import random_members, scan_members
from respkv.commands.core.reads import FIRST_ITEM, LAST_ITEM, NAMED_MEMBERS, ONE_MEMBER, Members
from respkv.commands.core.results import notify_removal
from respkv.commands.core.table import command, counted_keys
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import SORTED_SET
from respkv.replies import errors
from respkv.replies.doubles import short_doubles
from respkv.replies.reply import NULL_ARRAY, Pairs, Reply
from respkv.replies.reply_limit import Meter

_OPTIONS: Final = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))

_zset_write = partial(command, flags="write denyoom fast", keys=(1, 1, 1), group="sorted-set", since="1.2.0")
_zset_read = partial(command, flags="readonly fast", keys=(1, 1, 1), access="RO access", group="sorted-set")


# --- scores ---


def _split(args: Sequence[bytes]) -> tuple[set[bytes], Sequence[bytes]]:
    """Splits ZADD's arguments into its options and the score-member pairs. Raises RespError."""
    at, options = 2, set()
    while at < len(args) and (word := args[at].upper()) in _OPTIONS:
        options.add(word)
        at += 1
    words = args[at:]
    if len(words) % 2 or not words:
        raise errors.syntax()
    if options:
        _check(options, len(words))
    return options, words


def _check(options: set[bytes], count: int) -> None:
    """Raises RespError if ZADD's options conflict with each other, or with the `count` arguments that follow."""
    if {b"NX", b"XX"} <= options:
        raise errors.generic("XX and NX options at the same time are not compatible")
    if len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise errors.generic("GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and count > 2:
        raise errors.generic("INCR option supports a single increment-element pair")


def _allow(options: set[bytes], before: float | None, score: float) -> bool:
    """Whether ZADD's options allow setting `score` for a member whose current score is `before` (None if new)."""
    if before is None:
        return b"XX" not in options
    if b"NX" in options or (b"GT" in options and score <= before):
        return False
    return b"LT" not in options or score < before


def _add(db: Db, key: bytes, options: set[bytes], words: Sequence[bytes]) -> int:
    """Sets the score-member pairs in `words`. Returns the number of members added or, with CH, added or updated."""
    scores = list(map(double, words[::2]))
    value = db.changing(SortedSetValue, key)
    added = changed = 0
    for at, score in enumerate(scores):
        member = words[2 * at + 1]
        if options and not _allow(options, value.get(member), score):
            continue
        before = value.set_score(member, score)
        added += before is None
        changed += before != score
    if changed:
        db.notify(SORTED_SET, b"zadd", key)
    return changed if b"CH" in options else added


def _increase(db: Db, key: bytes, options: set[bytes], text: bytes, member: bytes) -> float | None:
    """Increments a member's score by the number in `text`, for ZINCRBY and ZADD INCR.

    Returns the new score, or None if ZADD's `options` prevent the change.
    """
    score = double(text)
    value = db.changing(SortedSetValue, key)
    before = value.get(member)
    if before is not None and b"NX" not in options:
        score += before
        if isnan(score):
            raise errors.generic("resulting score is not a number (NaN)")
    if options and not _allow(options, before, score):
        return None
    if score != before:
        value.set_score(member, score)
        db.notify(SORTED_SET, b"zincr", key)
    return score


@_zset_write(
    "ZADD",
    arity=-4,
    access="RW update",
    reads=Members(slice(None, 2, -2), lambda score, _old: double(score)),  # from the end, as options come first
    summary="Add members to a sorted set, or change their scores",
    complexity="O(log(N)) per member",
    syntax="key [condition: NX | XX]@3.0.2 [comparison: GT | LT]@6.2.0 [change=CH@3.0.2] [increment=INCR@3.0.2] "
    "(score_member: score:double member)...",
    history=(
        "2.4.0 Accepts several members",
        "3.0.2 Accepts `XX`, `NX`, `CH` and `INCR`",
        "6.2.0 Accepts `GT` and `LT`",
    ),
)
def zadd(db: Db, args: list[bytes], ctx: Context) -> Reply:
    options, words = _split(args)
    return _increase(db, args[1], options, *words) if b"INCR" in options else _add(db, args[1], options, words)


@_zset_write(
    "ZINCRBY",
    arity=4,
    access="RW access update",
    reads=Members(slice(3, 4), lambda increment, old: old + double(increment)),
    summary="Increment a member's score",
    complexity="O(log(N))",
    syntax="key increment:integer member",
)
def zincrby(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _increase(db, args[1], set(), args[2], args[3])


@_zset_write(
    "ZREM",
    arity=-3,
    flags="write fast",
    access="RW delete",
    reads=NAMED_MEMBERS,
    summary="Remove members from a sorted set",
    complexity="O(M*log(N)) for M members",
    syntax="key member...",
    history=("2.4.0 Accepts several members",),
)
def zrem(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SortedSetValue, args[1])
    if value is None:
        return 0
    removed = sum(value.pop(member) is not None for member in args[2:])
    if removed:
        notify_removal(db, SortedSetValue, b"zrem", args[1])
    return removed


@_zset_read(
    "ZSCORE", arity=3, reads=ONE_MEMBER, since="1.2.0", summary="Read the score of a member", syntax="key member"
)
def zscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SortedSetValue, args[1])
    score: float | None = None if value is None else value.get(args[2])
    return score


@_zset_read(
    "ZMSCORE",
    arity=-3,
    reads=NAMED_MEMBERS,
    since="6.2.0",
    summary="Read the scores of members",
    complexity="O(N) for N members",
    syntax="key member...",
)
def zmscore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SortedSetValue, args[1])
    return [None] * (len(args) - 2) if value is None else list(map(value.get, args[2:]))


@_zset_read("ZCARD", arity=2, access="RO", since="1.2.0", summary="Count the members of a sorted set", syntax="key")
def zcard(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SortedSetValue, args[1])
    return 0 if value is None else len(value)


# --- ranks ---


def _rank(db: Db, args: list[bytes], name: str, *, from_highest: bool) -> Reply:
    if len(args) > 4:
        raise errors.arity(name)
    with_score = len(args) == 4
    if with_score and args[3].upper() != b"WITHSCORE":
        raise errors.syntax()
    value = db.collection(SortedSetValue, args[1])
    score = None if value is None else value.get(args[2])
    if value is None or score is None:
        return NULL_ARRAY if with_score else None
    rank = value.position((score, args[2]))
    if from_highest:
        rank = len(value) - 1 - rank
    return [rank, score] if with_score else rank


@_zset_read(
    "ZRANK",
    arity=-3,
    reads=ONE_MEMBER,
    since="2.0.0",
    summary="Return the rank of a member, counting from the lowest score",
    complexity="O(log(N))",
    syntax="key member [WITHSCORE@7.2.0]",
    history=("7.2.0 Accepts `WITHSCORE`",),
)
def zrank(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _rank(db, args, "zrank", from_highest=False)


@_zset_read(
    "ZREVRANK",
    arity=-3,
    reads=ONE_MEMBER,
    since="2.0.0",
    summary="Return the rank of a member, counting from the highest score",
    complexity="O(log(N))",
    syntax="key member [WITHSCORE@7.2.0]",
    history=("7.2.0 Accepts `WITHSCORE`",),
)
def zrevrank(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _rank(db, args, "zrevrank", from_highest=True)


# --- pops ---


def pop(db: Db, key: bytes, count: int, *, highest: bool) -> list[tuple[bytes, float]]:
    """Pops up to `count` members, starting with the lowest or `highest` score. A missing key yields an empty list.

    Raises RespError (WRONGTYPE).
    """
    value = db.collection(SortedSetValue, key)
    if value is None or not count:
        return []
    if count == 1:
        found = [value.take_one(len(value) - 1 if highest else 0)]
    elif highest:
        found = value.take(max(0, len(value) - count), count, Meter(db.tunables))
        found.reverse()
    else:
        found = value.take(0, count, Meter(db.tunables))
    notify_removal(db, SortedSetValue, b"zpopmax" if highest else b"zpopmin", key)
    return found


def _pop(db: Db, args: list[bytes], *, highest: bool) -> Reply:
    if len(args) > 3:
        raise errors.syntax()
    if len(args) == 3:
        count = at_least(0, args[2], "value is out of range, must be positive")
        return Pairs(pop(db, args[1], count, highest=highest))
    found = pop(db, args[1], 1, highest=highest)
    return [*found[0]] if found else []


_zset_pop = partial(
    command,
    flags="write fast",
    keys=(1, 1, 1),
    access="RW access delete",
    group="sorted-set",
    since="5.0.0",
    complexity="O(log(N)*M) for M members",
    syntax="key [count:integer]",
)


@_zset_pop("ZPOPMIN", arity=-2, reads=FIRST_ITEM, summary="Pop the members with the lowest scores")
def zpopmin(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop(db, args, highest=False)


@_zset_pop("ZPOPMAX", arity=-2, reads=LAST_ITEM, summary="Pop the members with the highest scores")
def zpopmax(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop(db, args, highest=True)


def pop_first(db: Db, args: Sequence[bytes]) -> Reply:
    """Implements ZMPOP, which pops from the first non-empty sorted set. `args` are the arguments from `numkeys` on."""
    keys_count = at_least(1, args[0], "numkeys should be greater than 0")
    if keys_count + 1 >= len(args):
        raise errors.syntax()
    side, options = args[keys_count + 1].upper(), args[keys_count + 2 :]
    if side not in (b"MIN", b"MAX"):
        raise errors.syntax()
    count = pop_count(options)
    for key in args[1 : keys_count + 1]:
        found = pop(db, key, count, highest=side == b"MAX")
        if found:
            return [key, list(map(list, found))]
    return NULL_ARRAY


@command(
    "ZMPOP",
    arity=-4,
    flags="write movablekeys",
    key_specs=(counted_keys(1, "RW access delete"),),
    group="sorted-set",
    since="7.0.0",
    summary="Pop members from the first non-empty sorted set",
    complexity="O(K) + O(M*log(N)) for K keys and M members",
    syntax="numkeys:integer key... (where: MIN | MAX) [COUNT count:integer]",
)
def zmpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return pop_first(db, args[1:])


# --- random picks and scans ---


@_zset_read(
    "ZRANDMEMBER",
    arity=-2,
    flags="readonly",
    since="6.2.0",
    summary="Pick members of a sorted set at random",
    complexity="O(N) for N members",
    tips="nondeterministic_output",
    syntax="key [options: count:integer [WITHSCORES]]",
)
def zrandmember(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return random_members(db, SortedSetValue, args, ctx, b"WITHSCORES")


@_zset_read(
    "ZSCAN",
    arity=-3,
    flags="readonly",
    since="2.8.0",
    summary="Scan the members of a sorted set with a cursor",
    complexity="O(1) per call, O(N) to scan all N members",
    tips="nondeterministic_output",
    syntax="key cursor:integer [MATCH pattern] [COUNT count:integer] [NOSCORES@8.1.0]",
)
def zscan(db: Db, args: list[bytes], ctx: Context) -> Reply:
    cursor, members, scores = scan_members(db, SortedSetValue, args)
    if not scores:
        return [cursor, members]
    is_short = ctx.short_doubles() and _fits_listpack(db, args[1])
    texts = short_doubles(scores) if is_short else [b"%.17g" % score for score in scores]
    return [cursor, Pairs.of_columns(members, texts).words]


def _fits_listpack(db: Db, key: bytes) -> bool:
    """Redis's ZSCAN prints short doubles only for such a set. The limits are the defaults, which all nodes share."""
    value, limits = db.collection(SortedSetValue, key), Encodings()
    return value is None or not any(limits.is_large_with(value.type, len(value), *item) for item in value.items())
