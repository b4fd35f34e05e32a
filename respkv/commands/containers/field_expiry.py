"""The hash field expiration commands of Redis 7.4 and 8.0.

An expired field is invisible to all commands, even before it is physically removed.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Final

from respkv.commands.core.args import at_least, integer
from respkv.commands.core.context import Context
from respkv.commands.core.reads import Members
from respkv.commands.core.results import notify_removal
from respkv.commands.core.table import command
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.db import NO_EXPIRY, Db
from respkv.keyspace.events import HASH
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.replies.reply_limit import Meter

AT_MS_MAX: Final = (1 << 46) - 1
"""The latest expiry time that a hash field may have, in ms."""
_COUNT_MAX: Final = (1 << 31) - 1

# The per-field reply codes.
_ABSENT: Final = -2
_NO_EXPIRY: Final = -1
_CONDITION_NOT_MET: Final = 0
_DONE: Final = 1
_DELETED: Final = 2

_CONDITIONS: Final = frozenset((b"NX", b"XX", b"GT", b"LT"))
_COMPLEXITY: Final = "O(N) for N fields"
_FIELDS: Final = " FIELDS (fields: numfields:integer field...)"
_CONDITION: Final = " [condition: NX | XX | GT | LT]"
_TIMES: Final = (
    "EX seconds:integer | PX milliseconds:integer | EXAT unix-time-seconds:unix-time | "
    "PXAT unix-time-milliseconds:unix-time"
)


def _fields(args: list[bytes]) -> list[bytes]:
    """Parses `FIELDS numfields field...` directly after the key, and returns the fields. Raises RespError."""
    if args[2].upper() != b"FIELDS":
        raise errors.generic("Mandatory argument FIELDS is missing or not at the right position")
    if at_least(1, args[3], "Number of fields must be a positive integer") != len(args) - 4:
        raise errors.generic("The `numfields` parameter must match the number of arguments")
    return args[4:]


def _counted(args: list[bytes], at: int, width: int, known: list[bytes], message: str) -> list[bytes]:
    """Returns the arguments of a FIELDS clause whose count is at index `at`, with `width` arguments per field.

    `known` holds the fields of an earlier FIELDS clause, which makes this one an error. Raises RespError, with
    `message` if the count is invalid.
    """
    if known:
        raise errors.generic("FIELDS keyword specified multiple times")
    count = at_least(1, args[at], message)
    if count > _COUNT_MAX:
        raise errors.generic(message)
    if count * width > len(args) - at - 1:
        raise errors.generic("wrong number of arguments")
    return args[at + 1 : at + 1 + count * width]


def _unknown(argument: bytes) -> RespError:
    return errors.generic(f"unknown argument: {errors.quoted(argument, len(argument))}")


def _missing_fields() -> RespError:
    return errors.generic("missing FIELDS argument")


def _expire_at(name: str, text: bytes, unit_ms: int, base_ms: int) -> int:
    """Parses a time in units of `unit_ms` after `base_ms`, and returns the expiry time in ms of shard time.

    Raises RespError. `name` is the command's name, for the error message.
    """
    value = integer(text)
    if value < 0:
        raise errors.generic("invalid expire time, must be >= 0")
    if value * unit_ms > AT_MS_MAX - base_ms:
        raise errors.invalid_expire(name)
    return value * unit_ms + base_ms if value else 0  # a TTL of 0 has passed, even if `base_ms` is after `db.now_ms`


# --- setting expiries ---


def _expire(db: Db, args: list[bytes], name: str, unit_ms: int, base_ms: int) -> Reply:
    key = args[1]
    value = db.collection(HashValue, key, whole=False)
    at_ms = _expire_at(name, args[2], unit_ms, base_ms)
    names, condition = _names_and_condition(args)
    if value is None:
        return [_ABSENT] * len(names)
    found = [_expire_field(db, value, name, at_ms, condition) for name in names]
    if _DELETED in found:
        notify_removal(db, HashValue, b"hdel", key)
    elif _DONE in found:
        db.notify(HASH, b"hexpire", key)
    return found


def _names_and_condition(args: list[bytes]) -> tuple[list[bytes], bytes]:
    """Parses the FIELDS clause and the condition of HEXPIRE and its variants, which follow the time in any order.

    Returns the field names and the condition: NX, XX, GT, LT or empty. Raises RespError.
    """
    names: list[bytes] = []
    conditions: set[bytes] = set()
    at = 3
    while at < len(args):
        word = args[at].upper()
        at += 1
        if word == b"FIELDS":
            if not names and at + 1 >= len(args):
                raise errors.generic("FIELDS requires at least numfields and one field argument")
            names = _counted(args, at, 1, names, "Parameter `numFields` should be greater than 0")
            at += 1 + len(names)
        elif word in _CONDITIONS:
            conditions.add(word)
        else:
            raise _unknown(args[at - 1])
    if not names:
        raise _missing_fields()
    if len(conditions) > 1:
        raise errors.generic("Multiple condition flags specified")
    return names, b"".join(conditions)


def _expire_field(db: Db, value: HashValue, name: bytes, at_ms: int, condition: bytes = b"") -> int:
    if name not in value:
        return _ABSENT
    before_ms = value.expire_at_ms(name)
    if (
        (condition == b"NX" and before_ms)
        or (condition == b"XX" and not before_ms)
        or (condition == b"GT" and (not before_ms or at_ms <= before_ms))
        or (condition == b"LT" and before_ms and at_ms >= before_ms)
    ):
        return _CONDITION_NOT_MET
    if at_ms <= db.now_ms:
        value.pop(name)
        return _DELETED
    value.expire(name, at_ms)
    return _DONE


_expiry_write = partial(
    command,
    flags="write fast",
    keys=(1, 1, 1),
    access="RW update",
    reads=Members(slice(5, None)),
    group="hash",
    since="7.4.0",
    complexity=_COMPLEXITY,
)


@_expiry_write(
    "HEXPIRE",
    arity=-6,
    summary="Set a time to live for hash fields, in seconds",
    syntax="key seconds:integer" + _CONDITION + _FIELDS,
)
def hexpire(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _expire(db, args, "hexpire", 1000, db.ttl_base_ms)


@_expiry_write(
    "HPEXPIRE",
    arity=-6,
    summary="Set a time to live for hash fields, in milliseconds",
    syntax="key milliseconds:integer" + _CONDITION + _FIELDS,
)
def hpexpire(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _expire(db, args, "hpexpire", 1, db.ttl_base_ms)


@_expiry_write(
    "HEXPIREAT",
    arity=-6,
    summary="Expire hash fields at a Unix time in seconds",
    syntax="key unix-time-seconds:unix-time" + _CONDITION + _FIELDS,
)
def hexpireat(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _expire(db, args, "hexpireat", 1000, db.ahead_ms)


@_expiry_write(
    "HPEXPIREAT",
    arity=-6,
    summary="Expire hash fields at a Unix time in milliseconds",
    syntax="key unix-time-milliseconds:unix-time" + _CONDITION + _FIELDS,
)
def hpexpireat(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _expire(db, args, "hpexpireat", 1, db.ahead_ms)


@_expiry_write(
    "HPERSIST",
    arity=-5,
    reads=Members(slice(4, None)),
    summary="Remove the expiry of hash fields",
    syntax="key" + _FIELDS,
)
def hpersist(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1], whole=False)
    names = _fields(args)
    if value is None:
        return [_ABSENT] * len(names)
    found = [_persist_field(value, name) for name in names]
    if _DONE in found:
        db.notify(HASH, b"hpersist", args[1])
    return found


def _persist_field(value: HashValue, name: bytes) -> int:
    if name not in value:
        return _ABSENT
    if not value.expire_at_ms(name):
        return _NO_EXPIRY
    value.expire(name, NO_EXPIRY)
    return _DONE


# --- reading expiries ---


def _times(db: Db, args: list[bytes], unit_ms: int, *, is_ttl: bool) -> Reply:
    """Implements HTTL and its variants: returns each field's expiry as a TTL or a Unix time, in units of `unit_ms`.

    Times are rounded up. The result is -1 for a field without an expiry, and -2 for a missing field.
    """
    value = db.collection(HashValue, args[1], whole=False)
    names = _fields(args)
    found: list[int] = []
    for name in names:
        if value is None or name not in value:
            found.append(_ABSENT)
        else:
            at_ms = value.expire_at_ms(name)
            time_ms = db.ttl_ms(at_ms) if is_ttl else at_ms - db.ahead_ms
            found.append(-(-time_ms // unit_ms) if at_ms else _NO_EXPIRY)
    return found


_expiry_read = partial(
    command,
    flags="readonly fast",
    keys=(1, 1, 1),
    access="RO access",
    reads=Members(slice(4, None)),
    group="hash",
    since="7.4.0",
    complexity=_COMPLEXITY,
    syntax="key" + _FIELDS,
)


@_expiry_read(
    "HTTL",
    arity=-5,
    summary="Return the remaining time to live of hash fields, in seconds",
    tips="nondeterministic_output",
)
def httl(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _times(db, args, 1000, is_ttl=True)


@_expiry_read(
    "HPTTL",
    arity=-5,
    summary="Return the remaining time to live of hash fields, in milliseconds",
    tips="nondeterministic_output",
)
def hpttl(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _times(db, args, 1, is_ttl=True)


@_expiry_read("HEXPIRETIME", arity=-5, summary="Return the expiry of hash fields as a Unix time in seconds")
def hexpiretime(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _times(db, args, 1000, is_ttl=False)


@_expiry_read("HPEXPIRETIME", arity=-5, summary="Return the expiry of hash fields as a Unix time in milliseconds")
def hpexpiretime(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _times(db, args, 1, is_ttl=False)


# --- combined reads and writes ---


@dataclass(slots=True)
class _Options:
    """The options of HGETEX and HSETEX. `expiry` is EX, PX, EXAT, PXAT, PERSIST, KEEPTTL or empty."""

    fields: list[bytes] = field(default_factory=list)  # for HSETEX, alternating fields and values
    expiry: bytes = b""
    at_ms: int = NO_EXPIRY
    condition: bytes = b""  # FNX or FXX, which apply to the fields
    key_condition: bytes = b""  # NX or XX


def _options(db: Db, name: str, args: list[bytes], other_expiry: bytes) -> _Options:
    """Parses the options of the command `name`, HGETEX or HSETEX. Raises RespError.

    `other_expiry` is the command's expiry option that takes no time: PERSIST for HGETEX, KEEPTTL for HSETEX.
    """
    found, sets = _Options(), name == "hsetex"
    base_ms = db.ttl_base_ms
    units = {b"EX": (1000, base_ms), b"PX": (1, base_ms), b"EXAT": (1000, db.ahead_ms), b"PXAT": (1, db.ahead_ms)}
    at = 2
    while at < len(args):
        word = args[at].upper()
        at += 1
        if word == b"FIELDS":
            if not found.fields and at == len(args):
                raise errors.arity(name)
            found.fields = _counted(args, at, 1 + sets, found.fields, "invalid number of fields")
            at += 1 + len(found.fields)
        elif word in units or word == other_expiry:
            if found.expiry:
                raise errors.generic(
                    f"Only one of EX, PX, EXAT, PXAT or {other_expiry.decode()} arguments can be specified"
                )
            found.expiry = word
            if word in units:
                if at == len(args):
                    raise errors.generic("missing expire time")
                found.at_ms = _expire_at(name, args[at], *units[word])
                at += 1
        elif sets and word in (b"FNX", b"FXX"):
            if found.condition:
                raise errors.generic("Only one of FXX or FNX arguments can be specified")
            found.condition = word
        elif sets and word in (b"NX", b"XX"):
            if found.key_condition not in (b"", word):
                raise errors.syntax()
            found.key_condition = word
        else:
            raise _unknown(args[at - 1])
    if not found.fields:
        raise _missing_fields()
    return found


_fields_write = partial(
    command, flags="write fast", keys=(1, 1, 1), group="hash", since="8.0.0", complexity=_COMPLEXITY
)


@_fields_write(
    "HGETEX",
    arity=-5,
    access="RW access update",
    key_notes="Writes when an expiry changes",
    summary="Read hash fields and change their expiry",
    syntax=f"key [expiration: {_TIMES} | PERSIST]" + _FIELDS,
)
def hgetex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key = args[1]
    value = db.collection(HashValue, key, whole=False)
    options = _options(db, "hgetex", args, b"PERSIST")
    if value is None:
        return [None] * len(options.fields)
    found: list[bytes | None] = []
    done: set[int] = set()
    meter = Meter(db.tunables)
    for name in options.fields:
        found.append(meter.add(value.get(name)))
        if options.expiry == b"PERSIST":
            done.add(_persist_field(value, name))
        elif options.expiry:
            done.add(_expire_field(db, value, name, options.at_ms))
    if _DELETED in done:
        notify_removal(db, HashValue, b"hdel", key)
    elif _DONE in done:
        db.notify(HASH, b"hpersist" if options.expiry == b"PERSIST" else b"hexpire", key)
    return found


@_fields_write(
    "HSETEX",
    arity=-6,
    flags="write denyoom fast",
    access="RW update",
    summary="Set hash fields and their expiry",
    syntax=f"key [key-condition: NX | XX]@9.0.0 [condition: FNX | FXX] [expiration: {_TIMES} | KEEPTTL] "
    "FIELDS (fields: numfields:integer (data: field value)...)",
)
def hsetex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key = args[1]
    options = _options(db, "hsetex", args, b"KEEPTTL")
    if options.key_condition and db.exists(key) == (options.key_condition == b"NX"):
        return 0
    value = db.changing(HashValue, key, whole=False)
    names, texts = options.fields[::2], options.fields[1::2]
    if options.condition and any((name in value) == (options.condition == b"FNX") for name in names):
        return 0
    done: set[int] = set()
    for name, text in zip(names, texts, strict=True):
        if options.expiry == b"KEEPTTL":
            value.replace(name, text)
        else:
            value.put(name, text)
            if options.expiry:
                done.add(_expire_field(db, value, name, options.at_ms))
    db.notify(HASH, b"hset", key)
    if _DELETED in done:
        notify_removal(db, HashValue, b"hdel", key)
    elif _DONE in done:
        db.notify(HASH, b"hexpire", key)
    return 1


@_fields_write(
    "HGETDEL",
    arity=-5,
    access="RW access delete",
    reads=Members(slice(4, None)),
    summary="Read fields of a hash and delete them",
    syntax="key" + _FIELDS,
)
def hgetdel(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(HashValue, args[1], whole=False)
    names = _fields(args)
    found = Meter(db.tunables).collect(None if value is None else value.pop(name) for name in names)
    if any(text is not None for text in found):
        notify_removal(db, HashValue, b"hdel", args[1])
    return found
