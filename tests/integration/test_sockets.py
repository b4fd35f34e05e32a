"""Tests what depends on a client's real socket: writes, closing, options, byte counters and back pressure."""

from __future__ import annotations

import os
import re
import socket
import stat
import time
from contextlib import ExitStack
from pathlib import Path

import hiredis
import pytest

from tests.support.cluster import wait_until
from tests.support.replies import error, info
from tests.support.running import respkv
from tests.support.wire import Wire


def pack(*words: str | bytes) -> bytes:
    return bytes(hiredis.pack_command(words))


# --- writes and closing ---


def test_a_pipeline_is_executed_although_its_client_closes_without_reading(wire: Wire, port: int) -> None:
    """Each UNSUBSCRIBE waits for a commit, and the first reply makes the client's kernel reset the connection."""
    with Wire(port) as other:
        client_id = other("CLIENT ID")
        other.socket.sendall(b"INCR unread\r\nUNSUBSCRIBE\r\n" * 20)
    wait_until(lambda: not wire(f"CLIENT LIST ID {client_id}"), "the client is removed")
    assert wire("GETDEL unread") == b"20"


@pytest.mark.parametrize("padding", [0, 10, 300])
def test_a_close_behind_unread_input_overwrites_no_later_write(wire: Wire, port: int, padding: int) -> None:
    """UNSUBSCRIBE makes the closed connection's later commands wait for a write, which waits for the script."""
    with Wire(port) as script, Wire(port) as new:
        script.send([b"EVAL", b"while true do end", b"0"])
        wait_until(lambda: "cmd=eval" in str(wire("CLIENT LIST")))
        with Wire(port) as old:
            client_id = old("CLIENT ID")
            old.send("SET earlier 1", "UNSUBSCRIBE", "SET order pending", *[[b"SET", b"pad", bytes(100_000)]] * padding)
        wire("PING")
        new.send("SET order paid")
        wait_until(lambda: wire("SCRIPT KILL") == b"OK")
        assert new.reply() == b"OK"
    wait_until(lambda: not wire(f"CLIENT LIST ID {client_id}"), "the client is removed")
    assert wire("GET order") == b"paid"


@pytest.mark.slow
def test_a_loader_without_replies_loses_nothing_by_closing_a_unix_socket(tmp_path: Path) -> None:
    path = tmp_path / "socket"
    with respkv(tmp_path, "--unixsocket", str(path)) as port, Wire(port) as wire:
        wait_until(path.exists)
        with socket.socket(socket.AF_UNIX) as loader:
            loader.connect(str(path))
            loader.sendall(pack("CLIENT", "REPLY", "OFF") + pack("RPUSH", "jobs", bytes(200)) * 10_000)
        wait_until(lambda: wire("LLEN jobs") == 10_000, "all commands have run")


def test_replies_of_every_kind_and_size_keep_command_order(wire: Wire, port: int) -> None:
    """Unpipelined commands, large values and pipelines use different reply paths."""
    long = b"v" * (3 << 20)
    with Wire(port) as other:
        other([b"SET", b"{order}long", long])
        other([b"SET", b"{order}short", b"s"])
    expected = b""
    for turn in range(20):
        for command, reply in (
            ([b"GET", b"{order}short"], b"$1\r\ns\r\n"),
            ([b"SET", b"{order}key", b"%d" % turn], b"+OK\r\n"),
            ([b"GET", b"{order}key"], b"$%d\r\n%d\r\n" % (len(str(turn)), turn)),
            *([([b"GET", b"{order}long"], b"$%d\r\n%b\r\n" % (len(long), long))] if turn % 7 == 3 else []),
            ([b"GET", b"{order}none"], b"$-1\r\n"),
        ):
            wire.send(command)
            expected += reply
    wire.send("QUIT")
    assert wire.rest() == expected + b"+OK\r\n"


def test_concurrent_sets_from_many_clients_each_get_their_own_reply(port: int) -> None:
    """Each SET is unpipelined. Some clients send more before reading the reply, and some disconnect."""
    with Wire(port) as admin, ExitStack() as stack:
        wires = [stack.enter_context(Wire(port)) for _ in range(40)]
        for wire in wires:
            assert wire("PING") == b"PONG"
        admin("CONFIG RESETSTAT")
        admin.send("DEBUG SLEEP 0.3")  # commands that arrive meanwhile run in one loop iteration
        time.sleep(0.1)
        for n, wire in enumerate(wires):
            wire.send(f"SET k{n % 30} v{n}")
            if n % 10 == 9:
                wire.socket.close()
        assert admin.reply() == b"OK"
        for n, wire in enumerate(wires):
            if n % 10 != 9:
                if n % 3 == 0:
                    wire.send(f"GET k{n % 30}", f"SET k{n % 30} again")
                assert wire.reply() == b"OK"
                if n % 3 == 0:
                    assert wire.reply() in {b"v%d" % n, b"v%d" % (n % 30 + 30), b"again"}
                    assert wire.reply() == b"OK"
        assert sets_counted(admin) == sum(1 + (n % 3 == 0 and n % 10 != 9) for n in range(40))


def sets_counted(wire: Wire) -> int:
    """Returns the number of SET calls in INFO commandstats."""
    found = re.search(rb"cmdstat_set:calls=(\d+)", bytes(wire("INFO commandstats")))
    assert found is not None
    return int(found[1])


def test_the_reply_to_quit_arrives_together_with_eof(port: int) -> None:
    for _ in range(50):
        with Wire(port) as wire:
            assert wire("QUIT") == b"OK"
            wire.socket.setblocking(False)
            assert wire.socket.recv(1) == b""


@pytest.mark.parametrize("second", ["CLIENT REPLY SKIP\r\nPING\r\n", "HELLO 3\r\nPING\r\nHELLO 2\r\n", "RESET\r\n"])
@pytest.mark.parametrize("end", ["*x\r\n", ""])
def test_deferred_commands_before_a_protocol_error_or_eof_are_still_executed(port: int, second: str, end: str) -> None:
    """A command that changes connection state splits the pipeline, and the remainder may be deferred."""
    for _ in range(3):
        with Wire(port) as admin, Wire(port) as other:
            admin("DEL b c d")
            other.socket.sendall(pack("SET", "a", "x" * 900_000))
            time.sleep(0.002)
            other.socket.sendall(f"SET b 1\r\n{second}SET c 1\r\nSET d 1\r\n{end}".encode())
            other.socket.shutdown(socket.SHUT_WR)
            replies = other.rest()
            assert replies.startswith(b"+OK\r\n+OK\r\n")
            bad = b"-ERR Protocol error: invalid multibulk length\r\n" if end else b""
            assert replies.endswith(b"+OK\r\n+OK\r\n" + bad)
            assert admin("EXISTS b c d") == 3


def test_shutdown_stops_the_node_without_a_reply(tmp_path: Path) -> None:
    with respkv(tmp_path) as port, Wire(port) as wire:
        assert wire("SET a 1") == b"OK"
        assert error(wire("SHUTDOWN NONSENSE")) == "ERR syntax error"
        assert error(wire("SHUTDOWN ABORT")) == "ERR No shutdown in progress."
        wire.send("SHUTDOWN NOSAVE")
        assert wire.rest() == b""
        wait_until(lambda: not (tmp_path / "data" / "respkv.pid").exists())


def test_a_unix_socket_serves_clients_and_is_removed_on_shutdown(tmp_path: Path) -> None:
    path = tmp_path / "respkv.sock"
    with respkv(tmp_path, "--unixsocket", str(path), "--unixsocketperm", "700") as port:
        wait_until(path.exists)
        assert stat.S_IMODE(path.stat().st_mode) == 0o700
        with socket.socket(socket.AF_UNIX) as client, Wire(port) as wire:
            client.settimeout(10)
            client.connect(str(path))
            client.sendall(b"SET by socket\r\nCLIENT INFO\r\n")
            received = b""
            while b"lib-ver=" not in received:
                received += client.recv(4096)
            assert received.startswith(b"+OK\r\n")
            assert b" addr=%b:0 laddr=%b:0 " % (os.fsencode(path), os.fsencode(path)) in received
            assert b" flags=U " in received
            assert wire("GET by") == b"socket"
    wait_until(lambda: not path.exists())


# --- options and INFO ---


def test_maxclients_above_the_descriptor_limit_is_rejected(wire: Wire) -> None:
    refused = str(wire("CONFIG SET timeout 9 maxclients 4294967295"))
    assert "operating system is not able to handle the specified number of clients, try with " in refused
    most = int(refused.rpartition(" ")[2])
    assert wire("CONFIG GET maxclients timeout") == [b"maxclients", b"10000", b"timeout", b"0"]
    assert wire(f"CONFIG SET maxclients {most + 1}") != b"OK"
    assert wire(f"CONFIG SET maxclients {most}") == b"OK"
    wire("CONFIG SET maxclients 10000")


def test_tcp_keepalive_is_clamped_to_the_system_maximum(wire: Wire, port: int) -> None:
    wire("CONFIG SET tcp-keepalive 2147483647")
    with Wire(port) as other:
        assert other("PING") == b"PONG"
    wire("CONFIG SET tcp-keepalive 300")


def test_info_reports_the_mode_of_the_port(port: int) -> None:
    for listener, enabled, mode in ((port, "0", "standalone"), (port + 1000, "1", "cluster")):
        with Wire(listener) as wire:
            found = info(wire)
            assert (found["cluster_enabled"], found["redis_mode"], found["tcp_port"]) == (enabled, mode, str(listener))


def test_resetstat_clears_the_network_byte_counters(wire: Wire) -> None:
    wire([b"SET", b"k", b"v" * 1_000_000])
    wire("CONFIG RESETSTAT")
    assert int(info(wire, "stats")["total_net_input_bytes"]) < 10_000


def test_info_counts_client_network_bytes(wire: Wire, port: int) -> None:
    def total() -> tuple[int, int]:
        stats = info(wire, "stats")
        return int(stats["total_net_input_bytes"]), int(stats["total_net_output_bytes"])

    before = total()
    with Wire(port) as other:
        other([b"SET", b"k", b"v" * 50_000])
        other("GET k")
    wait_until(lambda: all(new - old > 50_000 for new, old in zip(total(), before, strict=True)))


def test_info_counts_socket_reads_and_writes_separately_from_commands(wire: Wire) -> None:
    def counted() -> tuple[int, ...]:
        stats = info(wire, "stats")
        return tuple(int(stats[f"total_{what}_processed"]) for what in ("reads", "writes", "commands"))

    before = counted()
    for _ in range(10):
        wire("PING")
    unpipelined = tuple(new - old for new, old in zip(counted(), before, strict=True))
    assert unpipelined == (11, 11, 11)
    before = counted()
    wire.send(*["PING"] * 200)
    for _ in range(200):
        wire.reply()
    reads, writes, commands = (new - old for new, old in zip(counted(), before, strict=True))
    assert commands == 201
    assert 2 <= reads < 100
    assert 2 <= writes < 100


# --- back pressure ---


ECHO = [b"ECHO", bytes(1 << 20)]


def flood(wire: Wire) -> None:
    """Sends 200 MiB, far more than the socket buffers hold."""
    for _ in range(200):
        wire.send(ECHO)


def block(wire: Wire, other: Wire, *behind: str) -> None:
    wire.send("BLPOP jobs 0", *behind)
    wait_until(lambda: "blocked_clients:1" in str(other("INFO clients")))


def test_a_client_that_reads_no_replies_is_paused_again_after_a_blocking_command(wire: Wire, port: int) -> None:
    with Wire(port) as other:
        other([b"SET", b"large", bytes(500_000)])
        block(wire, other, *["GET large"] * 100)
        assert other("RPUSH jobs job") == 1
        assert wire.reply() == [b"jobs", b"job"]
        flood(wire)
        listed = [dict(each.split("=") for each in line.split()) for line in other("CLIENT LIST").decode().splitlines()]
        assert max(int(each["qbuf"]) for each in listed) > 100 << 20
        assert max(int(each["omem"]) for each in listed) < 10 << 20


@pytest.mark.slow
def test_a_blocked_client_that_exceeds_the_query_buffer_limit_is_disconnected(tmp_path: Path) -> None:
    with respkv(tmp_path, "--client-query-buffer-limit", "2mb") as port, Wire(port) as wire, Wire(port) as other:
        block(wire, other)
        with pytest.raises(ConnectionError):
            flood(wire)
        assert (other("RPUSH jobs job"), other("LLEN jobs")) == (1, 1)
