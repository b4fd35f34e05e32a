"""Tests that a client with a long pipeline gets only its share of the event loop and cannot starve others."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import Any, cast

import pytest

from respkv.admin.client import parse_info
from respkv.server.dispatch.runner import SEGMENT_COMMANDS, SEGMENTS_IN_FLIGHT_MAX
from respkv.server.limits.fairness import ITERATION_S, SHARE_S, TimeSlices
from tests.support.cluster import wait_until
from tests.support.running import Wire, respkv

MANY = 4000


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("node")) as port:
        yield port


@pytest.mark.parametrize("command", ["DEBUG DIGEST", "INFO everything", "CONFIG GET *", "MEMORY STATS"])
def test_a_client_is_served_while_another_pipelines_thousands_of_expensive_commands(port: int, command: str) -> None:
    name = "cmdstat_" + command.lower().partition(" ")[0]
    with Wire(port) as one, Wire(port) as other:
        other("CONFIG RESETSTAT")
        pid = int(parse_info(cast("bytes", one("INFO server")).decode())["process_id"])
        os.kill(pid, signal.SIGSTOP)  # so that the node finds both requests at once, however slow this process is
        try:
            one.send(*[command] * MANY)
            other.send("INFO commandstats")
        finally:
            os.kill(pid, signal.SIGCONT)
        first = one.reply()
        stats = parse_info(cast("bytes", other.reply()).decode())
        done = sum(
            int(value.partition("calls=")[2].partition(",")[0]) for key, value in stats.items() if key.startswith(name)
        )
        assert done < MANY // 2
        assert cast("bytes", other("PING")) == b"PONG"
        assert [type(one.reply()) for _ in range(20)] == [type(first)] * 20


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


def test_a_long_pipeline_has_a_bounded_number_of_writes_in_flight(port: int) -> None:
    with Wire(port) as one, Wire(port) as other:
        one("SET n 0")
        one.send(*["INCR n"] * 20_000)
        assert one.reply() == 1
        done = 0
        while done < 19_000:
            other.send("GET n", "INCR other", "GET n")
            at_once, _, done = (int(cast("bytes", other.reply())) for _ in range(3))
            assert done - at_once <= SEGMENTS_IN_FLIGHT_MAX * SEGMENT_COMMANDS


def test_a_second_pipeline_waits_while_the_first_fills_the_limit_of_writes_in_flight(port: int) -> None:
    limit = SEGMENTS_IN_FLIGHT_MAX * SEGMENT_COMMANDS
    with Wire(port) as one, Wire(port) as other:
        for _ in range(30):
            one("SET n 0")
            for _ in range(4):  # separate reads, each of which ends with a full segment
                one.send(*["INCR n"] * limit)
            done = 0
            while done < 4 * limit:
                other.send("GET n", "INCR other", "GET n")
                at_once, _, done = (int(cast("bytes", other.reply())) for _ in range(3))
                assert done - at_once <= limit
            assert [one.reply() for _ in range(4 * limit)] == list(range(1, 4 * limit + 1))


def test_a_client_that_quits_or_half_closes_gets_all_its_replies(port: int) -> None:
    with Wire(port) as wire:
        wire.send(*["DEBUG DIGEST"] * 500, "QUIT")
        assert wire.rest().endswith(b"+OK\r\n")
    with Wire(port) as wire:
        wire.send(*["DEBUG DIGEST"] * 500)
        wire.socket.shutdown(1)
        assert wire.rest().count(b"\r\n") == 500


def test_the_pipeline_of_a_disconnected_client_is_discarded(port: int) -> None:
    with Wire(port) as wire:
        wire.send(*["DEBUG DIGEST"] * MANY)
        assert wire.reply()
    with Wire(port) as wire:
        wait_until(lambda: bytes(cast("bytes", wire("CLIENT LIST"))).count(b"\n") == 1)
        wire("CONFIG RESETSTAT")
        assert "cmdstat_debug" not in str(wire("INFO commandstats"))


class Client:
    """A stub client that always has more commands and uses its whole time slice."""

    def __init__(self, shares: TimeSlices, order: list[Client]) -> None:
        self._shares, self._order = shares, order

    def resume(self, reason: int) -> None:
        self._order.append(self)
        assert self._shares.until(5.0) > 5.0
        self._shares.spent_s += SHARE_S
        self._shares.defer_commands(cast("Any", self))


def test_deferred_clients_are_served_round_robin() -> None:
    woken: list[bool] = []
    shares = TimeSlices(lambda: woken.append(True))
    order: list[Client] = []
    clients = [Client(shares, order) for _ in range(25)]
    for client in clients:
        shares.defer_commands(cast("Any", client))
    for _ in range(5):
        woken.clear()
        shares.begin_iteration(lambda _client, error: pytest.fail(str(error)))
        assert shares.spent_s == pytest.approx(ITERATION_S)
        shares.end_iteration()
        assert woken
    assert order == clients + clients
    assert shares.until(5.0) <= 5.0


def test_a_client_gets_a_full_time_slice_so_that_a_short_pipeline_is_not_split() -> None:
    shares = TimeSlices(lambda: None)
    shares.spent_s = ITERATION_S - SHARE_S / 1000
    assert shares.until(5.0) == 5.0 + SHARE_S


def test_an_exception_affects_only_its_own_client() -> None:
    class Faulty:
        def resume(self, reason: int) -> None:
            raise ValueError("a fault")

    shares = TimeSlices(lambda: None)
    order: list[Client] = []
    faulty, healthy = Faulty(), Client(shares, order)
    for client in (faulty, healthy):
        shares.defer_commands(cast("Any", client))
    reported: list[tuple[object, str]] = []
    shares.begin_iteration(lambda client, error: reported.append((client, str(error))))
    assert reported == [(faulty, "a fault")]
    assert order == [healthy]
