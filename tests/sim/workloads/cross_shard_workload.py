"""The workload of the cross-shard seeds: commands on groups of three keys that have no hash tag.

The keys of a group are on different shards, as far as there are enough shards. No command mixes groups, so the
linearizability check of a group is a check of strict serializability for its transactions.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from functools import cache

from respkv.cluster import ring
from respkv.keyspace.hash_slot import SLOTS, slot_of
from tests.sim.checks.model import NEXT, READS, SCRIPTS

GROUP_KEYS = 3
# Few enough that keys share slots and buckets, and spread so that every migration of 1,024 slots has some.
KEY_SLOTS = tuple(slot for slot in range(SLOTS) if slot % 1024 < 4)
_FIELDS = tuple(b"%c" % letter for letter in b"abcdefghijkl")

Value = Callable[[], bytes]
Generator = Callable[[list[bytes], Value, random.Random], list[bytes]]
"""Returns a command on a group's keys, which it gets in random order."""


@cache
def key_on(shard: int, shards: int, stem: bytes) -> bytes:
    """Returns a key that starts with `stem` and is in the `KEY_SLOTS` of `shard`, among `shards` founding shards."""
    owners = ring.owners(ring.tokens(shards))
    slots = {slot for slot in KEY_SLOTS if owners[slot] == shard}
    names = (b"%s%d." % (stem, suffix) for suffix in itertools.count())
    return next(name for name in names if slot_of(name) in slots)


def _some(keys: list[bytes], rng: random.Random) -> list[bytes]:
    return keys[: rng.choice((2, 2, 3))]


def _pairs(keys: list[bytes], value: Value) -> list[bytes]:
    return [word for key in keys for word in (key, value())]


def _string(keys: list[bytes], value: Value, rng: random.Random) -> list[bytes]:
    match rng.randrange(20):
        case 0 | 1 | 2 | 3:
            return [b"MSET", *_pairs(_some(keys, rng), value)]
        case 4:
            return [b"MSETNX", *_pairs(_some(keys, rng), value)]
        case 5:
            return [rng.choice((b"DEL", b"UNLINK")), *_some(keys, rng)]
        case 6:
            return [rng.choice((b"RENAME", b"RENAME", b"RENAMENX")), *keys[:2]]
        case 7:
            return [b"COPY", *keys[:2], *rng.choice(([], [b"REPLACE"]))]
        case 8 | 9:
            return [b"SET", keys[0], value()]
        case 10:
            return rng.choice(([b"GETSET", keys[0], value()], [b"GETDEL", keys[0]], [b"APPEND", keys[0], value()]))
        case 11:
            return [b"EXISTS", *_some(keys, rng)]
        case 12:
            return rng.choice(([b"STRLEN", keys[0]], [b"KEYS", keys[0] + b"*"]))
        case 13 | 14 | 15:
            return [b"GET", keys[0]]
        case _:
            return [b"MGET", *_some(keys, rng)]


def _expiring(keys: list[bytes], value: Value, rng: random.Random) -> list[bytes]:
    time = b"%d" % rng.choice((5, 20, 100, 1000))
    match rng.randrange(10):
        case 0 | 1 | 2:
            return [b"SET", keys[0], value(), b"PX", time]
        case 3:
            return rng.choice(([b"PEXPIRE", keys[0], time], [b"PERSIST", keys[0]], [b"PTTL", keys[0]]))
        case _:
            args = _string(keys, value, rng)
            return [b"GET", keys[0]] if args[0] == b"KEYS" else args  # KEYS hides expired keys without a log entry


def _counter(keys: list[bytes], _value: Value, rng: random.Random) -> list[bytes]:
    match rng.randrange(6):
        case 0 | 1 | 2:
            return [rng.choice((b"INCRBY", b"DECRBY")), keys[0], b"%d" % rng.randint(1, 3)]
        case 3:
            return [b"GET", keys[0]]
        case _:
            return [b"MGET", *_some(keys, rng)]


def _hash(keys: list[bytes], _value: Value, rng: random.Random) -> list[bytes]:
    match rng.randrange(12):
        case 0 | 1 | 2:
            pairs = [(field, b"%d" % rng.randrange(9)) for field in rng.sample(_FIELDS, 6)]
            return [b"HSET", keys[0], *itertools.chain(*pairs)]
        case 3 | 4:
            return [b"HINCRBY", keys[0], rng.choice(_FIELDS), b"%d" % rng.randint(1, 9)]
        case 5:
            return [b"HDEL", keys[0], *rng.sample(_FIELDS, 3)]
        case 6:
            return [b"RENAME", *keys[:2]]
        case 7:
            return rng.choice(([b"COPY", *keys[:2], b"REPLACE"], [b"DEL", *keys[:2]]))
        case 8:
            return rng.choice(([b"HLEN", keys[0]], [b"EXISTS", *keys]))
        case _:
            return [b"HGETALL", keys[0]]


def _set(keys: list[bytes], _value: Value, rng: random.Random) -> list[bytes]:
    members = _FIELDS[:6]
    match rng.randrange(12):
        case 0 | 1 | 2:
            return [b"SADD", keys[0], *rng.sample(members, 4)]
        case 3 | 4 | 5 | 6:
            return [b"SMOVE", *keys[:2], rng.choice(members)]
        case 7 | 8 | 9:
            return [rng.choice((b"SUNIONSTORE", b"SUNIONSTORE", b"SINTERSTORE", b"SDIFFSTORE")), *_some(keys, rng)]
        case 10:
            return rng.choice(([b"SREM", keys[0], *rng.sample(members, 2)], [b"DEL", keys[0]]))
        case _:
            return [b"SMEMBERS", keys[0]]


def _push_or_move(keys: list[bytes], value: Value, rng: random.Random) -> list[bytes]:
    if rng.random() < 0.3:
        return [b"LMOVE", *keys[:2], *rng.choices((b"LEFT", b"RIGHT"), k=2)]
    return [rng.choice((b"LPUSH", b"RPUSH")), keys[0], *[value() for _ in range(rng.choice((1, 1, 1, 1, 1, 6)))]]


def _list(keys: list[bytes], value: Value, rng: random.Random) -> list[bytes]:
    wait_s = rng.choice((b"0.05", b"0.3", b"0.3", b"1", b"3", b"0"))
    match rng.randrange(20):
        case 0 | 1:
            return _transaction_of(_push_or_move, keys, value, rng, may_watch=False)
        case 2 | 3 | 4:
            return _push_or_move(keys, value, rng)
        case 5 | 6 | 7 | 8:
            return [rng.choice((b"LPOP", b"RPOP")), keys[0]]
        case 9 | 10:
            return [b"BLMOVE", *keys[:2], *rng.choices((b"LEFT", b"RIGHT"), k=2), wait_s]
        case 11 | 12:
            return [b"LRANGE", keys[0], b"0", b"-1"]
        case _:
            return [rng.choice((b"BLPOP", b"BRPOP")), *keys[: rng.randint(1, GROUP_KEYS)], wait_s]


def _transaction_of(
    generate: Generator, keys: list[bytes], value: Value, rng: random.Random, *, may_watch: bool
) -> list[bytes]:
    """Returns commands of `generate` as MULTI, which may watch any key of the group, or as a script."""
    commands = [generate(rng.sample(keys, len(keys)), value, rng) for _ in range(rng.randint(1, 4))]
    flat = [word for words in commands for word in (NEXT, *words)]
    if rng.random() < 0.6:
        return [b"TRANSACTION", keys[0] if may_watch and rng.random() < 0.5 else b"", *flat]
    is_read = all(words[0] in READS for words in commands)
    return [rng.choice([name for name in SCRIPTS if is_read or name != b"SCRIPT_RO"]), b"", *flat]


def _with_transactions(generate: Generator, share: float, *, may_watch: bool = True) -> Generator:
    def mixed(keys: list[bytes], value: Value, rng: random.Random) -> list[bytes]:
        if rng.random() < share:
            return _transaction_of(generate, keys, value, rng, may_watch=may_watch)
        return generate(keys, value, rng)

    return mixed


# By kind: the first letter of its keys, from which `model.read_of` infers their type, and its generator.
KINDS: dict[str, tuple[bytes, Generator]] = {
    "cross-shard string": (b"s", _with_transactions(_string, 0.2)),
    "cross-shard expiring": (b"e", _with_transactions(_expiring, 0.2)),
    "cross-shard counter": (b"c", _with_transactions(_counter, 0.5)),
    "cross-shard hash": (b"h", _with_transactions(_hash, 0.4, may_watch=False)),
    "cross-shard set": (b"u", _with_transactions(_set, 0.4, may_watch=False)),
    "cross-shard list": (b"q", _list),
}


def command(kind: str, number: int, shards: int, value: Value, rng: random.Random) -> list[bytes]:
    """Returns a command on group `number` of one of the `KINDS`."""
    keys = keys_of_group(kind, number, shards)
    rng.shuffle(keys)
    return KINDS[kind][1](keys, value, rng)


def keys_of_group(kind: str, number: int, shards: int) -> list[bytes]:
    letter = KINDS[kind][0]
    return [key_on((number + at) % shards, shards, b"%s%d:%d" % (letter, number, at)) for at in range(GROUP_KEYS)]
