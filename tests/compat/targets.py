"""Targets of the differential tests: a server on a socket, or respkv's command functions called directly.

`comparable` defines all permitted differences: key order, random results, and TTLs that differ by the time elapsed
between the two targets.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Set as AbstractSet
from contextlib import nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import Any, Protocol

import pytest

import respkv.commands  # noqa: F401  (fills the table)
from respkv.commands.core.context import Context
from respkv.commands.core.table import resolve
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.streams import GROUP
from respkv.keyspace.db import Db
from respkv.keyspace.rdb import load
from respkv.keyspace.values import SET, STREAM, ReadNeedsLog
from respkv.replies.reply import ByProtocol, Decimal, NullArray, OrderedSet, PairMap, Pairs, RespError, Simple
from tests.support.engines import open_test_engine
from tests.support.one_shard import writing

Command = list[bytes]
_tokens = count()
_IN_NO_ORDER = frozenset(
    (b"KEYS", b"HKEYS", b"HVALS", b"HRANDFIELD", b"SMEMBERS", b"SPOP", b"SRANDMEMBER", b"SINTER", b"SUNION", b"SDIFF")
)
_TIME_MIN = 1 << 40
_ELAPSED_S_MAX = 60  # the targets run a command at different times; the TTLs that tests set differ by more than this
_LATER_FIELDS = frozenset((b"inactive", b"active-time"))  # XINFO fields added in Redis 7.2
_LAG_FIELDS = (b"entries-read", b"lag")  # Redis 7.0 miscounts them; test_redis_8.py compares them
LIST_KEY = b"list"  # holds a non-string value on both targets

LOCAL_REDIS_VERSION = "7.0.0"
"""The `redis-version` with which a node prints doubles as the redis-server in PATH does."""


class Members(list[Any]):
    """A RESP3 set reply."""


class Target(Protocol):
    """One side of a comparison. It resets its data, creates `LIST_KEY`, and returns replies as `parse_reply` does."""

    def reset(self) -> None: ...

    def run(self, commands: list[Command]) -> list[Any]: ...


class SocketTarget:
    """A server on a loopback port, using RESP2 or RESP3."""

    def __init__(self, port: int, protocol: int = 2) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.file = self.socket.makefile("rb")
        if protocol == 3:
            assert isinstance(self.run([[b"HELLO", b"3"]])[0], dict)

    def reset(self) -> None:
        self.run([[b"FLUSHALL"], [b"RPUSH", LIST_KEY, b"x"]])

    def run(self, commands: list[Command]) -> list[Any]:
        self.socket.sendall(b"".join(map(encode, commands)))
        return [parse_reply(self.file) for _ in commands]

    def gather(self, *commands: Command) -> list[Any]:
        """Sends `commands` and a PING, and returns all replies and messages, pending ones included, up to the PONG."""
        token = b"token %d" % next(_tokens)
        self.socket.sendall(b"".join(map(encode, [*commands, [b"PING", token]])))
        found: list[Any] = []
        while (reply := parse_reply(self.file)) not in (token, [b"pong", token]):
            found.append(reply)
        return found

    def close(self) -> None:
        self.file.close()
        self.socket.close()


class StringsTarget(SocketTarget):
    """A target that creates no list, so `LIST_KEY` is an ordinary key."""

    def reset(self) -> None:
        self.run([[b"FLUSHALL"]])


class LocalTarget:
    """Calls the command functions on a `Db` directly, using the system clock.

    A command sequence runs either in one batch or in one batch per write. The databases other than `database` hold the
    same keys.
    """

    def __init__(self, directory: Path, in_one_batch: bool, database: int = 0) -> None:
        self.in_one_batch = in_one_batch
        self.engine = open_test_engine(directory, segment_bytes=64 << 20, cache_bytes=1 << 20)
        self.db = Db(self.engine)
        self.database = self.db.database(database)
        self.others = [self.db.database(number) for number in {0, 1, database, 15} - {database}]

    def reset(self) -> None:
        with writing(self.db):
            self.db.flush_all()
            self.database.set_collection(ListValue, LIST_KEY, [b"x"])
            for other in self.others:
                other.set_strings([b"a", b"b", LIST_KEY], [b"1", b"2", b"3"])

    def check_others(self) -> None:
        """Asserts that commands in one database did not change any other."""
        for other in self.others:
            assert sorted(other.keys) == sorted([b"a", b"b", LIST_KEY])
            assert other.strings([b"a", b"b", LIST_KEY]) == [b"1", b"2", b"3"]

    def run(self, commands: list[Command]) -> list[Any]:
        self.db.now_ms = time.time_ns() // 1_000_000
        if not self.in_one_batch:
            return [self.one(args) for args in commands]
        with writing(self.db):
            return [self.one(args) for args in commands]

    def one(self, args: Command) -> Any:
        try:
            spec = resolve(args)
            assert spec.fn is not None
            if not spec.is_write and not self.in_one_batch:
                with suppress(ReadNeedsLog):  # falls back to the write path
                    return plain(spec.fn(self.database, args, Context(self.engine.applied)))
            with nullcontext() if self.in_one_batch else writing(self.db):
                return plain(spec.fn(self.database, args, Context(self.engine.applied)))
        except RespError as error:
            return plain(error)


def encode(args: Command) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args)


def parse_reply(file: Any) -> Any:
    """Reads one reply from `file`.

    The result is ("+", text), ("-", text), int, bytes, None or a list; in RESP3 also a dict, `Members`, (kind, text),
    or (">", list) for a push.
    """
    line = file.readline()[:-2]
    kind, rest = line[:1], line[1:]
    if kind in (b"+", b"-"):
        return (kind.decode(), rest)
    if kind == b":":
        return int(rest)
    if kind in (b"_", b",", b"#"):
        return None if kind == b"_" else (kind.decode(), rest)
    size = int(rest)
    if kind == b"%":
        return {parse_reply(file): parse_reply(file) for _ in range(size)}
    if kind in (b"$", b"="):
        return None if size < 0 else file.read(size + 2)[:-2]
    if kind == b">":
        return (">", [parse_reply(file) for _ in range(size)])
    if kind == b"~":
        return Members(parse_reply(file) for _ in range(size))
    assert kind == b"*", line
    return None if size < 0 else [parse_reply(file) for _ in range(size)]


def plain(reply: Any) -> Any:
    """Converts a reply value to the form that `parse_reply` returns."""
    if isinstance(reply, Simple):
        return ("+", reply.text)
    if isinstance(reply, RespError):
        return ("-", reply.text.encode(errors="surrogateescape"))
    if isinstance(reply, NullArray):
        return None
    if isinstance(reply, float):
        return b"%.17g" % reply
    if isinstance(reply, Decimal):
        return reply.text
    if isinstance(reply, OrderedSet):
        return [plain(item) for item in reply.items]
    if isinstance(reply, Pairs):
        return [plain(item) for item in reply.words]
    if isinstance(reply, ByProtocol):
        return plain(reply.resp2)
    if isinstance(reply, PairMap):
        return [[plain(name), plain(value)] for name, value in reply.pairs]
    if isinstance(reply, list | AbstractSet):
        return [plain(item) for item in reply]
    if isinstance(reply, dict):
        return [plain(item) for pair in reply.items() for item in pair]
    return reply


def _pairs(reply: Any) -> Any:
    """Returns the field-value pairs of a reply as a dict or a sorted list."""
    if isinstance(reply, dict) or (reply and isinstance(reply[0], list)):
        return reply if isinstance(reply, dict) else sorted(reply)
    return sorted(zip(reply[::2], reply[1::2], strict=True))


def _without_times(reply: Any) -> Any:
    """Strips times and Redis's internal stream details from an XINFO or XPENDING reply."""
    if isinstance(reply, dict):
        return dict(_without_times([item for item in reply.items() if item[0] not in _LATER_FIELDS]))
    if not isinstance(reply, list | tuple):
        return reply if type(reply) is not int or reply < _TIME_MIN else "a time"
    for name in _LATER_FIELDS.intersection(word for word in reply if isinstance(word, bytes)):
        at = reply.index(name)
        reply = [*reply[:at], *reply[at + 2 :]]
    found = [_without_times(each) for each in reply]
    for at, name in enumerate(found[:-1]):
        if name in (b"idle", b"seen-time", b"radix-tree-keys", b"radix-tree-nodes", *_LAG_FIELDS):
            found[at + 1] = "any"
    return found


def _dumped(reply: bytes) -> Any:
    """The part of a DUMP payload that must be equal on both sides."""
    value = load(reply, 1 << 30)
    content = sorted(value.content) if value.type == SET else _without_times(value.content)
    if value.type == STREAM:  # as for `_LAG_FIELDS`: the last item of a group's row is `entries-read`
        content[2] = [[key, row[:-1] if key.startswith(GROUP) else row] for key, row in content[2]]
    return value._replace(content=content)


def comparable(args: Command, reply: Any) -> Any:
    """The part of a reply that must be equal on both sides."""
    name = args[0].upper()
    if name == b"DUMP" and type(reply) is bytes:
        return _dumped(reply)
    if isinstance(reply, tuple):
        return reply
    if name == b"XINFO":
        return _without_times(reply)
    if name == b"XPENDING" and len(args) > 3 and reply:
        return [[entry_id, consumer, times] for entry_id, consumer, _, times in reply]
    if name == b"HGETALL" or (name in (b"HRANDFIELD", b"ZRANDMEMBER") and len(args) == 4):
        return _pairs(reply)
    if name in _IN_NO_ORDER and isinstance(reply, list):
        return isinstance(reply, Members), sorted(reply)
    if name in (b"HTTL", b"HPTTL"):
        return [pytest.approx(each, abs=_ELAPSED_S_MAX * (1000 if name == b"HPTTL" else 1)) for each in reply]
    if name == b"ZRANDMEMBER" and isinstance(reply, list):
        return sorted(reply)
    if name in (b"SSCAN", b"HSCAN", b"ZSCAN"):
        in_pairs = name != b"SSCAN" and args[-1].upper() != b"NOVALUES"
        return [reply[0], _pairs(reply[1]) if in_pairs else sorted(reply[1])]
    if name == b"SCAN" and reply is not None:
        return [reply[0], sorted(reply[1])] if reply[0] == b"0" else None
    if name == b"RANDOMKEY" or (name in (b"OBJECT", b"MEMORY") and args[1].upper() != b"IDLETIME"):
        return reply is None
    if name == b"OBJECT" and type(reply) is int:  # a time in seconds, which may advance
        return pytest.approx(reply, abs=_ELAPSED_S_MAX)
    if name in (b"TTL", b"PTTL", b"EXPIRETIME", b"PEXPIRETIME") and reply > 0:
        return pytest.approx(reply, abs=_ELAPSED_S_MAX * (1000 if name.startswith(b"P") else 1))
    return reply


def _compares_equal_ttls(args: Command, earlier: list[Command]) -> bool:
    """Whether `args` has GT or LT and a TTL that was used before. It then depends on whether a millisecond passed."""
    name, *words = (word.upper() for word in args)
    is_conditional = name in (b"EXPIRE", b"PEXPIRE") and not {b"GT", b"LT"}.isdisjoint(words[2:])
    return is_conditional and any(args[2] in each for each in earlier)


def with_consumers(commands: list[Command]) -> list[Command]:
    """Creates the consumer before each XREADGROUP, which Redis 7.0 does only if it returns entries."""
    result: list[Command] = []
    for args in commands:
        if args[0].upper() == b"XREADGROUP" and b"STREAMS" in args:
            streams = args[args.index(b"STREAMS") + 1 :]
            result += [[b"XGROUP", b"CREATECONSUMER", key, *args[2:4]] for key in streams[: len(streams) // 2]]
        result.append(args)
    return result


def assert_same(redis: Target, ours: Target, commands: list[Command]) -> None:
    commands = [args for at, args in enumerate(commands) if not _compares_equal_ttls(args, commands[:at])]
    # Redis counts an expired key until it is accessed; respkv does not. SCAN accesses all of them.
    look = [b"SCAN", b"0", b"COUNT", b"100000"]
    commands = [args for asked in commands for args in ([look, asked] if asked[0].upper() == b"DBSIZE" else [asked])]
    redis.reset()
    ours.reset()
    for args, theirs, own in zip(commands, redis.run(commands), ours.run(commands), strict=True):
        assert comparable(args, own) == comparable(args, theirs), (args, commands)
