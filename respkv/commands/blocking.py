"""The blocking list and sorted set commands, such as BLPOP.

These functions never block: they return null if there is no data. The server then blocks the client and retries the
command when one of its keys has data.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from respkv.commands.containers import lists
from respkv.commands.containers.lists import is_left
from respkv.commands.core.context import Context
from respkv.commands.core.reads import BOTH_ENDS, FIRST_ITEM, LAST_ITEM
from respkv.commands.core.table import KeySpec, command
from respkv.commands.waiting import seconds
from respkv.commands.zsets import sorted_sets
from respkv.keyspace.db import Db
from respkv.replies.reply import NULL_ARRAY, Reply

_MOVE_KEYS: Final = (KeySpec(1, 0, 1, ("RW", "access", "delete")), KeySpec(2, 0, 1, ("RW", "insert")))
_TIMEOUT_HISTORY: Final = ("6.0.0 Accepts a fractional timeout",)


# --- lists ---


def _pop_item(db: Db, args: list[bytes], *, left: bool) -> Reply:
    seconds(args[-1])
    for key in args[1:-1]:
        found = lists.pop(db, key, 1, left=left)
        if found is not None:
            return [key, found[0]]
    return NULL_ARRAY


_blocking_pop = partial(
    command,
    flags="write noscript blocking",
    keys=(1, -2, 1),
    access="RW access delete",
    group="list",
    since="2.0.0",
    complexity="O(N) for N keys",
    syntax="key... timeout:double",
    history=_TIMEOUT_HISTORY,
)


@_blocking_pop(
    "BLPOP",
    arity=-3,
    reads=FIRST_ITEM,
    summary="Pop the first element of the first non-empty list, blocking if all are empty",
)
def blpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop_item(db, args, left=True)


@_blocking_pop(
    "BRPOP",
    arity=-3,
    reads=LAST_ITEM,
    summary="Pop the last element of the first non-empty list, blocking if all are empty",
)
def brpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop_item(db, args, left=False)


@command(
    "BLMPOP",
    arity=-5,
    flags="write blocking movablekeys",
    reads=BOTH_ENDS,
    group="list",
    since="7.0.0",
    key_specs=(KeySpec(2, 0, 1, ("RW", "access", "delete"), counted=True),),
    summary="Pop elements from the first non-empty list, blocking if all are empty",
    complexity="O(N+M) for N keys and M elements returned",
    syntax="timeout:double numkeys:integer key... (where: LEFT | RIGHT) [COUNT count:integer]",
)
def blmpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    seconds(args[1])
    return lists.pop_first(db, args[2:])


@command(
    "BLMOVE",
    arity=6,
    flags="write denyoom noscript blocking",
    keys=(1, 2, 1),
    key_specs=_MOVE_KEYS,
    reads=BOTH_ENDS,
    group="list",
    since="6.2.0",
    routing="moves_element",
    summary="Move an element between lists, blocking if the source is empty",
    syntax="source:key#0 destination:key#1 (wherefrom: LEFT | RIGHT) (whereto: LEFT | RIGHT) timeout:double",
)
def blmove(db: Db, args: list[bytes], ctx: Context) -> Reply:
    from_left, to_left = is_left(args[3]), is_left(args[4])
    seconds(args[5])
    return lists.move(db, args[1], args[2], from_left=from_left, to_left=to_left)


@command(
    "BRPOPLPUSH",
    arity=4,
    flags="write denyoom noscript blocking",
    keys=(1, 2, 1),
    key_specs=_MOVE_KEYS,
    reads=BOTH_ENDS,
    group="list",
    since="2.2.0",
    routing="moves_element",
    summary="Move the last element of a list to the head of another, blocking if the source is empty",
    syntax="source:key#0 destination:key#1 timeout:double",
    history=_TIMEOUT_HISTORY,
    deprecated="6.2.0 `BLMOVE` with `RIGHT` and `LEFT`",
)
def brpoplpush(db: Db, args: list[bytes], ctx: Context) -> Reply:
    seconds(args[3])
    return lists.move(db, args[1], args[2], from_left=False, to_left=True)


# --- sorted sets ---


def _pop_member(db: Db, args: list[bytes], *, highest: bool) -> Reply:
    seconds(args[-1])
    for key in args[1:-1]:
        for member, score in sorted_sets.pop(db, key, 1, highest=highest):
            return [key, member, score]
    return NULL_ARRAY


_blocking_zpop = partial(
    command,
    flags="write noscript fast blocking",
    keys=(1, -2, 1),
    access="RW access delete",
    group="sorted-set",
    since="5.0.0",
    complexity="O(log(N)) for N members",
    syntax="key... timeout:double",
    history=_TIMEOUT_HISTORY,
)


@_blocking_zpop(
    "BZPOPMIN",
    arity=-3,
    reads=FIRST_ITEM,
    summary="Pop the lowest-scoring member of the first non-empty sorted set, blocking if all are empty",
)
def bzpopmin(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop_member(db, args, highest=False)


@_blocking_zpop(
    "BZPOPMAX",
    arity=-3,
    reads=LAST_ITEM,
    summary="Pop the highest-scoring member of the first non-empty sorted set, blocking if all are empty",
)
def bzpopmax(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop_member(db, args, highest=True)


@command(
    "BZMPOP",
    arity=-5,
    flags="write blocking movablekeys",
    group="sorted-set",
    since="7.0.0",
    key_specs=(KeySpec(2, 0, 1, ("RW", "access", "delete"), counted=True),),
    summary="Pop members from the first non-empty sorted set, blocking if all are empty",
    complexity="O(K) + O(M*log(N)) for K keys and M of N members",
    syntax="timeout:double numkeys:integer key... (where: MIN | MAX) [COUNT count:integer]",
)
def bzmpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    seconds(args[1])
    return sorted_sets.pop_first(db, args[2:])
