"""Random pipelines, sent through any node, get the replies that redis-server gives to the unpipelined commands."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from typing import Any, Final

import pytest

import respkv.server.commands  # noqa: F401  (fills the table)
from respkv.commands.core.table import COMMANDS
from tests.compat.histories import LAST, TYPES, History
from tests.compat.targets import Command, SocketTarget, comparable, encode, parse_reply, with_consumers
from tests.support.cluster import NodeProcess, TestCluster
from tests.support.running import stable_cluster

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

SEED: Final = int(os.environ.get("SEED") or 0)
PREFIXES: Final = (b"0:", b"1:", b"2:")
LENGTHS: Final = (1, 2, 5, 5, 30, 30, 200, 1200)
SIZES: Final = (0, 100, 4090, 70_000, (1 << 20) - 1, 1 << 20)
SCRIPT: Final = b"return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"


class Pipelines(History):
    """Generates one client's commands, on keys of all shards. Most keys of a command have the same prefix."""

    def __init__(self, seed: int, own: bytes = b"") -> None:
        super().__init__(seed)
        self.prefixes = [prefix + own for prefix in PREFIXES]
        self.prefix = self.prefixes[0]
        self.queues = self.watches = False
        self.writes = False  # generate only single-key writes

    def key(self, kind: str) -> bytes:
        return self.prefix + super().key(kind)

    def other(self, key: bytes) -> bytes:
        return self.key(chr(key[len(self.prefix)]))

    def keys_anywhere(self) -> list[bytes]:
        keys = []
        for _ in range(self.rng.randint(1, 6)):
            self.prefix = self.rng.choice(self.prefixes)
            keys.append(self.key(self.rng.choice(TYPES)))
        return keys

    def pipeline(self) -> list[Command]:
        found: list[Command] = []
        self.writes = self.rng.random() < 0.4
        for _ in range(self.rng.choice(LENGTHS)):
            found.append(self.one())
            if found[-1][0].upper() in LAST:
                break
        return found

    def one(self) -> Command:
        rng = self.rng
        self.prefix = rng.choice(self.prefixes)
        args = self.any()
        while (self.queues and args[0] in LAST) or (self.watches and args[0] in _OF_GROUPS):
            args = self.any()
        ends = args[0] == b"RESET" or (self.queues and args[0] in (b"EXEC", b"DISCARD"))
        self.watches = (self.watches or args[0] == b"WATCH") and not ends
        self.queues = (self.queues or args[0] == b"MULTI") and not ends
        chance = rng.random()
        if chance < 0.01 and args[0] not in _AS_THEY_ARE:
            args = rng.choice((args[:1], [*args, self.prefix], [*args, self.prefix, self.prefix]))
        if chance < 0.5:
            args = [args[0].title() if chance < 0.02 else args[0].lower(), *args[1:]]
        return args

    def any(self) -> Command:
        while True:
            args = self.rng.choice(_OTHERS)(self) if self.rng.random() < 0.25 else self.command()
            spec = COMMANDS.get(args[0])
            if not self.writes or (spec is not None and spec.is_write and spec.last == 1):
                return args

    def long(self) -> bytes:
        return b"v" * self.rng.choice(SIZES[:4] if self.rng.random() < 0.95 else SIZES)


# Random arguments would make these start or end a transaction, reply randomly, or block.
_AS_THEY_ARE: Final = frozenset(
    b"MULTI EXEC DISCARD RESET HELLO SPOP ZRANK ZREVRANK XREAD XREADGROUP BLPOP BRPOP BZPOPMIN".split()
)
_OF_GROUPS: Final = (b"XGROUP", b"XREADGROUP")  # respkv counts them as writes for WATCH
_OTHERS: Final = (
    lambda p: [b"SET", p.key("t"), p.long()],
    lambda p: [b"SET", p.key("t"), p.value()],
    lambda p: [b"RPUSH", p.key("l"), p.long()],
    lambda p: [p.rng.choice((b"SET", b"GET", b"APPEND")), p.key("t") + b"k" * p.rng.choice((65_000, 300)), b"1"],
    lambda p: [p.rng.choice((b"MGET", b"DEL", b"EXISTS", b"UNLINK", b"TOUCH")), *p.keys_anywhere()],
    lambda p: [b"MSET", *(word for key in p.keys_anywhere() for word in (key, p.value()))],
    lambda p: [b"MSETNX", p.key("t"), p.value(), p.key("x"), p.value()],
    lambda p: [b"SELECT", p.rng.choice((b"0", b"0", b"0", b"1", b"9", b"16", b"x"))],
    lambda p: [p.rng.choice((b"MULTI", b"EXEC", b"EXEC", b"DISCARD"))],
    lambda p: [p.rng.choice((b"MULTI", b"EXEC", b"EXEC"))],
    lambda p: [b"RESET"] if p.rng.random() < 0.1 else [b"PING"],
    lambda p: [b"HELLO", p.rng.choice((b"2", b"3", b"4"))],
    lambda p: [b"ECHO", p.long()],
    lambda p: [b"nope", *p.names()],
    lambda p: [b"WATCH", p.key("x")],
    lambda p: [p.rng.choice((b"BLPOP", b"BRPOP", b"BZPOPMIN")), p.key("l"), p.key("z"), b"0.001"],
    lambda p: [b"BLMOVE", p.key("l"), p.key("l"), b"LEFT", b"RIGHT", b"0.001"],
    lambda p: [b"XADD", p.key("x"), b"%d-*" % p.rng.randrange(50), p.name(), p.value()],
    lambda p: [b"XRANGE", p.key("x"), b"-", b"+"],
    lambda p: [b"XREAD", b"BLOCK", b"1", b"STREAMS", p.key("x"), b"%d" % p.rng.randrange(50)],
    lambda p: [b"XGROUP", b"CREATE", p.key("x"), b"g", b"0", *p.rng.choice(([], [b"MKSTREAM"]))],
    lambda p: [b"XREADGROUP", b"GROUP", b"g", p.name(), b"COUNT", b"2", b"STREAMS", p.key("x"), b">"],
    lambda p: [b"XDEL", p.key("x"), b"%d-0" % p.rng.randrange(50)],
    lambda p: [b"EVAL", SCRIPT, b"1", p.key("t"), p.rng.choice((b"INCR", b"GET", b"get", b"LLEN", b"nope"))],
    lambda p: [b"EVAL", SCRIPT, b"1", p.key("l"), b"RPUSH", *p.names()],
    lambda p: [b"EVAL", b"return {KEYS[1], ARGV[1]}", b"1", p.key("x"), p.long()],
)


def together(target: SocketTarget, commands: list[Command]) -> list[Any]:
    """Sends the commands as one pipeline and reads the replies concurrently."""
    data = b"".join(map(encode, commands))
    sender = threading.Thread(target=target.socket.sendall, args=[data])
    sender.start()
    replies = [parse_reply(target.file) for _ in commands]
    sender.join()
    return replies


def compare(redis: SocketTarget, ours: SocketTarget, client: Pipelines, pipelines: int) -> None:
    """Sends the pipelines that `client` generates to both servers, then compares all data."""
    queued: list[Command] = []
    sent = [with_consumers(client.pipeline()) for _ in range(pipelines)]
    sent.append([[b"RESET"]])
    ends = [f"{kind}{number}".encode() for kind in TYPES for number in range(client.keys)]
    for database in (b"0", b"1", b"9"):
        sent.append([[b"SELECT", database]])
        for prefix in client.prefixes:
            sent.append([[b"SCAN", b"0", b"COUNT", b"100000", b"MATCH", prefix + b"*"]])
            sent.append([[b"DUMP", prefix + end] for end in ends])
    for number, commands in enumerate(sent):
        theirs = [redis.run([args])[0] for args in commands]
        own = together(ours, commands)
        for at, (args, expected, found) in enumerate(zip(commands, theirs, own, strict=True)):
            where = number, at, [word[:80] for word in args]
            if expected == ("+", b"QUEUED"):
                queued.append(args)
            elif args[0].upper() == b"EXEC" and isinstance(expected, list):
                assert isinstance(found, list), (where, found)
                for each, one, other in zip(queued, expected, found, strict=True):
                    assert same(each, one, other), (where, [word[:80] for word in each], one, other)
            assert same(args, expected, found), (where, expected, found)
            if args[0].upper() in (b"EXEC", b"DISCARD", b"RESET"):
                queued = []
        client.wait([[commands[-1][0].upper()]])


def same(args: Command, expected: Any, found: Any) -> bool:
    if args[0].upper() == b"EXEC" and isinstance(expected, list):
        return True  # the queued replies are compared one by one
    if args[0].upper() == b"HELLO" and isinstance(expected, list | dict):
        return type(expected) is type(found)
    if found == expected:
        return True
    return bool(comparable(args, found) == comparable(args, expected))


@pytest.fixture(scope="module")
def one_shard(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Two nodes: a leader and a follower."""
    with stable_cluster(tmp_path_factory.mktemp("one-shard"), nodes=2, shards=1) as cluster:
        yield cluster


def check(redis_port: int, node: NodeProcess, seed: int) -> None:
    redis, ours = SocketTarget(redis_port), SocketTarget(node.port)
    for target in (redis, ours):
        target.socket.settimeout(60)
        target.run([[b"FLUSHALL"]])
    compare(redis, ours, Pipelines(seed), 30)
    redis.close()
    ours.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
def test_pipelined_replies_match_unpipelined_ones(redis_port: int, one_shard: TestCluster, seed: int) -> None:
    check(redis_port, one_shard.nodes[seed % 2], seed)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
def test_cross_shard_pipelined_replies_match_unpipelined_ones(redis_port: int, cluster: TestCluster, seed: int) -> None:
    check(redis_port, cluster.nodes[seed % 3], seed)


def test_errors_show_keys_without_the_database_prefix(redis_port: int, one_shard: TestCluster) -> None:
    redis, ours = SocketTarget(redis_port), SocketTarget(one_shard.nodes[0].port)
    asked = [
        b"XPENDING s g", b"XPENDING s g - + 1", b"XCLAIM s g a 0 1", b"XAUTOCLAIM s g a 0 0",
        b"XREADGROUP GROUP g a STREAMS s >", b"XGROUP DESTROY s g", b"XINFO CONSUMERS s g",
    ]  # fmt: skip
    for database in (b"0", b"1"):
        script = [[b"FLUSHALL"], [b"SELECT", database], *map(bytes.split, asked)]
        assert ours.run(script) == redis.run(script)
    redis.close()
    ours.close()
