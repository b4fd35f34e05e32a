"""The string commands: SET and GET with their variants, counters, APPEND, and the multi-key forms.

Arguments are checked in Redis's order (syntax, numbers, type, condition), because that determines which error a client
sees. Counters are stored as canonical decimal text, so that INCR and its variants can parse them again.
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Final

from respkv.commands.core import longdouble
from respkv.commands.core.args import INT32_MAX, INT_MAX, INT_MIN, at_least, expire_at, integer
from respkv.commands.core.context import Context
from respkv.commands.core.fanout import MGET, MSET
from respkv.commands.core.reads import NO_VALUE, STRING_LENGTH, NoValue
from respkv.commands.core.table import command, counted_keys
from respkv.commands.strings.conditional import CONDITIONS, Condition
from respkv.commands.strings.conditional import SYNTAX as COMPARED
from respkv.keyspace.db import NO_EXPIRY, Db
from respkv.keyspace.events import GENERIC, STRING
from respkv.keyspace.suspension import checked
from respkv.replies import errors
from respkv.replies.reply import OK, Reply

# Maps each expiry option to its unit in ms and whether it is relative to now.
EXPIRE_OPTIONS = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
_CONDITIONS = frozenset((*CONDITIONS, b"NX", b"XX"))
_WITH_TEXT = frozenset((*CONDITIONS, *EXPIRE_OPTIONS))


_GETEX_OPTIONS = frozenset((*EXPIRE_OPTIONS, b"PERSIST"))
_MSETEX_OPTIONS = frozenset((*EXPIRE_OPTIONS, b"KEEPTTL", b"NX", b"XX"))
_SET_OPTIONS = frozenset((*_MSETEX_OPTIONS, *CONDITIONS, b"GET"))
_CACHED_BYTES_MAX = 20  # the maximum length of a time argument

_string_write = partial(command, flags="write denyoom", keys=(1, 1, 1), group="string")
_string_read = partial(command, flags="readonly fast", keys=(1, 1, 1), access="RO access", group="string")


@dataclass(slots=True)
class Options:
    """The options of SET, GETEX and MSETEX: at most one kind of expiry and one condition, each of which may repeat."""

    condition: bytes = b""  # NX, XX, or one of `CONDITIONS`
    expected: bytes = b""
    get: bool = False
    expire_kind: bytes = b""  # EX, PX, EXAT, PXAT, KEEPTTL, PERSIST, or none
    expire_text: bytes = b""

    def at_ms(self, name: str, db: Db) -> int:
        """Returns the expiry time in ms that EX, PX, EXAT or PXAT requests, or NO_EXPIRY if none was given.

        The result is in shard time. `name` is the command's name, for error messages.
        """
        if self.expire_kind not in EXPIRE_OPTIONS:
            return NO_EXPIRY
        unit_ms, relative = EXPIRE_OPTIONS[self.expire_kind]
        return expire_at(name, self.expire_text, unit_ms, db.ttl_base_ms if relative else db.ahead_ms)

    @classmethod
    def parse(cls, args: Sequence[bytes], known: AbstractSet[bytes]) -> Options:
        """Parses `args`, accepting only the options in `known`. Raises RespError (syntax error)."""
        found, words = cls(), iter(args)
        for word in words:
            option = word.upper()
            if option not in known:
                raise errors.syntax()
            if option == b"GET":
                found.get = True
                continue
            is_condition = option in _CONDITIONS
            if (found.condition if is_condition else found.expire_kind) not in (b"", option):
                raise errors.syntax()
            text = next(words, None) if option in _WITH_TEXT else b""
            if text is None:
                raise errors.syntax()
            if is_condition:
                found.condition, found.expected = option, text
            else:
                found.expire_kind, found.expire_text = option, text
        return found


def _options(args: Sequence[bytes], known: AbstractSet[bytes]) -> Options:
    """Parses the options of SET or GETEX.

    Short option lists such as `NX EX 60` are common, and are cached because parsing is slow relative to the command.
    """
    count = len(args)  # only valid lists are cached, and their first word is an option's name
    if 0 < count <= 3 and len(args[-1]) <= _CACHED_BYTES_MAX and (count < 3 or len(args[1]) <= _CACHED_BYTES_MAX):
        return _parse_cached(tuple(args), known)
    return Options.parse(args, known)


_parse_cached: Final = lru_cache(1024)(Options.parse)


@_string_write(
    "SET",
    arity=-3,
    access="RW access update variable_flags",
    key_notes="Reads only if `GET` is given",
    reads=NoValue(unless=lambda args: b"GET" in map(bytes.upper, args[3:])),
    since="1.0.0",
    summary="Set a string",
    syntax=f"key value [condition: NX | XX | {COMPARED}]@2.6.12 [GET@6.2.0] "
    "[expiration: EX seconds:integer@2.6.12 | PX milliseconds:integer@2.6.12 | "
    "EXAT unix-time-seconds:unix-time@6.2.0 | PXAT unix-time-milliseconds:unix-time@6.2.0 | KEEPTTL@6.0.0]",
    history=(
        "2.6.12 Accepts `NX`, `XX`, `EX` and `PX`",
        "6.0.0 Accepts `KEEPTTL`",
        "6.2.0 Accepts `EXAT`, `PXAT` and `GET`",
        "7.0.0 Accepts `GET` together with `NX`",
        "8.4.0 Accepts `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE`",
    ),
)
def set_(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key, value = args[1], args[2]
    if len(args) == 3:
        db.set_string(key, value)
        db.notify(STRING, b"set", key)
        return OK
    options = _options(args[3:], _SET_OPTIONS)
    at_ms = options.at_ms("set", db)
    old = db.read_string(key) if options.get else None
    if options.condition in CONDITIONS:
        if not Condition(options.condition, options.expected).holds(old if options.get else db.string(key)):
            return old
    elif options.condition:
        exists = old is not None or (not options.get and db.exists(key))
        if exists == (options.condition == b"NX"):
            return old
    db.set_string(key, value, db.expire_at_ms(key) if options.expire_kind == b"KEEPTTL" else at_ms)
    if db.observer is not None:
        _notify_set(db, key, expires=at_ms != NO_EXPIRY)
    return old if options.get else OK


def _notify_set(db: Db, key: bytes, *, expires: bool) -> None:
    db.notify(STRING, b"set", key)
    if expires:
        db.notify(GENERIC, b"expire", key)


@_string_write(
    "SETNX",
    arity=3,
    flags="write denyoom fast",
    access="OW insert",
    reads=NO_VALUE,
    since="1.0.0",
    summary="Set a string unless the key exists",
    syntax="key value",
)
def setnx(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if db.exists(args[1]):
        return 0
    db.set_string(args[1], args[2])
    db.notify(STRING, b"set", args[1])
    return 1


@_string_write(
    "SETEX",
    arity=4,
    access="OW update",
    reads=NO_VALUE,
    since="2.0.0",
    summary="Set a string with a time to live in seconds",
    syntax="key seconds:integer value",
)
def setex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    db.set_string(args[1], args[3], expire_at("setex", args[2], 1000, db.ttl_base_ms))
    _notify_set(db, args[1], expires=True)
    return OK


@_string_write(
    "PSETEX",
    arity=4,
    access="OW update",
    reads=NO_VALUE,
    since="2.6.0",
    summary="Set a string with a time to live in milliseconds",
    syntax="key milliseconds:integer value",
)
def psetex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    db.set_string(args[1], args[3], expire_at("psetex", args[2], 1, db.ttl_base_ms))
    _notify_set(db, args[1], expires=True)
    return OK


@_string_read("GET", arity=2, since="1.0.0", summary="Read a string", syntax="key")
def get(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return db.string(args[1])


@_string_write(
    "GETSET",
    arity=3,
    flags="write denyoom fast",
    access="RW access update",
    since="1.0.0",
    summary="Replace a string and return the old one",
    syntax="key value",
    deprecated="6.2.0 `SET` with `GET`",
)
def getset(db: Db, args: list[bytes], ctx: Context) -> Reply:
    old = db.read_string(args[1])
    db.set_string(args[1], args[2])
    db.notify(STRING, b"set", args[1])
    return old


@_string_write(
    "GETDEL",
    arity=2,
    flags="write fast",
    access="RW access delete",
    since="6.2.0",
    summary="Read a string and delete it",
    syntax="key",
)
def getdel(db: Db, args: list[bytes], ctx: Context) -> Reply:
    old = db.read_string(args[1])
    if old is not None:
        db.delete(args[1])
        db.notify(GENERIC, b"del", args[1])
    return old


@_string_write(
    "GETEX",
    arity=-2,
    flags="write fast",
    access="RW access update",
    key_notes="Writes when the expiry changes",
    since="6.2.0",
    summary="Read a string and change its expiry",
    syntax="key [expiration: EX seconds:integer | PX milliseconds:integer | "
    "EXAT unix-time-seconds:unix-time | PXAT unix-time-milliseconds:unix-time | PERSIST]",
)
def getex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key = args[1]
    options = _options(args[2:], _GETEX_OPTIONS)
    value = db.read_string(key)
    if value is None:
        return None
    at_ms = options.at_ms("getex", db)
    if at_ms != NO_EXPIRY:
        db.set_expiry(key, at_ms)
        db.notify(GENERIC, b"expire" if at_ms > db.now_ms else b"del", key)
    elif options.expire_kind == b"PERSIST" and db.expire_at_ms(key) != NO_EXPIRY:
        db.set_expiry(key, NO_EXPIRY)
        db.notify(GENERIC, b"persist", key)
    return value


@_string_write(
    "APPEND",
    arity=3,
    flags="write denyoom fast",
    access="RW insert",
    reads=STRING_LENGTH,
    since="2.0.0",
    summary="Append bytes to a string",
    complexity="O(1) for a short suffix",
    syntax="key value",
)
def append(db: Db, args: list[bytes], ctx: Context) -> Reply:
    length = db.append_to(args[1], args[2], ctx.value_bytes_max)
    db.notify(STRING, b"append", args[1])
    return length


@_string_read(
    "STRLEN",
    arity=2,
    access="RO",
    reads=STRING_LENGTH,
    since="2.2.0",
    summary="Return the length of a string in bytes",
    syntax="key",
)
def strlen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return db.string_length(args[1]) or 0


def _add(db: Db, key: bytes, increment: int) -> int:
    old, expire_at_ms = db.string_and_expiry(key)
    value = (0 if old is None else integer(old)) + increment
    if not INT_MIN <= value <= INT_MAX:
        raise errors.increment_overflow()
    db.set_string(key, b"%d" % value, expire_at_ms)
    db.notify(STRING, b"incrby", key)
    return value


_counter_write = partial(
    command, flags="write denyoom fast", keys=(1, 1, 1), access="RW access update", group="string", since="1.0.0"
)


@_counter_write("INCR", arity=2, summary="Increment an integer by one", syntax="key")
def incr(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _add(db, args[1], 1)


@_counter_write("DECR", arity=2, summary="Decrement an integer by one", syntax="key")
def decr(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _add(db, args[1], -1)


@_counter_write("INCRBY", arity=3, summary="Increment an integer by a given amount", syntax="key increment:integer")
def incrby(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _add(db, args[1], integer(args[2]))


@_counter_write("DECRBY", arity=3, summary="Decrement an integer by a given amount", syntax="key decrement:integer")
def decrby(db: Db, args: list[bytes], ctx: Context) -> Reply:
    decrement = integer(args[2])
    if decrement == INT_MIN:
        raise errors.decrement_overflow()
    return _add(db, args[1], -decrement)


@_counter_write(
    "INCRBYFLOAT",
    arity=3,
    since="2.6.0",
    summary="Increment a floating-point number by a given amount",
    syntax="key increment:double",
)
def incrbyfloat(db: Db, args: list[bytes], ctx: Context) -> Reply:
    old, expire_at_ms = db.string_and_expiry(args[1])
    value = longdouble.parse(b"0" if old is None else old)
    increment = longdouble.parse(args[2])
    if value is None or increment is None:
        raise errors.not_float()
    total = longdouble.add(value, increment)
    if total is None or isinstance(total, float):
        raise errors.increment_not_finite()
    text = longdouble.text_of(total)
    db.set_string(args[1], text, expire_at_ms)
    db.notify(STRING, b"incrbyfloat", args[1])
    return text


_FEW_KEYS: Final = 128


@command(
    "MGET",
    arity=-2,
    flags="readonly fast",
    keys=(1, -1, 1),
    access="RO access",
    group="string",
    since="1.0.0",
    summary="Read several strings",
    tips="request_policy:multi_shard",
    complexity="O(N) for N keys",
    fan_out=MGET,
    syntax="key...",
)
def mget(db: Db, args: list[bytes], ctx: Context) -> Reply:
    keys = args[1:]
    if len(keys) <= _FEW_KEYS:
        return db.strings(keys)
    distinct = list(dict.fromkeys(keys))  # a large value that is named many times is loaded once
    values = dict(zip(distinct, db.strings(checked(distinct, db.suspender.check)), strict=True))
    return list(map(values.__getitem__, keys))


def _set_all(db: Db, keys: list[bytes], values: list[bytes]) -> None:
    db.set_strings(keys, values)
    if db.observer is not None:
        for key in keys:
            db.notify(STRING, b"set", key)


@command(
    "MSET",
    arity=-3,
    flags="write denyoom",
    keys=(1, -1, 2),
    access="OW update",
    reads=NO_VALUE,
    group="string",
    since="1.0.1",
    summary="Set several strings",
    tips="request_policy:multi_shard response_policy:all_succeeded",
    complexity="O(N) for N keys",
    fan_out=MSET,
    syntax="(key_value: key value)...",
)
def mset(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) % 2 == 0:
        raise errors.arity("mset")
    _set_all(db, args[1::2], args[2::2])
    return OK


@command(
    "MSETNX",
    arity=-3,
    flags="write denyoom",
    keys=(1, -1, 2),
    access="OW insert",
    reads=NO_VALUE,
    group="string",
    since="1.0.1",
    summary="Set several strings unless one of the keys exists",
    complexity="O(N) for N keys",
    syntax="(key_value: key value)...",
)
def msetnx(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) % 2 == 0:
        raise errors.arity("msetnx")
    if any(db.exists(key) for key in args[1::2]):
        return 0
    _set_all(db, args[1::2], args[2::2])
    return 1


@command(
    "MSETEX",
    arity=-4,
    flags="write denyoom movablekeys",
    reads=NO_VALUE,
    group="string",
    since="8.4.0",
    key_specs=(counted_keys(1, "OW update", step=2),),
    complexity="O(N) for N keys",
    summary="Set several strings together, with one expiry and condition for all",
    tips="request_policy:multi_shard response_policy:all_succeeded",
    syntax="numkeys:integer (data: key value)... [condition: NX | XX] "
    "[expiration: EX seconds:integer | PX milliseconds:integer | EXAT unix-time-seconds:unix-time | "
    "PXAT unix-time-milliseconds:unix-time | KEEPTTL]",
)
def msetex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    count = at_least(1, args[1], "invalid numkeys value")
    if count > INT32_MAX:
        raise errors.generic("invalid numkeys value")
    end = 2 + 2 * count
    if end > len(args):
        raise errors.generic("wrong number of key-value pairs")
    options = Options.parse(args[end:], _MSETEX_OPTIONS)
    at_ms = options.at_ms("msetex", db)
    keys = args[2:end:2]
    if options.condition and any(db.exists(key) == (options.condition == b"NX") for key in keys):
        return 0
    for key, value in zip(keys, args[3:end:2], strict=True):
        db.set_string(key, value, db.expire_at_ms(key) if options.expire_kind == b"KEEPTTL" else at_ms)
        _notify_set(db, key, expires=at_ms != NO_EXPIRY)
    return 1
