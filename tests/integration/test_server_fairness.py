"""Tests that a client with a long pipeline gets only its share of the event loop and cannot starve others."""

from __future__ import annotations

import os
import signal

import pytest

from respkv.admin.client import parse_info
from tests.support.cluster import wait_until
from tests.support.wire import Wire

pytestmark = pytest.mark.slow

MANY = 4000


@pytest.mark.parametrize("command", ["DEBUG DIGEST", "INFO everything", "CONFIG GET *", "MEMORY STATS"])
def test_a_client_is_served_while_another_pipelines_thousands_of_expensive_commands(port: int, command: str) -> None:
    name = "cmdstat_" + command.lower().partition(" ")[0]
    with Wire(port) as one, Wire(port) as other:
        other("CONFIG RESETSTAT")
        pid = int(parse_info(one("INFO server").decode())["process_id"])
        os.kill(pid, signal.SIGSTOP)  # so that the node finds both requests at once, however slow this process is
        try:
            one.send(*[command] * MANY)
            other.send("INFO commandstats")
        finally:
            os.kill(pid, signal.SIGCONT)
        first = one.reply()
        stats = parse_info(other.reply().decode())
        done = sum(
            int(value.partition("calls=")[2].partition(",")[0]) for key, value in stats.items() if key.startswith(name)
        )
        assert done < MANY // 2
        assert other("PING") == b"PONG"
        assert [type(one.reply()) for _ in range(20)] == [type(first)] * 20
        assert other("CLIENT KILL TYPE normal") >= 1  # after a mere disconnect, the node would finish the pipeline


def test_a_long_pipeline_executes_each_command_once_and_in_order(port: int) -> None:
    with Wire(port) as wire:
        wire("SET n 0")
        commands = [line for number in range(3000) for line in ("INCR n", "RANDOMKEY", f"ECHO {number}", "GET n")]
        wire.send(*commands)
        for number in range(3000):
            assert wire.reply() == number + 1
            assert wire.reply() is not None
            assert wire.reply() == b"%d" % number
            assert wire.reply() == b"%d" % (number + 1)


def test_a_client_that_quits_or_half_closes_gets_all_its_replies(port: int) -> None:
    with Wire(port) as wire:
        wire.send(*["DEBUG DIGEST"] * 100, "QUIT")
        assert wire.rest().endswith(b"+OK\r\n")
    with Wire(port) as wire:
        wire.send(*["DEBUG DIGEST"] * 100)
        wire.socket.shutdown(1)
        assert wire.rest().count(b"\r\n") == 100


def test_a_disconnected_client_is_removed_when_its_pipeline_ends(port: int) -> None:
    with Wire(port) as wire:
        wire.send(*["DEBUG DIGEST"] * 1000)
        assert wire.reply()
    with Wire(port) as wire:
        wait_until(lambda: bytes(wire("CLIENT LIST")).count(b"\n") == 1)
        wire("CONFIG RESETSTAT")
        assert "cmdstat_debug" not in str(wire("INFO commandstats"))
