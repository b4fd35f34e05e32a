"""The non-blocking list commands.

`push`, `pop` and `move` implement the shared logic, including keyspace events. The blocking commands use them too.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final

from respkv.commands.core.args import at_least, integer, pop_count
from respkv.commands.core.context import Context
from respkv.commands.core.reads import BOTH_ENDS, FIRST_ITEM, LAST_ITEM, ItemRanges
from respkv.commands.core.results import notify_removal
from respkv.commands.core.table import KeySpec, command, counted_keys
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import LIST
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, OK, Reply
from respkv.replies.reply_limit import Meter

_SIDES: Final = {b"LEFT": True, b"RIGHT": False}
_SOURCE: Final = KeySpec(1, 0, 1, ("RW", "access", "delete"))
_TARGET: Final = KeySpec(2, 0, 1, ("RW", "insert"))

_list_read = partial(command, flags="readonly", keys=(1, 1, 1), access="RO access", group="list", since="1.0.0")
_list_write = partial(command, flags="write denyoom", keys=(1, 1, 1), group="list", since="1.0.0")


def is_left(text: bytes) -> bool:
    """Parses LEFT or RIGHT, and returns whether it is LEFT. Raises RespError."""
    found = _SIDES.get(text.upper())
    if found is None:
        raise errors.syntax()
    return found


# --- push and pop ---


def push(db: Db, key: bytes, items: list[bytes], *, left: bool) -> int:
    """Pushes `items` one by one onto an end of a list, and returns its new length. Raises RespError (WRONGTYPE)."""
    length = db.changing(ListValue, key).push(items, left=left)
    db.notify(LIST, b"lpush" if left else b"rpush", key)
    return length


def pop(db: Db, key: bytes, count: int, *, left: bool) -> list[bytes] | None:
    """Pops up to `count` (at least 1) items from the head or tail, and returns them in pop order.

    Returns None if the key does not exist. Raises RespError (WRONGTYPE).
    """
    value = db.collection(ListValue, key)
    if value is None:
        return None
    if count == 1:
        found = [value.pop(left=left)]
    elif left:
        found = value.take(0, count)
    else:
        found = value.take(max(0, len(value) - count), count)
        found.reverse()
    notify_removal(db, ListValue, b"lpop" if left else b"rpop", key)
    return found


def move(db: Db, source: bytes, target: bytes, *, from_left: bool, to_left: bool) -> bytes | None:
    """Moves an item from an end of `source` to an end of `target`, which may be the same list, and returns it.

    Returns None if `source` does not exist. Raises RespError (WRONGTYPE).
    """
    value = db.collection(ListValue, source)
    if value is None:
        return None
    last = len(value) - 1
    [item] = value.slice(0, 1) if from_left else value.slice(last, last + 1)
    if source == target:  # push first: a list that became empty would lose its expiry
        value.push([item], left=to_left)
        value.splice((0 if from_left else last) + to_left, 1, [])
        db.notify(LIST, b"lpush" if to_left else b"rpush", target)
    else:
        push(db, target, [item], left=to_left)
        value.pop(left=from_left)
    notify_removal(db, ListValue, b"lpop" if from_left else b"rpop", source)
    return item


_list_push = partial(
    command,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    access="RW insert",
    group="list",
    since="1.0.0",
    complexity="O(1) per element",
    syntax="key element...",
)


@_list_push(
    "LPUSH",
    arity=-3,
    reads=FIRST_ITEM,
    summary="Push elements onto the head of a list",
    history=("2.4.0 Accepts several elements",),
)
def lpush(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return push(db, args[1], args[2:], left=True)


@_list_push(
    "RPUSH",
    arity=-3,
    reads=LAST_ITEM,
    summary="Push elements onto the tail of a list",
    history=("2.4.0 Accepts several elements",),
)
def rpush(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return push(db, args[1], args[2:], left=False)


@_list_push(
    "LPUSHX",
    arity=-3,
    reads=FIRST_ITEM,
    since="2.2.0",
    summary="Push elements onto the head of an existing list",
    history=("4.0.0 Accepts several elements",),
)
def lpushx(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return push(db, args[1], args[2:], left=True) if db.exists(args[1]) else 0


@_list_push(
    "RPUSHX",
    arity=-3,
    reads=LAST_ITEM,
    since="2.2.0",
    summary="Push elements onto the tail of an existing list",
    history=("4.0.0 Accepts several elements",),
)
def rpushx(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return push(db, args[1], args[2:], left=False) if db.exists(args[1]) else 0


def _pop(db: Db, args: list[bytes], name: str, *, left: bool) -> Reply:
    if len(args) == 2:
        found = pop(db, args[1], 1, left=left)
        return None if found is None else found[0]
    if len(args) > 3:
        raise errors.arity(name)
    count = at_least(0, args[2], "value is out of range, must be positive")
    if not count:
        return NULL_ARRAY if db.collection(ListValue, args[1]) is None else []
    found = pop(db, args[1], count, left=left)
    return NULL_ARRAY if found is None else found


_list_pop = partial(
    command,
    flags="write fast",
    keys=(1, 1, 1),
    access="RW access delete",
    group="list",
    since="1.0.0",
    complexity="O(N) for N elements returned",
    syntax="key [count:integer@6.2.0]",
    history=("6.2.0 Accepts `count`",),
)


@_list_pop("LPOP", arity=-2, reads=FIRST_ITEM, summary="Pop elements from the head of a list")
def lpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop(db, args, "lpop", left=True)


@_list_pop("RPOP", arity=-2, reads=LAST_ITEM, summary="Pop elements from the tail of a list")
def rpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _pop(db, args, "rpop", left=False)


def pop_first(db: Db, args: Sequence[bytes]) -> Reply:
    """Implements LMPOP, which pops from the first non-empty list. `args` are the arguments from `numkeys` on."""
    keys_count = at_least(1, args[0], "numkeys should be greater than 0")
    if keys_count + 1 >= len(args):
        raise errors.syntax()
    left = is_left(args[keys_count + 1])
    count = pop_count(args[keys_count + 2 :])
    for key in args[1 : keys_count + 1]:
        found = pop(db, key, count, left=left)
        if found is not None:
            return [key, found]
    return NULL_ARRAY


@command(
    "LMPOP",
    arity=-4,
    flags="write movablekeys",
    reads=BOTH_ENDS,
    group="list",
    since="7.0.0",
    key_specs=(counted_keys(1, "RW access delete"),),
    summary="Pop elements from the first non-empty list",
    complexity="O(N+M) for N keys and M elements returned",
    syntax="numkeys:integer key... (where: LEFT | RIGHT) [COUNT count:integer]",
)
def lmpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return pop_first(db, args[1:])


_list_move = partial(
    command, flags="write denyoom", keys=(1, 2, 1), key_specs=(_SOURCE, _TARGET), reads=BOTH_ENDS, group="list"
)


@_list_move(
    "LMOVE",
    arity=5,
    since="6.2.0",
    summary="Move an element from one list to another",
    syntax="source:key#0 destination:key#1 (wherefrom: LEFT | RIGHT) (whereto: LEFT | RIGHT)",
)
def lmove(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return move(db, args[1], args[2], from_left=is_left(args[3]), to_left=is_left(args[4]))


@_list_move(
    "RPOPLPUSH",
    arity=3,
    since="1.2.0",
    summary="Move the last element of a list to the head of another",
    syntax="source:key#0 destination:key#1",
    deprecated="6.2.0 `LMOVE` with `RIGHT` and `LEFT`",
)
def rpoplpush(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return move(db, args[1], args[2], from_left=False, to_left=True)


# --- access by index ---


def _range(start: int, stop: int, length: int) -> tuple[int, int]:
    """Converts inclusive indexes, which count from the end if negative, to a half-open range within `length`."""
    start = max(0, start + length if start < 0 else start)
    end = min(length, (stop + length if stop < 0 else stop) + 1)
    return (start, end) if start < end else (0, 0)


@_list_read("LLEN", arity=2, flags="readonly fast", access="RO", summary="Count the elements of a list", syntax="key")
def llen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(ListValue, args[1])
    return 0 if value is None else len(value)


@_list_read(
    "LRANGE",
    arity=4,
    reads=ItemRanges(lambda args, length: [_range(integer(args[2]), integer(args[3]), length)]),
    summary="Read a range of a list",
    complexity="O(S+N) for N elements returned, where S is the logarithm of the length",
    syntax="key start:integer stop:integer",
)
def lrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    start, stop = integer(args[2]), integer(args[3])
    value = db.collection(ListValue, args[1])
    return [] if value is None else value.slice(*_range(start, stop, len(value)), Meter(db.tunables))


@_list_read("LINDEX", arity=3, summary="Read an element of a list", complexity="O(N)", syntax="key index:integer")
def lindex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(ListValue, args[1])
    if value is None:
        return None
    at = _index(args[2], len(value))
    return None if at is None else value.slice(at, at + 1)[0]


def _index(text: bytes, length: int) -> int | None:
    """Parses an index, which counts from the end if negative. Returns None if out of range. Raises RespError."""
    index = integer(text)
    if index < 0:
        index += length
    return index if 0 <= index < length else None


@_list_write(
    "LSET",
    arity=4,
    access="RW update",
    summary="Replace an element of a list",
    complexity="O(N)",
    syntax="key index:integer element",
)
def lset(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(ListValue, args[1])
    if value is None:
        raise errors.no_such_key()
    at = _index(args[2], len(value))
    if at is None:
        raise errors.generic("index out of range")
    value.splice(at, 1, [args[3]])
    db.notify(LIST, b"lset", args[1])
    return OK


@_list_write(
    "LTRIM",
    arity=4,
    flags="write",
    access="RW delete",
    summary="Keep only a range of a list",
    complexity="O(N) for N elements removed",
    syntax="key start:integer stop:integer",
)
def ltrim(db: Db, args: list[bytes], ctx: Context) -> Reply:
    start, stop = integer(args[2]), integer(args[3])
    value = db.collection(ListValue, args[1])
    if value is not None:
        start, end = _range(start, stop, len(value))
        value.keep(start, end)
        notify_removal(db, ListValue, b"ltrim", args[1])
    return OK


# --- access by value ---


@_list_write(
    "LINSERT",
    arity=5,
    access="RW insert",
    since="2.2.0",
    summary="Insert an element before or after a pivot",
    complexity="O(N) for N elements before the pivot",
    syntax="key (where: BEFORE | AFTER) pivot element",
)
def linsert(db: Db, args: list[bytes], ctx: Context) -> Reply:
    where = args[2].upper()
    if where not in (b"BEFORE", b"AFTER"):
        raise errors.syntax()
    value = db.collection(ListValue, args[1])
    if value is None:
        return 0
    at = next(value.find(args[3], len(value)), None)
    if at is None:
        return -1
    value.splice(at + (where == b"AFTER"), 0, [args[4]])
    db.notify(LIST, b"linsert", args[1])
    return len(value)


@_list_write(
    "LREM",
    arity=4,
    flags="write",
    access="RW delete",
    summary="Remove list elements that equal a value",
    complexity="O(N+M) for N elements of which M are removed",
    syntax="key count:integer element",
)
def lrem(db: Db, args: list[bytes], ctx: Context) -> Reply:
    count = integer(args[2])
    value = db.collection(ListValue, args[1])
    if value is None:
        return 0
    found = value.find(args[3], len(value), backwards=count < 0)
    positions = list(islice(found, min(abs(count) or len(value), len(value))))
    if positions:
        value.remove(positions if count < 0 else positions[::-1])
        notify_removal(db, ListValue, b"lrem", args[1])
    return len(positions)


@_list_read(
    "LPOS",
    arity=-3,
    since="6.0.6",
    summary="Find the indexes of a value in a list",
    complexity="O(N)",
    syntax="key element [RANK rank:integer] [COUNT num-matches:integer] [MAXLEN len:integer]",
)
def lpos(db: Db, args: list[bytes], ctx: Context) -> Reply:
    rank, count, length_max = _lpos_options(args[3:])
    value = db.collection(ListValue, args[1])
    if value is None:
        return None if count is None else []
    found = value.find(args[2], length_max or len(value), backwards=rank < 0)
    later = islice(found, min(abs(rank) - 1, len(value)), None)
    if count is None:
        return next(later, None)
    return list(islice(later, min(count or len(value), len(value))))


def _lpos_options(words: Sequence[bytes]) -> tuple[int, int | None, int]:
    """Parses the options of LPOS into RANK, COUNT (None if not given) and MAXLEN. Raises RespError."""
    rank, count, length_max = 1, None, 0
    for at in range(0, len(words), 2):
        name = words[at].upper()
        if at + 1 == len(words) or name not in (b"RANK", b"COUNT", b"MAXLEN"):
            raise errors.syntax()
        if name == b"RANK":
            rank = integer(words[at + 1])
            if not rank:
                raise errors.generic(
                    "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to "
                    "start from the end of the list"
                )
        elif name == b"COUNT":
            count = at_least(0, words[at + 1], "COUNT can't be negative")
        else:
            length_max = at_least(0, words[at + 1], "MAXLEN can't be negative")
    return rank, count, length_max
