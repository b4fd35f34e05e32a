"""Databases 0 to 15 have separate keyspaces, and clients cannot access the node's reserved keys."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.keyspace.system import (
    BUCKETS,
    DATABASES_MAX,
    HIDDEN,
    RESERVED,
    bucket_of,
    buckets_of,
    client_key,
    page_key,
    prefix_of,
    system_key,
)
from respkv.replies.reply import OK
from respkv.shard.protocol.runs import Ops, sent_by
from tests.support.cluster import running_redis, wait_until
from tests.support.one_leader import Leader, leading
from tests.support.running import respkv
from tests.support.wire import Wire

databases = st.integers(0, DATABASES_MAX - 1)


# --- key placement


@given(number=databases, key=st.one_of(st.binary(max_size=30), st.binary(max_size=9).map(b"{t}".__add__)))
def test_each_database_has_buckets_for_its_slots(number: int, key: bytes) -> None:
    stored = prefix_of(number) + key
    assert client_key(stored) == (number, key)
    buckets = buckets_of(number)
    assert buckets.index(bucket_of(stored)) == slot_of(key) * len(buckets) // SLOTS


def test_no_bucket_is_shared_between_databases() -> None:
    every = [bucket for number in range(DATABASES_MAX) for bucket in buckets_of(number)]
    assert sorted([*every, *HIDDEN]) == list(range(BUCKETS))


@pytest.mark.parametrize("key", [page_key(b"8-byteid", 1), system_key(b"users"), RESERVED, RESERVED + b"\0x"])
def test_internal_keys_are_hidden(key: bytes) -> None:
    assert (client_key(key), bucket_of(key) in HIDDEN) == ((-1, key), True)


# --- commands


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path / "shard") as leader:
        yield leader


def test_a_shard_runs_commands_in_the_database_the_client_selected(leader: Leader) -> None:
    def run(number: int, line: str) -> object:
        return leader.apply(Ops([sent_by(number, b"", line.encode().split())]))[0]

    assert [run(number, f"INCRBY k {number}") for number in range(DATABASES_MAX)] == list(range(DATABASES_MAX))
    assert [run(number, "GET k") for number in (0, 1, 15)] == [b"0", b"1", b"15"]


def test_flushdb_clears_one_database_durably_and_on_replicas(leader: Leader, tmp_path: Path) -> None:
    """The flush shares an entry with the commands before and after it, and must hold after a restart."""

    def run(*lines: tuple[int, str]) -> list[object]:
        return leader.apply(Ops([sent_by(number, b"", line.encode().split()) for number, line in lines]))

    def left() -> list[list[bytes]]:
        return [sorted(leader.machine.db.database(number).keys) for number in (0, 1, 2)]

    for number in (0, 1, 2):
        run((number, "SET a 1"), (number, "SET b 2 EX 100"), (number, "RPUSH list x y"))
    assert run((1, "SET c 1"), (1, "FLUSHDB"), (1, "DBSIZE"), (1, "GET a"), (1, "SET b new"), (2, "DBSIZE")) == [
        OK, OK, 0, None, OK, 3,
    ]  # fmt: skip
    assert left() == [[b"a", b"b", b"list"], [b"b"], [b"a", b"b", b"list"]]
    assert run((1, "TTL b"), (2, "TTL b"), (1, "RPUSH list z"), (1, "LRANGE list 0 -1")) == [-1, 100, 1, [b"z"]]
    assert run((0, "FLUSHDB"), (2, "FLUSHDB"), (2, "SET d 1"), (0, "KEYS *")) == [OK, OK, OK, []]
    leader.restart()
    assert left() == [[], [b"b", b"list"], [b"d"]]
    with leading(tmp_path / "other", leader.entries) as other:
        other.follow()
        assert other.digest().value == leader.digest().value


# --- reserved keys

RESERVED_KEY = page_key(b"8-byteid", 1)


def test_reserved_keys_are_rejected_on_every_path(tmp_path: Path) -> None:
    get, put = [b"GET", RESERVED_KEY], [b"SET", RESERVED_KEY, b"x"]
    others = [
        [b"INCR", RESERVED], [b"MGET", b"a", RESERVED_KEY], [b"DEL", RESERVED_KEY], [b"SET", RESERVED, b"x", b"NX"],
        [b"MSET", b"a", b"1", RESERVED, b"x"], [b"RENAME", b"a", RESERVED_KEY], [b"COPY", b"a", RESERVED_KEY],
        [b"OBJECT", b"ENCODING", RESERVED_KEY], [b"WATCH", RESERVED_KEY], [b"DEBUG", b"OBJECT", RESERVED_KEY],
    ]  # fmt: skip
    with respkv(tmp_path) as port, Wire(port) as wire:
        assert wire("SET a 1") == b"OK"
        pipelines = [[get] * 20, [put] * 20, [put, get, put], [put] * 20]
        for command in [get, put, *others]:
            assert "are reserved" in str(wire(command)), command
        for commands in pipelines:
            wire.send(*commands)
            for command in commands:
                assert "are reserved" in str(wire.reply()), command
        assert [wire(line) for line in ("SELECT 1", "SET a secret", "GET a", "SELECT 0")][2] == b"secret"
        assert "are reserved" in str(wire([b"GET", prefix_of(1) + b"a"]))  # its value is cached
        assert [wire("MULTI"), type(wire(put)), type(wire("EXEC"))] == [b"OK", hiredis.ReplyError, hiredis.ReplyError]
        assert wire([b"SET", b"\0other", b"1"]) == b"OK"
        assert [wire([b"GET", b"\0other"]), wire("DBSIZE")] == [b"1", 2]


# --- as in Redis

CONVERSATION = """
SELECT 1|SET a 1|SET b 2|INCR a|DBSIZE|SELECT 2|DBSIZE|GET a|SET a other|SELECT 0|GET a|SET a zero|DBSIZE|INFO keyspace
SELECT 1|MOVE a 2|MOVE a 3|MOVE a 3|GET a|MOVE none 2|MOVE b 1|MOVE b 16|MOVE b x|SELECT 3|GET a|KEYS *|RANDOMKEY|SCAN 0
COPY a a|COPY a a DB 3|COPY a a DB 2|COPY a a DB 2 REPLACE|COPY a az DB 0 REPLACE|COPY a az DB 16|COPY a az DB
COPY a az x DB 99|COPY a az DB 99 x|KEYS *|SELECT 0|GET az|DEL a az|DBSIZE
SELECT 2|GET a|MSET x 1 y 2|MGET a x y none|EXISTS a x none|EXPIREAT x 9999999999|EXPIRETIME x|TYPE a
RENAME x xz|DEL y|KEYS *
ZADD sorted 1 a 2 b|MOVE sorted 4|COPY sorted sorted DB 5|MOVE sorted 5|SELECT 4|ZRANGE sorted 0 -1|TYPE sorted
SELECT 5|ZSCORE sorted a|ZADD sorted 1 a 2 b|ZCARD sorted|SELECT 4|ZCARD sorted|OBJECT ENCODING none|INFO keyspace
MULTI|SET in 4|SELECT 6|SET in 6|GET in|SELECT 99|SELECT 7|SET in 7|MOVE in 6|MOVE in 8|MOVE in 99|EXEC|SET new 1|KEYS *
SELECT 4|GET in|SELECT 6|GET in|SELECT 8|GET in|SELECT 7|FLUSHDB|DBSIZE|SELECT 6|DBSIZE|FLUSHDB|DBSIZE|INFO keyspace
SELECT 8|WATCH in|MULTI|SELECT 4|SET in x|EXEC|GET in|SELECT 8|RESET|GET a|DBSIZE|SELECT 5|FLUSHALL|DBSIZE|SELECT 4
SET a 1|SET b 2|GET a|GET b|MGET a b|SELECT 2|GET a|MSET a 3 b 4|GET a|INCR b|STRLEN a|SELECT 4|GET a|GET b|STRLEN b
FLUSHALL|SET a 1|SET b 2 EXAT 9999999999|RPUSH list x|SELECT 5|RPUSH a y|SET c 3|SWAPDB 4 5|KEYS *|GET a
EXPIRETIME b|LRANGE list 0 -1
SELECT 4|KEYS *|LRANGE a 0 -1|GET c|SWAPDB 5 0|SWAPDB 0 0|SELECT 0|GET a|DBSIZE|SWAPDB 0 16|SWAPDB x 1|SWAPDB 1 x
SELECT 5|DBSIZE|SELECT 4|FLUSHALL|MULTI|SET a 1|DBSIZE|KEYS a|SELECT 5|DBSIZE|FLUSHDB|SET a 2|SELECT 4|FLUSHDB
DBSIZE|SELECT 5|GET a|EXEC|DBSIZE
"""


def lines(text: str) -> list[str]:
    return text.replace("\n", "|").strip("|").split("|")


@pytest.mark.parametrize("options", [(), ("--cluster-shards", "3")])
def test_database_commands_match_redis(tmp_path: Path, options: tuple[str, ...]) -> None:
    """Runs the commands both unpipelined and as one pipeline."""
    commands = lines(CONVERSATION)
    with (
        running_redis(tmp_path) as theirs,
        respkv(tmp_path, *options) as ours,
        Wire(theirs) as redis_wire,
        Wire(ours) as wire,
    ):
        for command in commands:
            replies = [sorted_keys(command, each(command)) for each in (wire, redis_wire)]
            assert str(replies[0]) == str(replies[1]), command
        for each in (wire, redis_wire):
            each.send("FLUSHALL", *commands)
            each.reply()
        for command in commands:
            replies = [sorted_keys(command, each.reply()) for each in (wire, redis_wire)]
            # INFO does not wait for earlier writes.
            assert command.startswith("INFO") or str(replies[0]) == str(replies[1]), command


def sorted_keys(command: str, reply: Any) -> Any:
    """Sorts the keys in a reply, since their order is unspecified."""
    if command.startswith("KEYS") and isinstance(reply, list):
        return sorted(reply)
    return re.sub(rb"avg_ttl=\d+", b"", reply) if command.startswith("INFO") else reply


def received(port: int) -> list[object]:
    """Returns what other clients observe of clients that are not in database 0."""
    with Wire(port) as wire, Wire(port) as subscriber, Wire(port) as monitor, Wire(port) as caching:
        wire("CONFIG SET notify-keyspace-events KEA")
        subscriber("PSUBSCRIBE __key*__:*")
        caching("HELLO 3")
        caching("CLIENT TRACKING ON")
        caching("SELECT 2")
        caching("GET a")
        monitor("MONITOR")
        wire.send(*lines("SELECT 1|SET a 1|MOVE a 3|MULTI|SET b 1|SELECT 2|SET b 1|SELECT 1|EXEC|GET b|CLIENT LIST"))
        replies = [wire.reply() for _ in range(11)]
        assert b" db=1 " in replies[-1]  # type: ignore[operator]
        received = [subscriber.reply() for _ in range(10)]
        seen = [str(monitor.reply()) for _ in range(10)]
        # Redis shows EXEC after the queued commands.
        seen = sorted(re.sub(r"[\d.]+ \[(\d+) .*?\]", r"\1", line) for line in seen)
        return [replies[:-1], received, seen, caching.reply()]


def test_what_other_clients_observe_of_databases_matches_redis(tmp_path: Path) -> None:
    with running_redis(tmp_path) as theirs, respkv(tmp_path) as ours:
        assert str(received(ours)) == str(received(theirs))


def test_a_blocked_client_waits_for_the_key_in_its_own_database(tmp_path: Path) -> None:
    with respkv(tmp_path) as port, Wire(port) as wire, Wire(port) as first, Wire(port) as second:
        first.send("BLPOP a 0")
        second.send("SELECT 1", "BLPOP a b 0")
        wire("SELECT 1")
        wait_until(lambda: b"blocked_clients:2" in wire.raw("INFO clients"))
        assert [wire("RPUSH a x"), second.reply(), second.reply()] == [1, b"OK", [b"a", b"x"]]
        assert [wire("EXISTS a"), wire("SELECT 0"), wire("RPUSH a y"), first.reply()] == [0, b"OK", 1, [b"a", b"y"]]


def test_cluster_databases_limits_select_in_the_cluster_view(tmp_path: Path) -> None:
    outside = "ERR DB index is out of range"
    options = "--cluster-databases", "2", "--databases", "4"
    with respkv(tmp_path, *options) as port, Wire(port + 1000) as cluster, Wire(port) as wire:
        assert [cluster(line) for line in ("SELECT 1", "SET a 1", "MOVE a 0", "SET b 2")] == [b"OK", b"OK", 1, b"OK"]
        assert cluster(f"CLUSTER GETKEYSINSLOT {slot_of(b'b')} 9") == [b"b"]
        assert str(cluster("SELECT 2")) == str(cluster("MOVE b 2")) == outside
        assert [wire("GET a"), wire("SELECT 3"), str(wire("SELECT 4"))] == [b"1", b"OK", outside]
