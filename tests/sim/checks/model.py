"""A minimal, independent model of the commands: the specification that histories are checked against.

A state is a tuple with one element per key of a group: None for an absent key, and otherwise `(value, expires)`. The
value of a string is bytes, of a list a tuple of items, of a set a sorted tuple of members, and of a hash or sorted set
a sorted tuple of pairs. The model has no clock, so a key with a TTL may vanish at any access; it then stays absent
until it is written again. `outcomes` returns every possible next state and reply of a command.

Replies are bytes, ints, None, lists, `str` for a simple string and `Failure` for an error. The model omits the rarer
string and bit commands, and those whose replies do not follow from the state of a few keys: SCAN, RANDOMKEY,
DBSIZE, and the EXPIRE conditions that compare times. FLUSHALL empties each group independently, which is slightly
weaker than what the command guarantees.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, product
from typing import Any, Final

Value = tuple[Any, bool] | None
State = tuple[Value, ...]
Args = tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Failure:
    """An error reply; `code` is its first word, which is all that is compared."""

    code: str


class _AnyTime:
    """The reply of TTL and similar commands for a key that expires. It matches any non-negative number."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, int) and other >= 0

    def __hash__(self) -> int:
        return 0


OK: Final = "OK"
_ERR: Final = Failure("ERR")
_TIME: Final = _AnyTime()
INT_MAX: Final = (1 << 63) - 1
_TTL_OPTIONS: Final = (b"EX", b"PX", b"EXAT", b"PXAT")

Db = dict[bytes, tuple[Any, bool]]


def _set(db: Db, args: Args) -> Any:
    key, value, options = args[1], args[2], [option.upper() for option in args[3:]]
    old = db.get(key)
    reply = (old[0] if old else None) if b"GET" in options else OK
    if (b"NX" in options and old) or (b"XX" in options and not old):
        return reply if b"GET" in options else None
    expires = any(option in options for option in _TTL_OPTIONS)
    if b"KEEPTTL" in options and old:
        expires = old[1]
    db[key] = (value, expires)
    return reply


def _setnx(db: Db, args: Args) -> int:
    if args[1] in db:
        return 0
    db[args[1]] = (args[2], False)
    return 1


def _setex(db: Db, args: Args) -> Any:
    db[args[1]] = (args[3], True)
    return OK


def _get(db: Db, args: Args) -> bytes | None:
    return db[args[1]][0] if args[1] in db else None


def _getset(db: Db, args: Args) -> bytes | None:
    old = _get(db, args)
    db[args[1]] = (args[2], False)
    return old


def _getdel(db: Db, args: Args) -> bytes | None:
    old = db.pop(args[1], None)
    return old[0] if old else None


def _getex(db: Db, args: Args) -> bytes | None:
    value = _get(db, args)
    if value is not None and len(args) > 2:
        db[args[1]] = (value, args[2].upper() != b"PERSIST")
    return value


def _append(db: Db, args: Args) -> int:
    value, expires = db.get(args[1], (b"", False))
    db[args[1]] = (value + args[2], expires)
    return len(value) + len(args[2])


def _strlen(db: Db, args: Args) -> int:
    return len(_get(db, args) or b"")


def _adder(sign: int) -> Callable[[Db, Args], Any]:
    def add(db: Db, args: Args) -> Any:
        value, expires = db.get(args[1], (b"0", False))
        increment = sign * (int(args[2]) if len(args) > 2 else 1)
        if not value.lstrip(b"-").isdigit() or abs(int(value)) > INT_MAX or abs(int(value) + increment) > INT_MAX:
            return _ERR
        total = int(value) + increment
        db[args[1]] = (b"%d" % total, expires)
        return total

    return add


def _delete(db: Db, args: Args) -> int:
    return sum(db.pop(key, None) is not None for key in args[1:])


def _exists(db: Db, args: Args) -> int:
    return sum(key in db for key in args[1:])


def _type(db: Db, args: Args) -> str:
    return "string" if args[1] in db else "none"


def _mget(db: Db, args: Args) -> list[bytes | None]:
    return [db[key][0] if key in db else None for key in args[1:]]


def _mset(db: Db, args: Args) -> Any:
    db.update({key: (value, False) for key, value in zip(args[1::2], args[2::2], strict=True)})
    return OK


def _msetnx(db: Db, args: Args) -> int:
    if any(key in db for key in args[1::2]):
        return 0
    _mset(db, args)
    return 1


def _expire(db: Db, args: Args) -> int:
    if len(args) > 3:
        raise ValueError("the conditions of EXPIRE are not in the model")
    if args[1] not in db:
        return 0
    if int(args[2]) <= 0:
        del db[args[1]]
    else:
        db[args[1]] = (db[args[1]][0], True)
    return 1


def _persist(db: Db, args: Args) -> int:
    value = db.get(args[1])
    if value is None or not value[1]:
        return 0
    db[args[1]] = (value[0], False)
    return 1


def _ttl(db: Db, args: Args) -> Any:
    if args[1] not in db:
        return -2
    return _TIME if db[args[1]][1] else -1


def _rename(db: Db, args: Args) -> Any:
    if args[1] not in db:
        return _ERR
    if args[0] == b"RENAMENX" and args[2] in db:
        return 0
    db[args[2]] = db.pop(args[1])
    return OK if args[0] == b"RENAME" else 1


def _copy(db: Db, args: Args) -> int:
    if args[1] not in db or (args[2] in db and b"REPLACE" not in args[3:]):
        return 0
    db[args[2]] = db[args[1]]
    return 1


def _getrange(db: Db, args: Args) -> bytes:
    return (_get(db, args) or b"")[int(args[2]) : int(args[3]) + 1]


def _setrange(db: Db, args: Args) -> int:
    value, expires = db.get(args[1], (b"", False))
    start = int(args[2])
    if args[3]:
        value = value[:start].ljust(start, b"\0") + args[3] + value[start + len(args[3]) :]
        db[args[1]] = (value, expires)
    return len(value)


def _getbit(db: Db, args: Args) -> int:
    value, bit = _get(db, args) or b"", int(args[2])
    return value[bit // 8] >> (7 - bit % 8) & 1 if bit // 8 < len(value) else 0


def _setbit(db: Db, args: Args) -> int:
    value, expires = db.get(args[1], (b"", False))
    byte, shift = int(args[2]) // 8, 7 - int(args[2]) % 8
    bits = bytearray(value.ljust(byte + 1, b"\0"))
    old = bits[byte] >> shift & 1
    bits[byte] = bits[byte] & ~(1 << shift) | int(args[3]) << shift
    db[args[1]] = (bytes(bits), expires)
    return old


def _bitcount(db: Db, args: Args) -> int:
    return int.from_bytes(_get(db, args) or b"", "big").bit_count()


# --- collections; an empty collection is an absent key ---


def _items(db: Db, key: bytes) -> tuple[Any, ...]:
    return db.get(key, ((), False))[0]  # type: ignore[no-any-return]


def _put_items(db: Db, key: bytes, items: tuple[Any, ...]) -> None:
    if items:
        db[key] = (items, db.get(key, ((), False))[1])
    else:
        db.pop(key, None)


def _push(db: Db, args: Args) -> int:
    items = _items(db, args[1])
    _put_items(db, args[1], (*reversed(args[2:]), *items) if args[0] == b"LPUSH" else items + args[2:])
    return len(_items(db, args[1]))


def _take(db: Db, key: bytes, *, first: bool) -> Any:
    items = _items(db, key)
    if not items:
        return None
    _put_items(db, key, items[1:] if first else items[:-1])
    return items[0 if first else -1]


def _pop(db: Db, args: Args) -> Any:
    return _take(db, args[1], first=args[0] == b"LPOP")


def _blocking_pop(db: Db, args: Args) -> list[Any] | None:
    """Pops from the first non-empty list. A null reply means a timeout, and that all lists were once empty."""
    for key in args[1:-1]:
        if _items(db, key):
            return [key, _take(db, key, first=args[0] == b"BLPOP")]
    return None


def _move(db: Db, args: Args) -> Any:
    item = _take(db, args[1], first=args[3] == b"LEFT")
    if item is not None:
        items = _items(db, args[2])
        _put_items(db, args[2], (item, *items) if args[4] == b"LEFT" else (*items, item))
    return item


def _all_items(db: Db, args: Args) -> list[Any]:
    return list(_items(db, args[1]))


def _count(db: Db, args: Args) -> int:
    return len(_items(db, args[1]))


def _hset(db: Db, args: Args) -> int:
    fields = dict(_items(db, args[1]))
    before = len(fields)
    fields.update(zip(args[2::2], args[3::2], strict=True))
    _put_items(db, args[1], tuple(sorted(fields.items())))
    return len(fields) - before


def _hincrby(db: Db, args: Args) -> int:
    total = int(dict(_items(db, args[1])).get(args[2], b"0")) + int(args[3])
    _hset(db, (*args[:3], b"%d" % total))
    return total


def _hget(db: Db, args: Args) -> Any:
    return dict(_items(db, args[1])).get(args[2])


def _remove_field(db: Db, args: Args) -> int:
    items = _items(db, args[1])
    _put_items(db, args[1], tuple(pair for pair in items if pair[0] not in args[2:]))
    return len(items) - len(_items(db, args[1]))


def _pairs(db: Db, args: Args) -> list[bytes]:
    return [word for pair in _items(db, args[1]) for word in pair]


def _zincrby(db: Db, args: Args) -> bytes:
    return b"%d" % _hincrby(db, (args[0], args[1], args[3], args[2]))


def _zpopmin(db: Db, args: Args) -> list[bytes]:
    items = _items(db, args[1])
    if not items:
        return []
    member, score = min(items, key=lambda pair: (int(pair[1]), pair[0]))
    _put_items(db, args[1], tuple(pair for pair in items if pair[0] != member))
    return [member, score]


def _put_members(db: Db, key: bytes, members: set[bytes]) -> int:
    """Replaces the members of a set, and returns by how much their number has changed."""
    before = len(_items(db, key))
    _put_items(db, key, tuple(sorted(members)))
    return abs(len(members) - before)


def _sadd(db: Db, args: Args) -> int:
    return _put_members(db, args[1], {*_items(db, args[1]), *args[2:]})


def _srem(db: Db, args: Args) -> int:
    return _put_members(db, args[1], set(_items(db, args[1])) - set(args[2:]))


def _smove(db: Db, args: Args) -> int:
    moved = _srem(db, (args[0], args[1], args[3]))
    if moved:
        _sadd(db, (args[0], args[2], args[3]))
    return moved


def _storer(combine: Callable[..., set[bytes]]) -> Callable[[Db, Args], Any]:
    def store(db: Db, args: Args) -> int:
        members = combine(*(set(_items(db, key)) for key in args[2:]))
        db.pop(args[1], None)
        return _put_members(db, args[1], members)

    return store


def _keys(db: Db, args: Args) -> list[bytes]:
    """KEYS with a pattern that matches a single key: its name and `*`."""
    return [key for key in keys_of(args) if key in db]


def _clear(db: Db, args: Args) -> Any:
    db.clear()
    return OK


def _transaction(db: Db, args: Args) -> list[Any]:
    """Returns the replies of a transaction that was not aborted, preceded by the value of its watched key if it has
    one."""
    replies = [db[args[1]][0] if args[1] in db else None] if args[1] else []
    return replies + [COMMANDS[words[0]](db, words) for words in commands_of(args)]


PAYMENT: Final = b"PAYMENT"
"""`PAYMENT declared fails-after field limit account ...` is a script in which each account pays the next one.

It declares the first `declared` accounts, and returns the new balances. Unless `fails-after` is 0, it raises an error
after that many steps, which stay in effect. In a hash, it changes `field`.
"""
AUDIT: Final = b"AUDIT"
"""`AUDIT declared account ...` is a script that returns the balances."""


def _balance(db: Db, account: bytes) -> int:
    if account.startswith(b"h"):
        return sum(int(value) for _, value in _items(db, account))
    return int(db[account][0]) if account in db else 0


def _audit(db: Db, args: Args) -> list[int]:
    return [_balance(db, account) for account in keys_of(args)]


def _payment(db: Db, args: Args) -> Any:
    fails_after, field, limit = int(args[2]), args[3], int(args[4])
    for step, (payer, payee) in enumerate(pairwise(keys_of(args)), 1):
        amount = _balance(db, payer) % limit + 1
        for account, change in ((payer, -amount), (payee, amount)):
            if account.startswith(b"h"):
                _hincrby(db, (b"HINCRBY", account, field, b"%d" % change))
            else:
                db[account] = (b"%d" % (_balance(db, account) + change), False)
        if step == fails_after:
            return _ERR
    return _audit(db, args)


SCRIPTS: Final = {b"SCRIPT": None, b"SCRIPT_ONE_KEY": 1, b"SCRIPT_NO_KEYS": 0, b"SCRIPT_RO": 1}
"""The operations that are sent as EVAL or EVAL_RO, with the number of keys that they declare (None for all)."""
TRANSACTIONS: Final = frozenset((b"TRANSACTION", *SCRIPTS))

COMMANDS: Final[dict[bytes, Callable[[Db, Args], Any]]] = {
    b"SET": _set, b"SETNX": _setnx, b"SETEX": _setex, b"PSETEX": _setex, b"GET": _get, b"GETSET": _getset,
    b"GETDEL": _getdel, b"GETEX": _getex, b"APPEND": _append, b"STRLEN": _strlen, b"INCR": _adder(1),
    b"DECR": _adder(-1), b"INCRBY": _adder(1), b"DECRBY": _adder(-1), b"DEL": _delete, b"UNLINK": _delete,
    b"EXISTS": _exists, b"TOUCH": _exists, b"TYPE": _type, b"MGET": _mget, b"MSET": _mset, b"MSETNX": _msetnx,
    b"EXPIRE": _expire, b"PEXPIRE": _expire, b"EXPIREAT": _expire, b"PEXPIREAT": _expire, b"PERSIST": _persist,
    b"TTL": _ttl, b"PTTL": _ttl, b"EXPIRETIME": _ttl, b"PEXPIRETIME": _ttl, b"FLUSHALL": _clear, b"FLUSHDB": _clear,
    b"RENAME": _rename, b"RENAMENX": _rename, b"COPY": _copy, b"GETRANGE": _getrange, b"SETRANGE": _setrange,
    b"GETBIT": _getbit, b"SETBIT": _setbit, b"BITCOUNT": _bitcount,
    b"KEYS": _keys, **dict.fromkeys(TRANSACTIONS, _transaction), PAYMENT: _payment, AUDIT: _audit,
    b"LPUSH": _push, b"RPUSH": _push, b"LPOP": _pop, b"RPOP": _pop, b"BLPOP": _blocking_pop, b"BRPOP": _blocking_pop,
    b"LMOVE": _move, b"BLMOVE": _move, b"LRANGE": _all_items, b"LLEN": _count,
    b"HSET": _hset, b"HINCRBY": _hincrby, b"HGET": _hget, b"HDEL": _remove_field, b"HGETALL": _pairs, b"HLEN": _count,
    b"ZINCRBY": _zincrby, b"ZSCORE": _hget, b"ZREM": _remove_field, b"ZPOPMIN": _zpopmin, b"ZRANGE": _pairs,
    b"ZCARD": _count,
    b"SADD": _sadd, b"SREM": _srem, b"SMOVE": _smove, b"SMEMBERS": _all_items, b"SUNIONSTORE": _storer(set.union),
    b"SINTERSTORE": _storer(set.intersection), b"SDIFFSTORE": _storer(set.difference),
}  # fmt: skip

READS: Final = frozenset((
    b"GET", b"STRLEN", b"EXISTS", b"TOUCH", b"TYPE", b"MGET", b"TTL", b"PTTL", b"EXPIRETIME", b"PEXPIRETIME",
    b"GETRANGE", b"GETBIT", b"BITCOUNT", b"LRANGE", b"LLEN", b"HGET", b"HGETALL", b"HLEN", b"ZSCORE", b"ZRANGE",
    b"ZCARD", b"SMEMBERS", b"KEYS", b"SCRIPT_RO", AUDIT,
))  # fmt: skip
PARTIAL: Final = frozenset((b"GETRANGE", b"SETRANGE", b"GETBIT", b"SETBIT", b"BITCOUNT"))
"""The commands that read or change part of a value."""
BLOCKING: Final = frozenset((b"BLPOP", b"BRPOP", b"BLMOVE"))
"""The commands whose last argument is a timeout in seconds."""
_NULL_IS_NO_EFFECT: Final = BLOCKING | {b"GETDEL", b"GETEX", b"LPOP", b"RPOP", b"LMOVE"}
_ALL_OF: Final = {
    b"q": b"LRANGE %s 0 -1",
    b"h": b"HGETALL %s",
    b"u": b"SMEMBERS %s",
    b"z": b"ZRANGE %s 0 -1 WITHSCORES",
}
CLEARS: Final = frozenset((b"FLUSHALL", b"FLUSHDB"))
_ZERO_IS_NO_EFFECT: Final = frozenset((b"SETNX", b"MSETNX", b"DEL", b"UNLINK", b"EXPIRE", b"PEXPIRE", b"PERSIST",
                                b"RENAMENX", b"COPY", b"HDEL", b"ZREM", b"SADD", b"SREM", b"SMOVE"))  # fmt: skip


NEXT: Final = b"|"


def commands_of(args: Sequence[bytes]) -> list[Args]:
    """Returns the commands of `TRANSACTION watched-key | command | command ...`, which stands for MULTI ... EXEC.

    With a watched key, the client first sends WATCH and a GET of that key; without one that argument is empty. The
    `SCRIPTS` have the same form, with no watched key.
    """
    found: list[Args] = []
    for word in args[2:]:
        if word == NEXT:
            found.append(())
        else:
            found[-1] += (word,)
    return found


def keys_of(args: Sequence[bytes]) -> tuple[bytes, ...]:
    """Returns a command's keys; none for one that clears everything. Raises KeyError for an unknown command."""
    name = args[0]
    COMMANDS[name]
    if name in CLEARS:
        return ()
    if name in TRANSACTIONS:
        used = [key for words in commands_of(args) for key in keys_of(words)]
        return tuple(dict.fromkeys([*used, args[1]] if args[1] else used))
    if name in {PAYMENT, AUDIT}:
        return tuple(args[5 if name == PAYMENT else 2 :])
    if name == b"KEYS":
        return (args[1].removesuffix(b"*"),)
    if name in {b"MSET", b"MSETNX"}:
        return tuple(args[1::2])
    if name in {b"MGET", b"DEL", b"UNLINK", b"EXISTS", b"TOUCH", b"SUNIONSTORE", b"SINTERSTORE", b"SDIFFSTORE"}:
        return tuple(args[1:])
    if name in {b"RENAME", b"RENAMENX", b"COPY", b"LMOVE", b"BLMOVE", b"SMOVE"}:
        return (args[1], args[2])
    if name in {b"BLPOP", b"BRPOP"}:
        return tuple(args[1:-1])
    return (args[1],)


def read_of(key: bytes) -> list[bytes]:
    """Returns the command that reads the whole value of `key`, whose first letter indicates its type."""
    return (_ALL_OF.get(key.lstrip(b"{")[:1], b"GET %s") % key).split()


def changes_nothing(args: Sequence[bytes], reply: Any) -> bool:
    """Returns whether a command with this reply left the state unchanged, apart from expiry."""
    name = args[0]
    return (
        name in READS
        or (isinstance(reply, Failure) and name != PAYMENT)
        or (reply == 0 and isinstance(reply, int) and name in _ZERO_IS_NO_EFFECT)
        or (reply is None and name in _NULL_IS_NO_EFFECT)
    )


def outcomes(keys: tuple[bytes, ...], state: State, args: Args, *, expiry: bool = True) -> Iterator[tuple[State, Any]]:
    """Returns every possible (next state, reply) of a command on a group of keys. Without `expiry`, no key expires."""
    touched = keys_of(args)
    expiring = [
        position
        for position, value in enumerate(state)
        if expiry and value is not None and value[1] and (keys[position] in touched or not touched)
    ]
    run = COMMANDS[args[0]]
    for gone in product((False, True), repeat=len(expiring)):
        lost = {position for position, is_gone in zip(expiring, gone, strict=True) if is_gone}
        db = {
            keys[position]: value for position, value in enumerate(state) if value is not None and position not in lost
        }
        reply = run(db, args)
        yield tuple(db.get(key) for key in keys), reply


_STATUS: Final = frozenset((b"RENAME", b"MSET", b"SETEX", b"PSETEX", b"TYPE", b"FLUSHALL", b"FLUSHDB"))


def reply_of(args: Sequence[bytes], reply: Any, *, error: bool = False) -> Any:
    """Converts a client library's reply (status lines as bytes, errors as text) to the format of this module."""
    if error:
        return Failure(str(reply).split(" ", 1)[0])
    if isinstance(reply, list) and args[0] in (b"HGETALL", b"ZRANGE"):
        return [word for pair in sorted(zip(reply[::2], reply[1::2], strict=True)) for word in pair]
    if isinstance(reply, list) and args[0] == b"SMEMBERS":
        return sorted(reply)
    status = args[0] in _STATUS or (args[0] == b"SET" and b"GET" not in args[3:])
    return reply.decode() if status and isinstance(reply, bytes) else reply
