"""The clients' workload: commands of every kind on a few keys, with unique values that identify each write."""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Sequence
from functools import partial

from tests.sim.checks.model import BLOCKING, NEXT, keys_of
from tests.sim.parameters import Parameters
from tests.sim.workloads import bank, cross_shard_workload

LARGE_BYTES = 1100  # above this size a partial update is stored as a delta
_NAMES = tuple(b"%c" % letter for letter in b"abcdefghijklmnop")  # hash fields and sorted set members
Value = Callable[[], bytes]
Generator = Callable[[int, Value, random.Random], list[bytes]]


def _string(number: int, value: Value, rng: random.Random) -> list[bytes]:
    key = b"s%d" % number
    match rng.randrange(20):
        case 0 | 1 | 2 | 3 | 4:
            return [b"SET", key, value()]
        case 5:
            return [b"SET", key, value(), rng.choice((b"NX", b"XX", b"GET"))]
        case 6:
            return [b"SETNX", key, value()]
        case 7:
            return [b"GETSET", key, value()]
        case 8:
            return [b"GETDEL", key]
        case 9:
            return [rng.choice((b"DEL", b"UNLINK")), key]
        case 10:
            return [rng.choice((b"EXISTS", b"STRLEN", b"TYPE", b"TOUCH")), key]
        case _:
            return [b"GET", key]


def _counter(number: int, value: Value, rng: random.Random) -> list[bytes]:
    key = b"c%d" % number
    match rng.randrange(8):
        case 0 | 1 | 2:
            return [rng.choice((b"INCR", b"INCR", b"DECR")), key]
        case 3:
            return [rng.choice((b"INCRBY", b"DECRBY")), key, b"%d" % rng.randint(2, 100)]
        case 4 if rng.random() < 0.3:
            return [b"GETDEL", key]
        case _:
            return [b"GET", key]


def _append(number: int, value: Value, rng: random.Random) -> list[bytes]:
    key = b"a%d" % number
    match rng.randrange(8):
        case 0 | 1 | 2:
            return [b"APPEND", key, value()]
        case 3:
            return [b"STRLEN", key]
        case 4:
            return [rng.choice((b"DEL", b"GETDEL")), key]
        case _:
            return [b"GET", key]


def _group(number: int, value: Value, rng: random.Random) -> list[bytes]:
    first, second = b"{g%d}1" % number, b"{g%d}2" % number
    match rng.randrange(12):
        case 0 | 1:
            return [b"MSET", first, value(), second, value()]
        case 10:
            return [rng.choice((b"RENAME", b"RENAMENX")), *rng.sample((first, second), 2)]
        case 11:
            return [b"COPY", *rng.sample((first, second), 2), *rng.choice(([], [b"REPLACE"]))]
        case 2:
            return [b"MSETNX", first, value(), second, value()]
        case 3:
            return [b"DEL", first, second]
        case 4:
            return [b"SET", rng.choice((first, second)), value()]
        case 5:
            return [b"EXISTS", first, second]
        case _:
            return [b"MGET", first, second]


def _pair(number: int, value: Value, rng: random.Random) -> list[bytes]:
    """Returns a command on two keys that are written together and read separately, which reveals a pipeline's order."""
    first, second = rng.sample((b"{g%d}3" % (number % 2), b"{g%d}4" % (number % 2)), 2)
    match rng.randrange(12):
        case 0 | 1:
            return [b"MSET", first, value(), second, value()]
        case 2:
            return [b"SET", first, value()]
        case 3:
            return [b"GETSET", first, value()]
        case 4:
            return [b"MGET", first, second]
        case _:
            return [b"GET", first]


def _expiring(number: int, value: Value, rng: random.Random) -> list[bytes]:
    key = b"e%d" % number
    time = b"%d" % rng.choice((20, 100, 300, 1000, 5000))
    match rng.randrange(16):
        case 0 | 1 | 2:
            return [b"SET", key, value(), b"PX", time]
        case 3:
            return [b"PSETEX", key, time, value()]
        case 4:
            return [b"SET", key, value()]
        case 5:
            return [b"SET", key, value(), rng.choice((b"KEEPTTL", b"NX", b"XX"))]
        case 6 | 7:
            return [b"PEXPIRE", key, time]
        case 8:
            return [b"PERSIST", key]
        case 9:
            return [b"GETEX", key, *rng.choice(([b"PX", time], [b"PERSIST"], []))]
        case 10:
            return [rng.choice((b"TTL", b"PTTL", b"PEXPIRETIME")), key]
        case 11:
            return [b"APPEND", key, b"+"]
        case 12:
            return [b"EXPIRE", key, b"1"]
        case _:
            return [b"GET", key]


def _bits(number: int, value: Value, rng: random.Random) -> list[bytes]:
    key, position = b"b%d" % number, b"%d" % rng.randrange(24)
    match rng.randrange(8):
        case 0 | 1:
            return [b"SETBIT", key, position, b"%d" % rng.randrange(2)]
        case 2 | 3:
            return [b"SETRANGE", key, b"%d" % rng.randrange(3), rng.choice((b"a", b"bc"))]
        case 4:
            return [b"GETBIT", key, position]
        case 5:
            return [rng.choice((b"BITCOUNT", b"STRLEN", b"DEL")), key]
        case _:
            return [b"GETRANGE", key, b"0", b"9"]


def _large_string(number: int, value: Value, rng: random.Random) -> list[bytes]:
    """Returns a command on a large string that may expire. Each partial update adds a delta record."""
    key, at, time = b"l%d" % number, rng.choice((0, 700, LARGE_BYTES)), b"%d" % rng.choice((300, 5000))
    match rng.randrange(20):
        case 0 | 1 | 2:
            return [b"SET", key, value().ljust(LARGE_BYTES, b"."), *rng.choice(([], [b"PX", time]))]
        case 3 | 4 | 5:
            return [b"SETRANGE", key, b"%d" % at, value()]
        case 6 | 7:
            return [b"SETBIT", key, b"%d" % (8 * at + 7), b"%d" % rng.randrange(2)]
        case 8 | 9:
            return [b"APPEND", key, value()]
        case 10:
            return [b"PEXPIRE", key, time]
        case 11:
            return [b"PERSIST", key]
        case 12:
            return [b"GETDEL", key]
        case 13:
            return [rng.choice((b"STRLEN", b"BITCOUNT", b"PTTL")), key]
        case 14:
            return [b"GETBIT", key, b"%d" % (8 * at + 7)]
        case 15 | 16 | 17:
            return [b"GETRANGE", key, b"%d" % at, b"%d" % (at + 9)]
        case _:
            return [b"GET", key]


def _list(number: int, value: Value, rng: random.Random) -> list[bytes]:
    """Returns a command on a pair of lists. Pops outnumber pushes; most blocking pops time out soon, some never."""
    first, second = rng.sample((b"{q%d}1" % number, b"{q%d}2" % number), 2)
    ends = rng.choices((b"LEFT", b"RIGHT"), k=2)
    wait_s = rng.choice((b"0.05", b"0.3", b"0.3", b"1", b"3", b"0"))
    match rng.randrange(20):
        case 0 | 1 | 2 | 3 | 4 | 5:
            return [rng.choice((b"LPUSH", b"RPUSH")), first, *[value() for _ in range(rng.choice((1, 1, 1, 1, 6)))]]
        case 6 | 7 | 8 | 9:
            return [rng.choice((b"LPOP", b"RPOP")), first]
        case 10:
            return [b"LMOVE", first, second, *ends]
        case 11 | 12 | 13 | 14 | 15 | 16:
            return [rng.choice((b"BLPOP", b"BRPOP")), *rng.choice(([first], [first, second])), wait_s]
        case 17:
            return [b"BLMOVE", first, second, *ends, wait_s]
        case _:
            return [b"LRANGE", first, b"0", b"-1"]


def _hash(number: int, value: Value, rng: random.Random) -> list[bytes]:
    key, other, field = b"{h%d}1" % number, b"{h%d}2" % number, rng.choice(_NAMES)
    match rng.randrange(20):
        case 0 | 1 | 2 | 3 | 4 | 5:
            return [b"HINCRBY", key, field, b"%d" % rng.randint(1, 9)]
        case 6 | 7:
            values = [(name, b"%d" % rng.randrange(9)) for name in rng.sample(_NAMES, 6)]
            return [b"HSET", key, *[word for pair in values for word in pair]]
        case 8 | 9 | 10:
            return [b"HDEL", key, *rng.sample(_NAMES, rng.choice((1, 5)))]
        case 11:
            return [b"HLEN", key]
        case 12:
            return rng.choice(([b"RENAME", other, key], [b"COPY", key, other, b"REPLACE"], [b"DEL", key]))
        case 13 | 14:
            return [b"HGET", key, field]
        case _:
            return [b"HGETALL", key]


def _sorted_set(number: int, value: Value, rng: random.Random) -> list[bytes]:
    key, member = b"z%d" % number, rng.choice(_NAMES)
    match rng.randrange(12):
        case 0 | 1 | 2 | 3 | 4:
            return [b"ZINCRBY", key, b"%d" % rng.randint(1, 9), member]
        case 5:
            return [b"ZREM", key, *rng.sample(_NAMES, 3)]
        case 6 | 7:
            return [b"ZPOPMIN", key]
        case 8:
            return [b"ZCARD", key]
        case 9:
            return [b"ZSCORE", key, member]
        case _:
            return [b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"]


def _transaction(number: int, value: Value, rng: random.Random) -> list[bytes]:
    """Returns a transaction on keys of one slot, half of which watch a key, or sometimes a single command."""
    generate, keys = rng.choice((
        (_string, [b"s%d" % number]), (_counter, [b"c%d" % number]), (_group, [b"{g%d}1" % number, b"{g%d}2" % number]),
    ))  # fmt: skip
    if rng.random() < 0.4:
        return generate(number, value, rng)
    commands = [generate(number, value, rng) for _ in range(rng.randint(1, 4))]
    flat = [word for words in commands if words[0] != b"MGET" for word in (NEXT, *words)]
    watched = rng.choice((b"", keys[0])) if any(keys[0] in words for words in commands) else b""
    return [b"TRANSACTION", watched, *(flat or [NEXT, b"GET", keys[0]])]


def _script(number: int, value: Value, rng: random.Random) -> list[bytes]:
    """Returns the commands of `_transaction` as a script."""
    args = _transaction(number, value, rng)
    return [b"SCRIPT", b"", *args[2:]] if args[0] == b"TRANSACTION" else args


def _flush(number: int, value: Value, rng: random.Random) -> list[bytes]:
    return [b"FLUSHALL"] if rng.random() < 0.1 else _string(number, value, rng)


_GENERATORS: dict[str, Generator] = {
    "string": _string,
    "counter": _counter,
    "append": _append,
    "group": _group,
    "pair": _pair,
    "expiring": _expiring,
    "bits": _bits,
    "long": _large_string,
    "list": _list,
    "hash": _hash,
    "sorted set": _sorted_set,
    "transaction": _transaction,
    "script": _script,
    "flush": _flush,
}


class Workload:
    """Generates the commands of one world's clients."""

    def __init__(self, parameters: Parameters) -> None:
        self._parameters = parameters
        self._written = 0

    def _value(self, rng: random.Random) -> bytes:
        self._written += 1
        return (b"v%d." % self._written).ljust(rng.choice(self._parameters.value_bytes), b".")

    def database_of(self, args: Sequence[bytes]) -> int:
        """Returns the database of a command's keys. It depends on their group, the first number in their names."""
        databases = self._parameters.databases
        group = re.search(rb"\d+", b"".join(keys_of(args)[:1])) if len(databases) > 1 else None
        return databases[int(group[0]) % len(databases) if group else 0]

    def preload(self) -> list[list[bytes]]:
        """Returns writes of keys that `command` never uses: strings, expiring ones, large ones and collections."""
        commands = [[b"SET", b"s%d" % number, b"v"] for number in range(100, 124)]
        for number in range(100, 103):
            pairs = [word for name in _NAMES for word in (name, b"%d" % number)]
            commands += [
                [b"SET", b"e%d" % number, b"v", b"EX", b"1000"],
                [b"SET", b"l%d" % number, b"v".ljust(5000, b".")],
                [b"APPEND", b"l%d" % number, b"v"],
                [b"HSET", b"h%d" % number, *pairs],
                [b"RPUSH", b"q%d" % number, *(b"%b%d" % (name, number) for name in _NAMES)],
            ]
        return commands

    def command(self, rng: random.Random, *, may_wait: bool = True) -> list[bytes]:
        parameters, value = self._parameters, partial(self._value, rng)
        while True:
            kind, number = rng.choice(parameters.kinds), rng.randrange(parameters.keys)
            if kind in cross_shard_workload.KINDS:
                args = cross_shard_workload.command(kind, number, parameters.shards, value, rng)
            elif kind == bank.KIND:
                args = bank.command(number, parameters.shards, rng)
            else:
                args = _GENERATORS[kind](number, value, rng)
            if may_wait or args[0] not in BLOCKING:
                return args
