"""Keys under other names, in other databases and in other servers: RENAME, RENAMENX, MOVE, COPY, SWAPDB, DUMP,
RESTORE.

The payload is that of `respkv.keyspace.rdb`: Redis reads ours, and we read Redis's. RESTORE's IDLETIME is kept until
the node stops, FREQ while the policy of `maxmemory` is one that counts uses.
"""

from __future__ import annotations

from typing import NamedTuple

from respkv import errors
from respkv.commands.core.args import database, integer, wrap64
from respkv.commands.core.context import Context
from respkv.commands.core.fanout import FLUSH
from respkv.commands.core.table import KeySpec, command
from respkv.keyspace import rdb
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.kinds import VALUES
from respkv.keyspace.db import NO_EXPIRY, Db
from respkv.keyspace.events import GENERIC
from respkv.keyspace.system import RESERVED
from respkv.keyspace.values import HASH, STRING
from respkv.reply import OK, Reply

_FREQUENCY_MAX = 255
SWAPPED_MAX = 10_000
RESTORED_ITEMS_MAX = 12_000_000
"""Limits the elements that a compressed payload may expand to. A larger payload may have one element per byte."""


def _rename(db: Db, args: list[bytes], *, only_new: bool) -> bool:
    """Whether the key has its new name now. Raises RespError (no such key)."""
    source, target = args[1], args[2]
    if not db.exists(source):
        raise errors.no_such_key()
    if only_new and (source == target or db.exists(target)):
        return False
    if source != target:
        db.rename(source, target)
        db.notify(GENERIC, b"rename_from", source)
        db.notify(GENERIC, b"rename_to", target)
    return True


@command(
    "RENAME",
    arity=3,
    flags="write",
    keys=(1, 2, 1),
    group="generic",
    since="1.0.0",
    summary="Give a key another name",
    key_specs=(KeySpec(1, 0, 1, ("RW", "access", "delete")), KeySpec(2, 0, 1, ("OW", "update"))),
    syntax="key newkey:key#1",
)
def rename(db: Db, args: list[bytes], ctx: Context) -> Reply:
    _rename(db, args, only_new=False)
    return OK


@command(
    "RENAMENX",
    arity=3,
    flags="write fast",
    keys=(1, 2, 1),
    group="generic",
    since="1.0.0",
    key_specs=(KeySpec(1, 0, 1, ("RW", "access", "delete")), KeySpec(2, 0, 1, ("OW", "insert"))),
    summary="Give a key another name unless that is taken",
    syntax="key newkey:key#1",
    history=("3.2.0 Answers 0 instead of an error for two equal names",),
)
def renamenx(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return int(_rename(db, args, only_new=True))


@command(
    "MOVE",
    arity=3,
    flags="write fast",
    keys=(1, 1, 1),
    access="RW access update",
    group="generic",
    since="1.0.0",
    summary="Move a key to another database",
    syntax="key db:integer",
    rewrites=True,
)
def move(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key, there = args[1], db.database(database(args[2]))
    if there is db:
        raise errors.same_object()
    if not db.exists(key) or there.exists(key):
        return 0
    db.rename(key, key, there)
    db.notify(GENERIC, b"move_from", key)
    there.notify(GENERIC, b"move_to", key)
    return 1


@command(
    "SWAPDB",
    arity=3,
    flags="write fast",
    group="server",
    since="4.0.0",
    categories="keyspace dangerous",
    summary="Swap two databases that do not hold many keys",
    spread=FLUSH,
    complexity="O(N) for N keys in both",
    syntax="index1:integer index2:integer",
    rewrites=True,
)
def swapdb(db: Db, args: list[bytes], ctx: Context) -> Reply:
    first, second = (db.database(database(text)) for text in args[1:])
    if first is second:
        return OK
    if len(first.keys) + len(second.keys) > SWAPPED_MAX:
        raise errors.generic(f"SWAPDB writes every key again, and takes no more than {SWAPPED_MAX} of them")
    for key in {*first.keys, *second.keys}:
        if not second.exists(key):
            first.rename(key, key, second)
        elif not first.exists(key):
            second.rename(key, key, first)
        else:
            first.rename(key, RESERVED)  # which no client can name
            second.rename(key, key, first)
            first.rename(RESERVED, key, second)
    return OK


@command(
    "COPY",
    arity=-3,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="generic",
    since="6.2.0",
    summary="Copy a value to another key",
    key_specs=(KeySpec(1, 0, 1, ("RO", "access")), KeySpec(2, 0, 1, ("OW", "update"))),
    complexity="O(N) for N bytes",
    syntax="source:key destination:key#1 [DB destination-db:integer] [REPLACE]",
)
def copy(db: Db, args: list[bytes], ctx: Context) -> Reply:
    source, target = args[1], args[2]
    there, replace = db, False
    words = iter(args[3:])
    for word in words:
        number = None
        if word.upper() == b"REPLACE":
            replace = True
        elif word.upper() == b"DB" and (number := next(words, None)) is not None:
            there = db.database(database(number))
        else:
            raise errors.syntax()
    if source == target and there is db:
        raise errors.same_object()
    if not db.exists(source) or (not replace and there.exists(target)):
        return 0
    db.copy(source, target, there)
    there.notify(GENERIC, b"copy_to", target)
    return 1


@command(
    "DUMP",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="generic",
    since="2.6.0",
    summary="Pack a value for RESTORE",
    tips="nondeterministic_output",
    complexity="O(1) to find the key, then O(N) for N bytes",
    syntax="key",
)
def dump(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.any_collection(args[1])
    if isinstance(value, HashValue):
        return rdb.dump(HASH, value.content(), {field: at_ms - db.ahead_ms for field, at_ms in value.expiries()})
    if value is not None:
        return rdb.dump(value.type, value.content())
    string = db.string(args[1])
    return None if string is None else rdb.dump(STRING, string)


class _Options(NamedTuple):
    """What stands behind the payload of RESTORE. `idle_s` and `frequency` -1: not given."""

    replace: bool = False
    absolute: bool = False
    idle_s: int = -1
    frequency: int = -1


def _restore_options(args: list[bytes]) -> _Options:
    """Raises RespError."""
    options = _Options()
    words = iter(args[4:])
    for word in words:
        name = word.upper()
        number: bytes | None = None
        if name == b"REPLACE":
            options = options._replace(replace=True)
        elif name == b"ABSTTL":
            options = options._replace(absolute=True)
        elif name == b"IDLETIME" and options.frequency < 0 and (number := next(words, None)) is not None:
            options = options._replace(idle_s=integer(number))
            if options.idle_s < 0:
                raise errors.generic("Invalid IDLETIME value, must be >= 0")
        elif name == b"FREQ" and options.idle_s < 0 and (number := next(words, None)) is not None:
            options = options._replace(frequency=integer(number))
            if not 0 <= options.frequency <= _FREQUENCY_MAX:
                raise errors.generic("Invalid FREQ value, must be >= 0 and <= 255")
        else:
            raise errors.syntax()
    return options


def _load(db: Db, payload: bytes, value_bytes_max: int) -> rdb.Value:
    """Decodes the payload of RESTORE. Raises RespError."""
    items_max = max(RESTORED_ITEMS_MAX, len(payload))
    try:
        return rdb.load(payload, value_bytes_max, items_max, db.suspender.check)
    except rdb.BadChecksum:
        raise errors.generic("DUMP payload version or checksum are wrong") from None
    except rdb.TooLarge:
        raise errors.generic(
            f"Bad data format: the payload expands to more than {value_bytes_max} bytes or {items_max} elements; "
            "write the value with several commands"
        ) from None
    except rdb.BadFormat:
        raise errors.generic("Bad data format") from None


_RESTORE_SYNTAX = (
    "key ttl:integer serialized-value [REPLACE@3.0.0] [ABSTTL@5.0.0] [IDLETIME seconds:integer@5.0.0] "
    "[FREQ frequency:integer@5.0.0]"
)
_RESTORE_COMPLEXITY = "O(1) to make the key, then O(N) for N bytes"
_RESTORE_HISTORY = (
    "3.0.0 Takes `REPLACE`",
    "5.0.0 Takes `ABSTTL`",
    "5.0.0 Takes `IDLETIME` and `FREQ`",
)


@command(
    "RESTORE",
    arity=-4,
    flags="write denyoom",
    keys=(1, 1, 1),
    access="OW update",
    group="generic",
    since="2.6.0",
    categories="dangerous",
    summary="Make a key from a payload of DUMP",
    complexity=_RESTORE_COMPLEXITY,
    syntax=_RESTORE_SYNTAX,
    history=_RESTORE_HISTORY,
)
def restore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key, payload = args[1], args[3]
    options = _restore_options(args)
    if not options.replace and db.exists(key):
        raise errors.busy_key()
    ttl_ms = integer(args[2])
    if ttl_ms < 0:
        raise errors.generic("Invalid TTL value, must be >= 0")
    value = _load(db, payload, ctx.value_bytes_max)
    if ttl_ms:
        ttl_ms = wrap64(ttl_ms + (db.ahead_ms if options.absolute else db.now_ms))
    if ttl_ms and ttl_ms <= db.now_ms:
        if db.delete(key):
            db.notify(GENERIC, b"del", key)
        return OK
    if value.type == STRING:
        db.set_string(key, value.content, ttl_ms or NO_EXPIRY)
    else:
        db.set_collection(VALUES[value.type], key, value.content, ttl_ms or NO_EXPIRY)
    if value.expiries:
        db.expire_fields(key, [(field, at_ms + db.ahead_ms) for field, at_ms in value.expiries.items()])
    db.notify(GENERIC, b"restore", key)
    if options.idle_s >= 0:
        db.set_idle(key, options.idle_s * 1000)
    if options.frequency >= 0:
        db.set_frequency(key, options.frequency)
    return OK


@command(
    "RESTORE-ASKING",
    arity=-4,
    flags="write denyoom asking",
    keys=(1, 1, 1),
    access="OW update",
    group="server",
    since="3.0.0",
    categories="keyspace dangerous",
    summary="Do the same as RESTORE, for tools that move slots",
    complexity=_RESTORE_COMPLEXITY,
    syntax=_RESTORE_SYNTAX,
    history=_RESTORE_HISTORY,
    doc_flags="syscmd",
)
def restore_asking(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return restore(db, args, ctx)
