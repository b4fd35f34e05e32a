"""Generates seeded random histories on a few keys of every type, and runs them on in-process replicas with faults.

A history is a list of steps, and a step is a batch of commands sent together. Keys expire only between steps.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.digest import digest
from respkv.keyspace.values import ReadNeedsLog
from respkv.shard.protocol.entry import columns_of, decode_entry, encode_entry, written
from respkv.shard.protocol.runs import Ops
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.executor import Result
from respkv.shard.state.machine import Machine
from respkv.system.clock import SYSTEM_CLOCK
from tests.compat.targets import Command, comparable, plain
from tests.support.engines import compact, open_test_engine, random_page_limits

TYPES: Final = "hlsztx"
"""A key's first letter gives its usual type: hash, list, set, sorted set, text, or `x` for any type."""
LAST: Final = frozenset((b"PEXPIRE", b"PSETEX"))
"""Commands that expire a key immediately. Each must be the last command of its step."""


class History:
    """Generates commands on `keys` of each type, with `width` distinct element names."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.keys = self.rng.choice((1, 2, 4))
        self.width = self.rng.choice((5, 40, 400))
        self.burst = self.rng.choice((1, 4, 30))
        self.many = self.rng.choice((2, 10, 60))

    def steps(self, count: int) -> Iterator[list[Command]]:
        """Yields `count` steps, and a final step that reads all data."""
        for _ in range(count):
            step: list[Command] = []
            for _ in range(self.rng.randint(1, self.burst)):
                step.append(self.command())
                if step[-1][0] in LAST:
                    break
            yield step
        keys = [f"{kind}{number}".encode() for kind in TYPES for number in range(self.keys)]
        yield [command for key in keys for command in ([b"TYPE", key], [b"DUMP", key], [b"PTTL", key])]

    @staticmethod
    def wait(step: list[Command]) -> None:
        """Waits until the expiry times set by `step` have passed."""
        if step[-1][0] in LAST:
            time.sleep(0.003)

    def key(self, kind: str) -> bytes:
        kind = kind if self.rng.random() < 0.95 else self.rng.choice(TYPES)
        return f"{kind}{self.rng.randrange(self.keys)}".encode()

    def name(self) -> bytes:
        return b"%d" % self.rng.randrange(self.width)

    def names(self) -> list[bytes]:
        return [self.name() for _ in range(self.rng.randint(1, self.many))]

    def value(self) -> bytes:
        return self.name() * self.rng.choice((1, 1, 1, 30))

    def number(self) -> bytes:
        return b"%d" % self.rng.choice((0, 0, 1, 2, 5, 50, -1, -1, -2, -5, -50))

    def score(self) -> bytes:
        return b"%d" % self.rng.randrange(-9, 10)

    def command(self) -> Command:
        rng = self.rng
        kind = rng.choice("hhhlllssszzzztkkk")
        return _ROWS[kind][rng.randrange(len(_ROWS[kind]))](self, self.key(kind if kind != "k" else rng.choice(TYPES)))

    def other(self, key: bytes) -> bytes:
        """Returns another key, usually of the same type."""
        return self.key(chr(key[0]))


def _pairs(history: History, make: Callable[[], bytes], *, first: bool = False) -> list[bytes]:
    return [word for name in history.names() for word in ((make(), name) if first else (name, make()))]


Row = Callable[[History, bytes], Command]
_ROWS: Final[dict[str, list[Row]]] = {
    "h": [
        lambda h, key: [b"HSET", key, *_pairs(h, h.value)],
        lambda h, key: [b"HSET", key, h.name(), h.value()],
        lambda h, key: [b"HSETNX", key, h.name(), h.value()],
        lambda h, key: [b"HDEL", key, *h.names()],
        lambda h, key: [b"HDEL", key, h.name()],
        lambda h, key: [b"HINCRBY", key, h.name(), h.score()],
        lambda h, key: [b"HGET", key, h.name()],
        lambda h, key: [b"HMGET", key, *h.names()],
        lambda h, key: [b"HGETALL", key],
        lambda h, key: [b"HLEN", key],
    ],
    "l": [
        lambda h, key: [h.rng.choice((b"LPUSH", b"RPUSH")), key, *h.names()],
        lambda h, key: [h.rng.choice((b"LPUSH", b"RPUSHX")), key, h.value()],
        lambda h, key: [h.rng.choice((b"LPOP", b"RPOP")), key],
        lambda h, key: [h.rng.choice((b"LPOP", b"RPOP")), key, b"%d" % h.rng.randrange(h.many)],
        lambda h, key: [b"LMOVE", key, h.other(key), *h.rng.choices((b"LEFT", b"RIGHT"), k=2)],
        lambda h, key: [b"LSET", key, h.number(), h.value()],
        lambda h, key: [b"LINSERT", key, h.rng.choice((b"BEFORE", b"AFTER")), h.name(), h.value()],
        lambda h, key: [b"LREM", key, h.number(), h.name()],
        lambda h, key: [b"LTRIM", key, h.rng.choice((b"0", b"1", b"3")), h.rng.choice((b"-1", b"-1", b"-2", b"90"))],
        lambda h, key: [b"LRANGE", key, h.number(), h.number()],
        lambda h, key: [b"LINDEX", key, h.number()],
        lambda h, key: [b"LPOS", key, h.name(), b"COUNT", b"0"],
        lambda h, key: [b"LLEN", key],
        lambda h, key: [b"LMPOP", b"2", key, h.other(key), b"LEFT", b"COUNT", b"3"],
    ],
    "s": [
        lambda h, key: [b"SADD", key, *h.names()],
        lambda h, key: [b"SADD", key, h.value()],
        lambda h, key: [b"SREM", key, *h.names()],
        lambda h, key: [b"SREM", key, h.name()],
        lambda h, key: [b"SMOVE", key, h.other(key), h.name()],
        lambda h, key: [h.rng.choice((b"SUNIONSTORE", b"SINTERSTORE", b"SDIFFSTORE")), key, h.other(key), h.other(key)],
        lambda h, key: [h.rng.choice((b"SUNION", b"SINTER", b"SDIFF")), key, h.other(key)],
        lambda h, key: [b"SMEMBERS", key],
        lambda h, key: [b"SISMEMBER", key, h.name()],
        lambda h, key: [b"SCARD", key],
        lambda h, key: [b"SPOP", key, b"1000000"],
    ],
    "z": [
        lambda h, key: [b"ZADD", key, *_pairs(h, h.score, first=True)],
        lambda h, key: [b"ZADD", key, h.rng.choice((b"NX", b"XX", b"GT", b"LT", b"CH")), h.score(), h.name()],
        lambda h, key: [b"ZINCRBY", key, h.score(), h.name()],
        lambda h, key: [b"ZREM", key, *h.names()],
        lambda h, key: [h.rng.choice((b"ZPOPMIN", b"ZPOPMAX")), key, b"%d" % h.rng.randrange(h.many)],
        lambda h, key: [b"ZREMRANGEBYRANK", key, h.number(), h.number()],
        lambda h, key: [b"ZREMRANGEBYSCORE", key, h.score(), h.score()],
        lambda h, key: [b"ZRANGESTORE", key, h.other(key), h.number(), h.number()],
        lambda h, key: [h.rng.choice((b"ZUNIONSTORE", b"ZINTERSTORE", b"ZDIFFSTORE")), key, b"2", h.other(key),
                        h.other(key)],
        lambda h, key: [b"ZRANGE", key, h.number(), h.number(), b"WITHSCORES"],
        lambda h, key: [h.rng.choice((b"ZRANK", b"ZREVRANK", b"ZSCORE")), key, h.name()],
        lambda h, key: [b"ZCOUNT", key, h.score(), h.score()],
        lambda h, key: [b"ZRANGEBYSCORE", key, h.score(), h.score()],
    ],
    "t": [
        lambda h, key: [b"SET", key, h.value()],
        lambda h, key: [b"SET", key, h.value() * 99],
        lambda h, key: [b"INCR", key],
        lambda h, key: [b"APPEND", key, h.value()],
        lambda h, key: [b"SETRANGE", key, b"%d" % h.rng.randrange(3000), h.value()],
        lambda h, key: [b"GET", key],
        lambda h, key: [b"PSETEX", key, b"1", h.value()],
    ],
    "k": [
        lambda h, key: [b"DEL", key],
        lambda h, key: [b"SET", key, h.value()],
        lambda h, key: [h.rng.choice((b"RENAME", b"RENAMENX")), key, h.other(key)],
        lambda h, key: [b"RENAME", key, h.key("x")],
        lambda h, key: [b"COPY", key, h.key("x"), *h.rng.choice(([], [b"REPLACE"]))],
        lambda h, key: [b"COPY", key, h.other(key), b"REPLACE"],
        lambda h, key: [b"EXPIRE", key, b"%d" % h.rng.choice((1000, 1000, 2000, -1))],
        lambda h, key: [b"PEXPIREAT", key, b"%d" % h.rng.choice((1 << 45, 1 << 62))],
        lambda h, key: [b"PEXPIRE", key, b"1"],
        lambda h, key: [b"PERSIST", key],
        lambda h, key: [h.rng.choice((b"TYPE", b"EXISTS", b"PTTL")), key],
        lambda h, key: [b"SORT", h.key("lsz"[h.rng.randrange(3)]), b"ALPHA", b"STORE", key],
        lambda h, key: [b"FLUSHALL"] if h.rng.random() < 0.05 else [b"DUMP", key],
    ],
}  # fmt: skip


class ReplicasTarget:
    """Two replicas of a shard without Raft. The leader executes batches of commands, and both apply the writes.

    At random, executions are discarded and retried, the other replica becomes leader, files are merged, a replica is
    reopened, and expired keys are swept. A read on the leader between an execution and the application of its entry
    must see the earlier state or be told to wait.
    """

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        self.reads = History(~seed)
        self.tunables = Tunables(**random_page_limits(random.Random(seed)))
        self.paths = [directory / "a", directory / "b"]
        self.machines = [self._open(path) for path in self.paths]

    def _open(self, path: Path) -> Machine:
        file_bytes = self.rng.choice((40_000, 1 << 22))
        engine = open_test_engine(path, segment_bytes=file_bytes, cache_bytes=1 << 14, tunables=self.tunables)
        machine = Machine(engine, clock=SYSTEM_CLOCK)  # keys must expire when those of Redis do
        machine.db.pages.limit(self.rng.choice((1, 1 << 14, 1 << 28)))
        return machine

    def run(self, commands: list[Command]) -> list[Any]:
        replies: list[Any] = []
        while len(replies) < len(commands):
            count = self.rng.choice((1, 3, 100))
            replies += self._run(commands[len(replies) : len(replies) + count])
            self._disturb()
        return replies

    def _run(self, commands: list[Command]) -> list[Any]:
        rng, leader = self.rng, self.machines[0]
        if len(commands) == 1 and leader.can_read(commands[0]) and rng.random() < 0.8:
            try:
                return [plain(leader.read(commands[0]))]
            except ReadNeedsLog:
                pass
        is_transaction = len(commands) > 1 and rng.random() < 0.3
        ops = [exec_args([], commands)] if is_transaction else commands
        asked = [self.reads.command() for _ in range(rng.choice((0, 0, 3)))]
        asked = [args for args in asked if leader.can_read(args) and args[0] != b"PTTL"]
        before = [self._seen(args) for args in asked]
        while True:
            result = leader.run(leader.next_timestamp_ms(), [Ops(ops)])
            for args, seen in zip(asked, before, strict=True):
                now_seen = self._seen(args)
                assert now_seen is None or seen is None or now_seen == seen, (args, commands)
            if rng.random() > 0.15:
                break
            if rng.random() < 0.5:
                leader.db.discard_transaction()
        self._apply(result)
        return list(map(plain, result.replies[0] if is_transaction else result.replies))

    def _seen(self, args: Command) -> Any:
        """Returns what a reader sees now, or None if it has to wait."""
        try:
            return [comparable(args, plain(self.machines[0].read(args)))]
        except ReadNeedsLog:
            return None

    def _apply(self, result: Result) -> None:
        leader, follower = self.machines
        data = encode_entry(leader.db.now_ms, [], [written(result.changes.batch.columns())])
        entry, index = decode_entry(data), leader.applied + 1
        columns = columns_of(entry.writes)
        leader.apply(index, 1, entry.now_ms, columns, result)
        follower.apply(index, 1, entry.now_ms, columns)

    def _disturb(self) -> None:
        rng, leader = self.rng, self.machines[0]
        match rng.randrange(60):
            case 0 | 1:
                leader.reset_leader_state()
                self.machines.reverse()
                self.paths.reverse()
            case 2 | 3:
                compact(rng.choice(self.machines).engine)
            case 4:
                which = rng.randrange(2)
                self.machines[which].engine.close()
                self.machines[which] = self._open(self.paths[which])
            case 5 | 6:
                self._apply(leader.run(leader.next_timestamp_ms(), [Ops([[b"\0expire", *leader.due(100)]])]))
            case 7 | 8 if orphans := next(filter(None, Orphans(leader.engine).find()), None):
                self._apply(leader.run(leader.next_timestamp_ms(), [Ops([[b"\0sweep", *orphans]])]))

    def check(self) -> None:
        """Asserts that both replicas hold the same data."""
        digests = []
        for machine in self.machines:
            machine.db.now_ms = 0
            steps = digest(machine.db)
            try:
                while True:
                    next(steps)
            except StopIteration as end:
                digests.append(end.value[:2])
        assert digests[0] == digests[1]

    def close(self) -> None:
        for machine in self.machines:
            machine.engine.close()


def small_pages(patch: pytest.MonkeyPatch, rng: random.Random) -> None:
    """Does nothing: `ReplicasTarget` chooses its own page limits."""
