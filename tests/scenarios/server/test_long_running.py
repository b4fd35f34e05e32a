"""Idle clients cost nothing, departed ones leave nothing behind, and a long log does not slow a start."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from respkv.node import core
from respkv.raft.segment import scan
from respkv.server.clients import registry
from respkv.server.clients.activity import QUERY_CLIENTS_MAX
from respkv.server.clients.connection import Connection
from respkv.server.metrics.stats import ERROR_CODES_MAX
from respkv.shard.state.scripts import UNSTORED_BYTES_MAX
from tests.scenarios.server.archiver import report
from tests.sim.cluster import Sim
from tests.sim.faults.damaged_directories import stop


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, shards=2) as sim:
        yield sim


def figure(sim: Sim, name: str) -> int:
    return int(sim.info("a")[name])


def test_neither_info_nor_the_periodic_checks_visit_idle_clients(sim: Sim) -> None:
    limits = ["timeout", 1000, "maxmemory-clients", "1mb", "client-output-buffer-limit", "normal 0 1mb 10"]
    assert sim.call("a", ["CONFIG", "SET", *limits]) == b"OK"
    clients = [sim.send("a", command) for command in ("PING", "SUBSCRIBE news", "BLPOP jobs 0", "MULTI")]
    sim.run(1.1)
    sim.info("a")
    visits = []

    class Observed(Connection):
        __slots__ = ()

        def __getattribute__(self, name: str) -> Any:
            visits.append(name)
            return super().__getattribute__(name)

    for client in clients:
        client.socket.protocol.__class__ = Observed
    sim.run(1.1)
    assert (figure(sim, "blocked_clients"), visits) == (1, [])


def test_info_notices_each_change_of_a_quiet_client(sim: Sim) -> None:
    worker, subscriber = sim.send("a", "BLPOP jobs 0"), sim.send("a", "SUBSCRIBE news")
    writer = sim.send("a", "MULTI")
    sim.run(0.1)
    assert figure(sim, "blocked_clients") == 1
    sim.call("a", "RPUSH jobs job")
    assert (worker.reply(), figure(sim, "blocked_clients")) == ([b"jobs", b"job"], 0)
    worker.socket.sendall(b"*2\r\n$4\r\nECHO\r\n$9000\r\n" + bytes(3000))
    writer.send(["SET", "key", bytes(20_000)])
    subscriber.socket.stop_reading()
    sim.call("a", ["PUBLISH", "news", bytes(5000)])
    assert figure(sim, "client_recent_max_input_buffer") // 1000 == 3
    assert figure(sim, "client_recent_max_output_buffer") // 1000 == 5
    assert figure(sim, "mem_clients_normal") // 1000 == 28
    subscriber.socket.resume_reading()
    worker.socket.close()
    writer.send("DISCARD")
    sim.run(0.1)
    assert figure(sim, "mem_clients_normal") < 100


def test_info_measures_few_of_many_working_clients(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "measure", measure := Mock(wraps=registry.measure))
    clients = [sim.send("a", "PING") for _ in range(60)]
    sim.run(1.1)
    received_bytes = figure(sim, "total_net_input_bytes")
    for client in clients[:-2]:
        client.send("PING")
    clients[-2].send("BLPOP jobs 0")
    clients[-1].socket.sendall(b"*2\r\n$4\r\nECHO\r\n$9000\r\n" + bytes(3000))
    sim.run(0.01)
    measure.reset_mock()
    assert figure(sim, "blocked_clients") == 1  # this one never lags
    assert measure.call_count <= 2 * QUERY_CLIENTS_MAX
    sim.run(1.1)
    found = sim.info("a")
    assert int(found["client_recent_max_input_buffer"]) // 1000 == 3
    assert int(found["total_net_input_bytes"]) > received_bytes + 3000 + 58 * len("*1..$4..PING..")
    clients[-2].socket.close()
    sim.run(0.01)
    assert figure(sim, "blocked_clients") == 0


def test_timeout_counts_from_the_last_command_of_each_client(sim: Sim) -> None:
    early = sim.send("a", "PING")
    sim.call("a", "CONFIG SET timeout 2")
    sim.run(1.5)
    late, worker = sim.send("a", "PING"), sim.send("a", "BLPOP jobs 3")
    early.send("PING")
    sim.run(1.5)
    early.send("PING")
    sim.run(1.4)
    assert [each.socket.is_closed for each in (early, late, worker)] == [False, True, False]
    sim.run(3)
    assert [each.socket.is_closed for each in (early, worker)] == [True, True]


def test_a_departed_client_leaves_the_tracking_table(sim: Sim) -> None:
    stays = sim.send("a", "HELLO 3", "CLIENT TRACKING ON", "GET 1")
    leaves = sim.send("a", "HELLO 3", "CLIENT TRACKING ON NOLOOP", ["MGET", *range(2500)], "SET 2 own")
    stays.replies(3)
    leaves.replies(4)
    sim.call("a", "SET 3 other")
    sim.run(0.2)
    assert figure(sim, "tracking_total_items") == 2500
    leaves.socket.close()
    sim.run(0.5)
    assert (figure(sim, "tracking_total_keys"), figure(sim, "tracking_total_items")) == (1, 1)
    sim.call("a", "SET 1 changed")
    assert stays.reply() == [b"invalidate", [b"1"]]


def test_a_departed_client_is_freed_without_the_garbage_collector(sim: Sim) -> None:
    """A node almost never collects old objects, so the reference cycle of a long-lived client would be a leak."""
    keys = " ".join(sim.keys_of_shard(shard)[0] for shard in (0, 1))
    sessions = [
        "SET k v;GET k;LPOP k;NONSENSE",
        "SUBSCRIBE news;PSUBSCRIBE n*",
        "CLIENT TRACKING ON;GET k",
        "WATCH k;MULTI;GET k",
        "MONITOR",
        "BLPOP jobs 0.01",
        "BLPOP jobs 1000;PING",
        f"BLPOP {keys} 0.01",
        f"BLPOP {keys} 0",
        "XREAD BLOCK 0 STREAMS events $",
        "WAIT 1 0",
    ]
    gc.disable()
    try:
        sockets = {each: sim.send("a", *each.split(";")).socket for each in sessions}
        sim.run(0.5)
        connections = {each: weakref.ref(socket.protocol) for each, socket in sockets.items()}
        transports = [socket.protocol.transport for socket in sockets.values()]
        for socket in sockets.values():
            socket.close()
        sim.run(2)
        for transport in transports:
            transport.set_protocol(None)
        assert [each for each, connection in connections.items() if connection() is not None] == []
    finally:
        gc.enable()


def test_scripts_cannot_add_error_codes_without_limit(sim: Sim) -> None:
    codes = ["X" * 1000, *(f"E{number}" for number in range(ERROR_CODES_MAX + 5)), "E0"]
    sim.send("a", *(["EVAL", "return {err = ARGV[1] .. ' failed'}", 0, code] for code in codes)).replies(len(codes))
    counted = sim.info("a", "errorstats")
    assert counted.keys() == {f"errorstat_E{number}" for number in range(ERROR_CODES_MAX)}
    assert (counted["errorstat_E0"], figure(sim, "total_error_replies")) == ("count=2", len(codes))


def test_read_only_scripts_evict_each_other_but_no_stored_script(sim: Sim) -> None:
    assert sim.call("a", ["EVAL_RO", "return 'stored'", 1, "k"]) == b"stored"
    sha = sim.call("a", ["SCRIPT", "LOAD", "return 'stored'"])
    for number in range(8):
        assert sim.call("a", ["EVAL_RO", f"return {number}".ljust(UNSTORED_BYTES_MAX // 2), 1, "k"]) == number
    assert len(sim.replica("a", sim.shard_of("k")).machine.scripts._cache()) == 3
    assert sim.call("a", ["EVALSHA", sha, 1, "k"]) == b"stored"


@pytest.mark.slow
@pytest.mark.parametrize("needed_by", ["nobody", "archiver", "follower"])
def test_a_graceful_stop_leaves_only_the_needed_entries(needed_by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "COMPACT_FRAMES_MIN", 40)
    monkeypatch.setattr(core, "FRAME_COST_BYTES", 10_000)  # the entries of the founding are large
    with Sim(nodes=3 if needed_by == "follower" else 1) as sim:
        first = sim.replica("a").group.applied
        if needed_by == "archiver":
            sim.call("a", report(indexes={0: first}))
        elif needed_by == "follower":
            sim.kill("c")
        for _ in range(40):
            sim.call("a", "INCR counter")
        sim.act("a", sim.replica("a").engine.flush)
        directory = sim["a"].core.journal.directory
        stop(sim, "a")
        assert len(scan(directory)[0]) < 5
        sim.start("a")
        base = sim.replica("a").group.log.base_index
        assert base >= first + 40 if needed_by == "nobody" else base <= first
        sim.leader()
        assert sim.call("a", "GET counter") == b"40"


def test_an_idle_client_does_not_keep_the_buffer_of_a_large_request(sim: Sim) -> None:
    client = sim.connect("a")
    client("PING")
    reader = client.socket.protocol.parser._reader
    assert client(["SET", "key", bytes(20_000)]) == b"OK"
    assert client.socket.protocol.parser._reader is not reader
