"""The hash commands, except for field expiration."""

from __future__ import annotations

from functools import partial

from respkv.commands.core import longdouble
from respkv.commands.core.args import INT_MAX, INT_MIN, integer, integer_or_error
from respkv.commands.core.context import Context
from respkv.commands.core.members import random_members, scan_members
from respkv.commands.core.reads import ALL_ITEMS, NAMED_MEMBERS, ONE_MEMBER, Members
from respkv.commands.core.results import notify_removal
from respkv.commands.core.table import command
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import HASH
from respkv.replies import errors
from respkv.replies.reply import OK, Pairs, Reply
from respkv.replies.reply_limit import Meter

_hash_write = partial(command, flags="write denyoom fast", keys=(1, 1, 1), group="hash", since="2.0.0")
_hash_read = partial(command, flags="readonly fast", keys=(1, 1, 1), access="RO access", group="hash", since="2.0.0")


def _set_all(db: Db, args: list[bytes], name: str) -> int:
    """Sets the field-value pairs of HSET or HMSET, and returns the number of new fields."""
    if len(args) % 2:
        raise errors.arity(name)
    created = db.changing(HashValue, args[1], whole=False).put_all(args[2:])
    db.notify(HASH, b"hset", args[1])
    return created


@_hash_write(
    "HSET",
    arity=-4,
    access="RW update",
    reads=Members(slice(2, None, 2)),
    summary="Set fields of a hash",
    complexity="O(1) per field",
    syntax="key (field_value: field value)...",
    history=("4.0.0 Accepts several fields",),
)
def hset(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _set_all(db, args, "hset")


@_hash_write(
    "HMSET",
    arity=-4,
    access="RW update",
    reads=Members(slice(2, None, 2)),
    summary="Set fields of a hash",
    complexity="O(N) for N fields",
    syntax="key (field_value: field value)...",
    deprecated="4.0.0 `HSET` with several fields",
)
def hmset(db: Db, args: list[bytes], ctx: Context) -> Reply:
    _set_all(db, args, "hmset")
    return OK


@_hash_write(
    "HSETNX",
    arity=4,
    access="RW insert",
    reads=ONE_MEMBER,
    summary="Set a field of a hash unless it exists",
    syntax="key field value",
)
def hsetnx(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.changing(HashValue, args[1], whole=False)
    if args[2] in value:
        return 0
    value.put(args[2], args[3])
    db.notify(HASH, b"hset", args[1])
    return 1


@_hash_read("HGET", arity=3, reads=ONE_MEMBER, summary="Read a field of a hash", syntax="key field")
def hget(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1], whole=False)
    return None if value is None else value.get(args[2])


@_hash_read(
    "HMGET",
    arity=-3,
    reads=NAMED_MEMBERS,
    summary="Read several fields of a hash",
    complexity="O(N) for N fields",
    syntax="key field...",
)
def hmget(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1], whole=False)
    return [None] * (len(args) - 2) if value is None else Meter(db.tunables).collect(map(value.get, args[2:]))


@_hash_read(
    "HGETALL",
    arity=2,
    flags="readonly",
    reads=ALL_ITEMS,
    summary="Read a whole hash",
    complexity="O(N) for N fields",
    tips="nondeterministic_output_order",
    syntax="key",
)
def hgetall(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1])
    return {} if value is None else value.listed_items()


@_hash_read(
    "HKEYS",
    arity=2,
    flags="readonly",
    reads=ALL_ITEMS,
    summary="List the fields of a hash",
    complexity="O(N) for N fields",
    tips="nondeterministic_output_order",
    syntax="key",
)
def hkeys(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1])
    return [] if value is None else list(value.listed_fields())


@_hash_read(
    "HVALS",
    arity=2,
    flags="readonly",
    reads=ALL_ITEMS,
    summary="List the values in a hash",
    complexity="O(N) for N fields",
    tips="nondeterministic_output_order",
    syntax="key",
)
def hvals(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1])
    return [] if value is None else value.listed_values()


@_hash_read("HLEN", arity=2, access="RO", summary="Count the fields of a hash", syntax="key")
def hlen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1])
    return 0 if value is None else len(value)


@_hash_read(
    "HSTRLEN",
    arity=3,
    access="RO",
    reads=ONE_MEMBER,
    since="3.2.0",
    summary="Return the length of a hash field's value",
    syntax="key field",
)
def hstrlen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1], whole=False)
    return 0 if value is None else len(value.get(args[2]) or b"")


@_hash_read(
    "HEXISTS", arity=3, access="RO", reads=ONE_MEMBER, summary="Check whether a hash has a field", syntax="key field"
)
def hexists(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1], whole=False)
    return int(value is not None and args[2] in value)


@_hash_write(
    "HDEL",
    arity=-3,
    flags="write fast",
    access="RW delete",
    reads=NAMED_MEMBERS,
    summary="Delete fields of a hash",
    complexity="O(N) for N fields",
    syntax="key field...",
    history=("2.4.0 Accepts several fields",),
)
def hdel(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1], whole=False)
    if value is None:
        return 0
    deleted = sum([value.pop(field) is not None for field in args[2:]])
    if deleted:
        notify_removal(db, HashValue, b"hdel", args[1])
    return deleted


@_hash_write(
    "HINCRBY",
    arity=4,
    access="RW access update",
    reads=ONE_MEMBER,
    summary="Increment an integer in a hash",
    syntax="key field increment:integer",
)
def hincrby(db: Db, args: list[bytes], ctx: Context) -> Reply:
    increment = integer(args[3])
    value = db.changing(HashValue, args[1], whole=False)
    old = value.get(args[2])
    total = (0 if old is None else integer_or_error(old, "hash value is not an integer")) + increment
    if not INT_MIN <= total <= INT_MAX:
        raise errors.increment_overflow()
    value.replace(args[2], b"%d" % total)
    db.notify(HASH, b"hincrby", args[1])
    return total


@_hash_write(
    "HINCRBYFLOAT",
    arity=4,
    access="RW access update",
    reads=ONE_MEMBER,
    since="2.6.0",
    summary="Increment a floating-point number in a hash",
    syntax="key field increment:double",
)
def hincrbyfloat(db: Db, args: list[bytes], ctx: Context) -> Reply:
    increment = longdouble.parse(args[3])
    if increment is None:
        raise errors.not_float()
    if isinstance(increment, float):
        raise errors.generic("value is NaN or Infinity")
    value = db.changing(HashValue, args[1], whole=False)
    old = value.get(args[2])
    number = longdouble.parse(b"0" if old is None else old)
    if number is None:
        raise errors.generic("hash value is not a float")
    total = longdouble.add(number, increment)
    if total is None or isinstance(total, float):
        raise errors.increment_not_finite()
    text = longdouble.text_of(total)
    value.replace(args[2], text)
    db.notify(HASH, b"hincrbyfloat", args[1])
    return text


@_hash_read(
    "HRANDFIELD",
    arity=-2,
    flags="readonly",
    since="6.2.0",
    summary="Pick fields of a hash at random",
    complexity="O(N) for N fields",
    tips="nondeterministic_output",
    syntax="key [options: count:integer [WITHVALUES]]",
)
def hrandfield(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return random_members(db, HashValue, args, ctx, b"WITHVALUES")


@_hash_read(
    "HSCAN",
    arity=-3,
    flags="readonly",
    since="2.8.0",
    summary="Scan the fields of a hash with a cursor",
    complexity="O(1) per call, O(N) to scan all N fields",
    tips="nondeterministic_output",
    syntax="key cursor:integer [MATCH pattern] [COUNT count:integer] [NOVALUES@7.4.0]",
)
def hscan(db: Db, args: list[bytes], ctx: Context) -> Reply:
    cursor, fields, values = scan_members(db, HashValue, args)
    return [cursor, Pairs.of_columns(fields, values).words if values else fields]
