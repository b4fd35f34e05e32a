"""The set commands."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import filterfalse, repeat

from respkv.commands.core.args import at_least
from respkv.commands.core.context import Context
from respkv.commands.core.members import common_members, count_common, random_members, scan_members
from respkv.commands.core.reads import ALL_ITEMS, NAMED_MEMBERS, ONE_MEMBER, Members
from respkv.commands.core.results import notify_removal, store
from respkv.commands.core.table import KeySpec, command, counted_keys
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import SET
from respkv.keyspace.suspension import map_in_chunks
from respkv.replies import errors
from respkv.replies.reply import OrderedSet, Reply
from respkv.replies.reply_limit import Meter

_set_write = partial(command, flags="write fast", keys=(1, 1, 1), group="set", since="1.0.0")
_set_read = partial(command, flags="readonly", keys=(1, 1, 1), access="RO access", group="set", since="1.0.0")

# --- one set ---


@_set_write(
    "SADD",
    arity=-3,
    flags="write denyoom fast",
    access="RW insert",
    reads=NAMED_MEMBERS,
    summary="Add members to a set",
    complexity="O(1) per member",
    syntax="key member...",
    history=("2.4.0 Accepts several members",),
)
def sadd(db: Db, args: list[bytes], ctx: Context) -> Reply:
    added = sum(map(db.changing(SetValue, args[1]).put, args[2:], repeat(True)))
    if added:
        db.notify(SET, b"sadd", args[1])
    return added


@_set_write(
    "SREM",
    arity=-3,
    access="RW delete",
    reads=NAMED_MEMBERS,
    summary="Remove members from a set",
    complexity="O(N) for N members",
    syntax="key member...",
    history=("2.4.0 Accepts several members",),
)
def srem(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SetValue, args[1])
    removed = 0 if value is None else sum([value.pop(member) is not None for member in args[2:]])
    if removed:
        notify_removal(db, SetValue, b"srem", args[1])
    return removed


@_set_read(
    "SMEMBERS",
    arity=2,
    reads=ALL_ITEMS,
    summary="List the members of a set",
    complexity="O(N) for N members",
    tips="nondeterministic_output_order",
    syntax="key",
)
def smembers(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SetValue, args[1])
    return OrderedSet(() if value is None else value.listed_fields())


@_set_read(
    "SISMEMBER",
    arity=3,
    flags="readonly fast",
    access="RO",
    reads=ONE_MEMBER,
    summary="Check whether a value is a member of a set",
    syntax="key member",
)
def sismember(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SetValue, args[1])
    return int(value is not None and args[2] in value)


@_set_read(
    "SMISMEMBER",
    arity=-3,
    flags="readonly fast",
    reads=NAMED_MEMBERS,
    since="6.2.0",
    summary="Check which of several values are members of a set",
    complexity="O(N) for N members",
    syntax="key member...",
)
def smismember(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SetValue, args[1])
    return [int(value is not None and member in value) for member in args[2:]]


@_set_read("SCARD", arity=2, flags="readonly fast", access="RO", summary="Count the members of a set", syntax="key")
def scard(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(SetValue, args[1])
    return 0 if value is None else len(value)


@_set_write(
    "SPOP",
    arity=-2,
    access="RW access delete",
    summary="Remove members of a set at random, and return them",
    complexity="O(1) without a count, otherwise O(N) for N members",
    tips="nondeterministic_output",
    syntax="key [count:integer@3.2.0]",
    history=("3.2.0 Accepts `count`",),
)
def spop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 3:
        raise errors.syntax()
    count = 1 if len(args) == 2 else at_least(0, args[2], "value is out of range, must be positive")
    value = db.collection(SetValue, args[1])
    found = [] if value is None else value.pick_several(count, ctx.rng)
    if value is not None and found:
        if count > 1 and len(found) == len(value):
            db.delete(args[1])
        else:
            for member in found:
                value.pop(member)
        notify_removal(db, SetValue, b"spop", args[1])
    if len(args) == 2:
        return found[0] if found else None
    return OrderedSet(found)


@_set_read(
    "SRANDMEMBER",
    arity=-2,
    summary="Pick members of a set at random",
    complexity="O(1) without a count, otherwise O(N) for N members",
    tips="nondeterministic_output",
    syntax="key [count:integer@2.6.0]",
    history=("2.6.0 Accepts `count`",),
)
def srandmember(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 3:
        raise errors.syntax()
    return random_members(db, SetValue, args, ctx)


@_set_read(
    "SSCAN",
    arity=-3,
    since="2.8.0",
    summary="Scan the members of a set with a cursor",
    complexity="O(1) per call, O(N) to scan all N members",
    tips="nondeterministic_output",
    syntax="key cursor:integer [MATCH pattern] [COUNT count:integer]",
)
def sscan(db: Db, args: list[bytes], ctx: Context) -> Reply:
    cursor, members, _ = scan_members(db, SetValue, args)
    return [cursor, members]


@command(
    "SMOVE",
    arity=4,
    flags="write fast",
    keys=(1, 2, 1),
    reads=Members(slice(3, 4)),
    group="set",
    since="1.0.0",
    key_specs=(KeySpec(1, 0, 1, ("RW", "access", "delete")), KeySpec(2, 0, 1, ("RW", "insert"))),
    summary="Move a member from one set to another",
    syntax="source:key destination:key#1 member",
)
def smove(db: Db, args: list[bytes], ctx: Context) -> Reply:
    source_key, target_key, member = args[1:]
    source = db.collection(SetValue, source_key)
    if source is None:
        return 0
    target = db.changing(SetValue, target_key)
    if member not in source:
        return 0
    if source_key != target_key:
        source.pop(member)
        notify_removal(db, SetValue, b"srem", source_key)
        if target.add(member):
            db.notify(SET, b"sadd", target_key)
    return 1


# --- several sets ---


def _sets(db: Db, keys: Iterable[bytes]) -> list[SetValue | None]:
    """Returns the set at each key, or None for a missing key. Raises RespError (WRONGTYPE)."""
    return map_in_chunks(partial(db.collection, SetValue), keys, db.suspender.check)


def _intersection(db: Db, keys: list[bytes]) -> list[bytes]:
    """Returns the members of the intersection of the sets at `keys`. Raises RespError at the reply size limit."""
    found, meter = list[bytes](), Meter(db.tunables)
    for members in common_members(_sets(db, dict.fromkeys(keys))):
        meter.add_strings(members)
        found += members
    return found


def _union(db: Db, keys: list[bytes]) -> list[bytes]:
    """Returns the members of the union of the sets at `keys`. Raises RespError at the reply size limit."""
    found, meter = dict[bytes, bool](), Meter(db.tunables)
    for value in filter(None, _sets(db, dict.fromkeys(keys))):
        for data in value.by_page():
            meter.add_strings(list(filterfalse(found.__contains__, data)))
            found |= data
            db.suspender.check()
    return list(found)


def _difference(db: Db, keys: list[bytes]) -> list[bytes]:
    """Returns the members of the first set that are in none of the others. Raises RespError at the reply size limit."""
    first, *others = _sets(db, [keys[0], *dict.fromkeys(keys[1:])])
    return [] if first is None else list(first.difference(others))


def _set_reply(db: Db, members: list[bytes]) -> OrderedSet:
    """Builds a set reply. As in Redis, a small set of integers is sorted in ascending order."""
    return OrderedSet(db.encodings.as_intset(members, len(members)) or members)


def _store(db: Db, args: list[bytes], combine: Callable[[Db, list[bytes]], list[bytes]], event: bytes) -> int:
    """Implements SINTERSTORE, SUNIONSTORE and SDIFFSTORE, and returns the cardinality of the result.

    `combine` computes the members from the source keys. `event` is the name of the keyspace notification to emit.
    """
    return store(db, SetValue, event, args[1], combine(db, args[2:]))


_SOURCES = KeySpec(2, -1, 1, ("RO", "access"))
_OVERWRITES = (KeySpec(1, 0, 1, ("OW", "update")), _SOURCES)
_INTERSECTION_COMPLEXITY = "O(N*M) for M sets of which the smallest has N members"
_ALL_COMPLEXITY = "O(N) for N members in total"

_combination_read = partial(
    command,
    flags="readonly",
    keys=(1, -1, 1),
    access="RO access",
    group="set",
    since="1.0.0",
    tips="nondeterministic_output_order",
    syntax="key...",
)


@_combination_read("SINTER", arity=-2, summary="Return the intersection of sets", complexity=_INTERSECTION_COMPLEXITY)
def sinter(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _set_reply(db, _intersection(db, args[1:]))


_combination_store = partial(
    command, flags="write denyoom", keys=(1, -1, 1), group="set", since="1.0.0", syntax="destination:key key#1..."
)


@_combination_store(
    "SINTERSTORE",
    arity=-3,
    key_specs=(KeySpec(1, 0, 1, ("RW", "update")), _SOURCES),
    complexity=_INTERSECTION_COMPLEXITY,
    summary="Store the intersection of sets",
)
def sinterstore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _store(db, args, _intersection, b"sinterstore")


@command(
    "SINTERCARD",
    arity=-3,
    flags="readonly movablekeys",
    group="set",
    since="7.0.0",
    key_specs=(counted_keys(1, "RO access"),),
    complexity=_INTERSECTION_COMPLEXITY,
    summary="Count the members of the intersection of sets",
    syntax="numkeys:integer key... [LIMIT limit:integer]",
)
def sintercard(db: Db, args: list[bytes], ctx: Context) -> Reply:
    count = at_least(1, args[1], "numkeys should be greater than 0")
    if count > len(args) - 2:
        raise errors.generic("Number of keys can't be greater than number of args")
    limit = 0
    for position in range(2 + count, len(args), 2):
        if args[position].upper() != b"LIMIT" or position + 1 == len(args):
            raise errors.syntax()
        limit = at_least(0, args[position + 1], "LIMIT can't be negative")
    return count_common(_sets(db, dict.fromkeys(args[2 : 2 + count])), limit)


@_combination_read("SUNION", arity=-2, reads=ALL_ITEMS, summary="Return the union of sets", complexity=_ALL_COMPLEXITY)
def sunion(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _set_reply(db, _union(db, args[1:]))


@_combination_store(
    "SUNIONSTORE",
    arity=-3,
    key_specs=_OVERWRITES,
    reads=ALL_ITEMS,
    summary="Store the union of sets",
    complexity=_ALL_COMPLEXITY,
)
def sunionstore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _store(db, args, _union, b"sunionstore")


@_combination_read(
    "SDIFF",
    arity=-2,
    summary="Return the members of the first set that are in none of the others",
    complexity=_ALL_COMPLEXITY,
)
def sdiff(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _set_reply(db, _difference(db, args[1:]))


@_combination_store(
    "SDIFFSTORE",
    arity=-3,
    key_specs=_OVERWRITES,
    summary="Store the members of the first set that are in none of the others",
    complexity=_ALL_COMPLEXITY,
)
def sdiffstore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _store(db, args, _difference, b"sdiffstore")
