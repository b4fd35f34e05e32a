"""The load of the soak campaign: it changes a data set of constant size, and compares what it reads with a model.

Each collection holds a window of consecutive item numbers, which slides forward. A value follows from its key and its
number, so the model of a key is just the start of its window.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from hashlib import shake_128
from itertools import chain
from random import Random
from typing import Any

import hiredis

from tests.support.cluster import START_S, NodeProcess
from tests.support.wire import Wire

Command = Sequence[Any]
Items = dict[int, bytes]

ITEM_BYTES = 400
SMALL_ITEMS, LARGE_ITEMS = 50, 2500
BITMAP_BITS = 8 << 20
VISITORS = 60
TRACKED_KEYS_PER_VISITOR = 50


@dataclass(frozen=True)
class DataType:
    """The commands that add items to a key, that remove its oldest ones, and that read the values of all."""

    add: Callable[[str, Items], list[Command]]
    remove: Callable[[str, Items], list[Command]]
    read: Callable[[str], Command]
    values: Callable[[Any], list[bytes]] = list
    is_ordered: bool = True


def _pairs(items: Items) -> Iterator[Any]:
    return chain.from_iterable(items.items())


def _add_fields(key: str, items: Items) -> list[Command]:
    return [["HSET", key, *_pairs(items)], ["HSETEX", key, "PX", 2000, "FIELDS", 1, f"ttl:{min(items)}", ""]]


def _add_entries(key: str, items: Items) -> list[Command]:
    """The entries stay pending until they are removed."""
    return [
        *(["XADD", key, f"{number}-1", "value", value, "number", number] for number, value in items.items()),
        ["XREADGROUP", "GROUP", "group", f"consumer:{min(items) % 3}", "STREAMS", key, ">"],
    ]


def _remove_entries(key: str, items: Items) -> list[Command]:
    return [["XACK", key, "group", *(f"{number}-1" for number in items)], ["XTRIM", key, "MINID", max(items) + 1]]


TYPES = {
    "string": DataType(  # only ever replaced
        lambda key, items: [["APPEND", key, b"".join(items.values())], ["EXPIRE", key, 10**7]],
        lambda key, items: [],
        lambda key: ["GET", key],
        lambda text: [text[at : at + ITEM_BYTES] for at in range(0, len(text), ITEM_BYTES)],
    ),
    "list": DataType(
        lambda key, items: [["RPUSH", key, *items.values()]],
        lambda key, items: [["LREM", key, -1, items[min(items)]], ["LPOP", key, len(items) - 1]],
        lambda key: ["LRANGE", key, 0, -1],
    ),
    "hash": DataType(
        _add_fields,
        lambda key, items: [["HDEL", key, *items]],
        lambda key: ["HVALS", key],
        lambda values: list(filter(None, values)),
        is_ordered=False,
    ),
    "set": DataType(
        lambda key, items: [["SADD", key, *items.values()]],
        lambda key, items: [["SREM", key, *items.values()]],
        lambda key: ["SMEMBERS", key],
        is_ordered=False,
    ),
    "zset": DataType(
        lambda key, items: [["ZADD", key, *_pairs(items)]],
        lambda key, items: [["ZREMRANGEBYSCORE", key, "-inf", max(items)]],
        lambda key: ["ZRANGE", key, 0, -1],
    ),
    "stream": DataType(
        _add_entries,
        _remove_entries,
        lambda key: ["XRANGE", key, "-", "+"],
        lambda entries: [fields[1] for _, fields in entries],
    ),
    "json": DataType(
        lambda key, items: [["JSON.ARRAPPEND", key, "$.items", *(b'{"v":"%b"}' % each for each in items.values())]],
        lambda key, items: [["JSON.ARRTRIM", key, "$.items", len(items), -1]],
        lambda key: ["JSON.GET", key],
        lambda text: [each["v"].encode() for each in json.loads(text)["items"]],
    ),
}


@dataclass
class Key:
    type: str
    name: str
    database: int
    length: int
    first: int = 0

    def items(self, offset: int, count: int) -> Items:
        """The values are hexadecimal, so RocksDB compresses them by half at most."""
        numbers = range(self.first + offset, self.first + offset + count)
        return {n: shake_128(f"{self.name}:{n}".encode()).hexdigest(ITEM_BYTES // 2).encode() for n in numbers}


def call(wire: Wire, *commands: Command) -> Any:
    """Runs a pipeline in which no command may fail, and returns the last reply."""
    replies = wire.pipeline(*commands)
    for command, reply in zip(commands, replies, strict=True):
        assert not isinstance(reply, hiredis.ReplyError), (command[:2], reply)
    return replies[-1]


class Load:
    """Keeps at least `data_bytes` in databases 0 and 1. A *visitor* is a client that stays for some steps."""

    OTHER_KEYS = 4  # those without a TTL in `_write_small_values`

    def __init__(self, nodes: list[NodeProcess], data_bytes: int) -> None:
        self._nodes = nodes
        self._rng = Random(1)
        self._visitors: list[Wire] = []
        self._bits: set[int] = set()
        self.steps = 0
        self._large = [Key(name, f"large:{name}:{n}", n, LARGE_ITEMS) for name in TYPES for n in (0, 1)]
        small = (data_bytes // ITEM_BYTES - len(self._large) * LARGE_ITEMS) // SMALL_ITEMS + 1
        types = self._rng.choices([*TYPES, *["string"] * len(TYPES)], k=small)
        self.keys = self._large + [Key(name, f"{name}:{n}", n % 2, SMALL_ITEMS) for n, name in enumerate(types)]

    def connect(self) -> Wire:
        return Wire(self._rng.choice(self._nodes).connect(START_S))

    def replace(self, wire: Wire, key: Key) -> None:
        key.first += key.length
        commands: list[Command] = [["SELECT", key.database], ["UNLINK", key.name]]
        if key.type == "stream":
            commands.append(["XGROUP", "CREATE", key.name, "group", 0, "MKSTREAM"])
        elif key.type == "json":
            commands.append(["JSON.SET", key.name, "$", '{"items":[]}'])
        call(wire, *commands, *TYPES[key.type].add(key.name, key.items(0, key.length)))

    def check(self, wire: Wire, key: Key) -> None:
        data_type = TYPES[key.type]
        found = data_type.values(call(wire, ["SELECT", key.database], data_type.read(key.name)))
        expected = list(key.items(0, key.length).values())
        is_equal = found == expected if data_type.is_ordered else sorted(found) == sorted(expected)
        assert is_equal, f"{key} has other items, {len(found)} in all"
        if key.type == "stream":
            assert call(wire, ["XPENDING", key.name, "group"])[0] == key.length, key

    def _slide(self, wire: Wire, key: Key) -> None:
        if key.type != "string":
            data_type, count = TYPES[key.type], self._rng.randint(2, 20)
            added = data_type.add(key.name, key.items(key.length, count))
            call(wire, ["SELECT", key.database], *added, *data_type.remove(key.name, key.items(0, count)))
            key.first += count

    def step(self) -> None:
        self.steps += 1
        choose = self._rng.choice
        with self.connect() as wire:
            self._write_small_values(wire)
            self._serve_clients(wire)
            self._slide(wire, choose(self._large))
            for _ in range(8):
                self.replace(wire, choose(self.keys))
                self._slide(wire, choose(self.keys))
                self.check(wire, choose(self.keys))
        self._replace_a_visitor()

    def _write_small_values(self, wire: Wire) -> None:
        step, bit = self.steps, self._rng.randrange(BITMAP_BITS)
        assert call(wire, ["SETBIT", "bitmap", bit, int(bit not in self._bits)]) == (bit in self._bits)
        self._bits ^= {bit}
        assert call(wire, ["BITCOUNT", "bitmap"]) == len(self._bits)
        assert call(wire, ["WATCH", "steps"], ["MULTI"], ["INCR", "steps"], ["EXEC"]) == [step]
        assert call(wire, ["EVAL_RO", f"return redis.call('GET', KEYS[1]) - {step}", 1, "steps"]) == 0
        call(
            wire,
            *(["SET", f"brief:{step}:{n}", n, "PX", 1000] for n in range(10)),
            ["PFADD", "visits", step],
            ["GEOADD", "places", step % 180, step % 80, step % 100],
            ["XADD", f"brief:{step}", "*", "step", step],
            ["PEXPIRE", f"brief:{step}", 1000],
        )

    def _serve_clients(self, wire: Wire) -> None:
        """A worker, a subscriber and a tracking client each get their message, usually from another node."""
        name = b"brief:%d:message" % self.steps
        with ExitStack() as stack:
            worker, subscriber, cache = (stack.enter_context(self.connect()) for _ in range(3))
            worker.send(["BLPOP", "no-jobs", name, 0])
            call(subscriber, ["INFO"], ["SUBSCRIBE", name])
            call(cache, ["HELLO", 3], ["CLIENT", "TRACKING", "ON"], ["LLEN", name])
            call(wire, ["RPUSH", name, "job", "spare"], ["PUBLISH", name, "news"])
            assert worker.reply() == [name, b"job"]
            assert subscriber.reply() == [b"message", name, b"news"]
            assert cache.reply() in ([b"invalidate", [name]], [b"invalidate", None])
            assert call(wire, ["LPOP", name, 2]) == [b"spare"]

    def _replace_a_visitor(self) -> None:
        name = f"absent:{self.steps}"
        tracked = " ".join(f"{name}:{n}" for n in range(TRACKED_KEYS_PER_VISITOR))
        sessions = [
            ["HELLO 3", "CLIENT TRACKING ON", f"MGET {tracked}"],
            ["HELLO 3", f"CLIENT TRACKING ON BCAST PREFIX {name}"],
            [f"SUBSCRIBE {name}", f"PSUBSCRIBE {name}:*", f"SSUBSCRIBE {name}"],
            [f"BRPOP {name}:a {name}:b {name}:c 0"],
            [f"XREAD BLOCK 0 STREAMS {name} $"],
            [f"WATCH {name}", "MULTI", f"SET {name} never"],
        ]
        self._visitors.append(visitor := self.connect())
        visitor.send(*sessions[self.steps % len(sessions)])
        if len(self._visitors) > VISITORS:
            self._visitors.pop(self._rng.randrange(VISITORS)).socket.close()

    def disconnect_visitors(self) -> None:
        while self._visitors:
            self._visitors.pop().socket.close()
