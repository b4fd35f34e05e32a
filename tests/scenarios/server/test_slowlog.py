"""Tests which commands SLOWLOG and LATENCY HISTOGRAM record. The tests of thresholds need real durations."""

from __future__ import annotations

import pytest

from respkv.server.dispatch.batched.route import BatchedRoute
from tests.sim.cluster import Sim
from tests.support.wire import Wire


def commands(wire: Wire, count: int = -1) -> list[bytes]:
    reply = wire(f"SLOWLOG GET {count}")
    assert isinstance(reply, list)
    return [b" ".join(entry[3]) for entry in reply]


def test_each_command_is_logged_once_when_every_command_is_slow(wire: Wire) -> None:
    """Covers reads, plain writes, other writes and commands without keys."""
    wire("CONFIG SET slowlog-log-slower-than 0")
    lines = ["SET k 1", "GET k", "get k", "INCR k", "STRLEN k", "DEL k", "PING"]
    for line in lines:
        wire(line)
    wire("CONFIG SET slowlog-log-slower-than -1")
    end = b"CONFIG SET slowlog-log-slower-than 0"
    assert commands(wire) == [line.encode() for line in reversed(lines)] + [end]


@pytest.mark.parametrize(
    ("nodes", "shards"), [(1, 1), *(pytest.param(nodes, 3, marks=pytest.mark.slow) for nodes in (1, 3))]
)
def test_a_command_for_several_shards_is_logged_once(nodes: int, shards: int) -> None:
    lines = [
        "FT.CREATE i SCHEMA t TEXT", "FT.SEARCH i x", "MSET a 1 b 2 c 3", "MGET a b c", "RENAME a b", "SUNION x y z",
        "DBSIZE", "KEYS *", "FLUSHDB", "SCRIPT FLUSH", "EVAL return 0", "EVAL return 1 a", "EVAL return 2 a b",
    ]  # fmt: skip
    with Sim(nodes=nodes, shards=shards) as sim:
        for node in "ab"[:nodes]:  # b does not lead the shard that coordinates
            sim.call(node, "CONFIG SET slowlog-log-slower-than 0")
            for line in lines:
                sim.call(node, line)
            own = sim.call(node, "SLOWLOG GET -1")
            assert [b" ".join(entry[3]).decode() for entry in own[-2::-1]] == lines


@pytest.mark.parametrize("queued", [("GET k", "STRLEN k"), ("SET k 1", "GET k")])
def test_a_transaction_is_logged_as_one_entry(wire: Wire, queued: tuple[str, str]) -> None:
    """This also holds for a read-only transaction, which needs no Raft entry."""
    wire("CONFIG SET slowlog-log-slower-than 0")
    for line in ("MULTI", *queued, "EXEC"):
        wire(line)
    wire("CONFIG SET slowlog-log-slower-than -1")
    end = b"CONFIG SET slowlog-log-slower-than 0"
    assert commands(wire) == [b"EXEC ... (a transaction as a whole)", b"MULTI", end]


def test_a_fast_read_only_transaction_is_not_logged(wire: Wire) -> None:
    wire("CONFIG SET slowlog-log-slower-than 10000000")
    for line in ("MULTI", "GET k", "EXEC"):
        wire(line)
    assert wire("SLOWLOG LEN") == 0


@pytest.mark.parametrize("forwarded", ["GET", "STRLEN"])
def test_the_time_to_forward_a_read_does_not_count_for_the_next_client(forwarded, monkeypatch) -> None:
    def forward_slowly(*args, original=BatchedRoute._forward):
        sim["a"].spend(0.02)
        return original(*args)

    with Sim(shards=2) as sim:
        (local,), (remote,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        monkeypatch.setattr(BatchedRoute, "_forward", forward_slowly)
        wires = [sim.send("a", line) for line in (f"STRLEN {local}", f"{forwarded} {remote}", f"STRLEN {local}")]
        assert not any(wire.reply() for wire in wires)
        assert sim.call("a", "SLOWLOG GET") == []


def test_latency_histogram_counts_every_call(wire: Wire) -> None:
    wire("CONFIG RESETSTAT")
    for line in ("SET a 1", "SET a 2", "GET a", "CLIENT ID", "CLIENT GETNAME", "INCR a"):
        wire(line)
    wire("HELLO 3")

    def histogram(names: str) -> dict[bytes, int]:
        reply = wire("LATENCY HISTOGRAM " + names)
        assert isinstance(reply, dict)
        for found in reply.values():
            assert list(found[b"histogram_usec"].values())[-1] == found[b"calls"]
        return {name: found[b"calls"] for name, found in reply.items()}

    assert histogram("set get nothing") == {b"set": 2, b"get": 1}
    assert histogram("client") == {b"client|id": 1, b"client|getname": 1}
    assert histogram("client|id") == {b"client|id": 1}
    assert {b"set", b"get", b"incr", b"hello"} < histogram("").keys()
