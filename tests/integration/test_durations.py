"""Tests what reports the real duration of commands: INFO commandstats, SLOWLOG and LATENCY."""

from __future__ import annotations

import re
import time

import pytest

from tests.support.cluster import wait_until
from tests.support.replies import info
from tests.support.wire import Wire

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_earlier_reports(wire: Wire) -> None:
    wire("CONFIG SET slowlog-log-slower-than -1 latency-monitor-threshold 0")
    wire("SLOWLOG RESET")
    wire("LATENCY RESET")


def test_info_commandstats_counts_calls_on_every_route(wire: Wire) -> None:
    wire("CONFIG RESETSTAT")
    for command in ("SET a 1", "SET a 2 EX 100", "GET a", "GET b", "get a", "STRLEN a", "CLIENT ID"):
        wire(command)
    found = info(wire, "commandstats")
    for name, calls in (("strlen", 1), ("client|id", 1), ("set", 2), ("get", 3)):
        pattern = rf"calls={calls},usec=[1-9]\d*,usec_per_call=[\d.]+,rejected_calls=0,failed_calls=0"
        assert re.fullmatch(pattern, found[f"cmdstat_{name}"]), name
    wire([b"EVAL", b"return redis.call('STRLEN', KEYS[1])", b"1", b"a"])
    for _ in range(2):
        assert info(wire, "commandstats")["cmdstat_strlen"].startswith("calls=2,")


def test_info_commandstats_counts_and_times_pipelined_gets(wire: Wire) -> None:
    wire("SET expires 1 EX 100")
    wire("CONFIG RESETSTAT")
    gets = [f"GET k{number}" for number in range(19)]
    wire.send(*gets, "GET expires")  # a key with a TTL takes the slow path
    assert [wire.reply() for _ in range(20)] == [None] * 19 + [b"1"]
    time.sleep(0.05)  # waits until the next timing sample is due
    for _ in range(3):
        wire.send("SET {other}key 1", *gets)
        assert [wire.reply() for _ in range(20)] == [b"OK"] + [None] * 19
    found = info(wire, "commandstats")["cmdstat_get"]
    assert re.match(r"calls=77,usec=[1-9]", found), found
    stats = info(wire, "stats")
    assert (stats["keyspace_hits"], stats["keyspace_misses"]) == ("1", "76")


def test_only_commands_above_the_threshold_are_logged_with_their_client(wire: Wire) -> None:
    wire("CLIENT SETNAME somebody")
    wire("CONFIG SET slowlog-log-slower-than 2000000")
    wire("PING")
    wire("DEBUG SLEEP 2.1")
    reply = wire("SLOWLOG GET")
    assert isinstance(reply, list)
    assert len(reply) == 1
    _, _, micros, args, address, name = reply[0]
    assert (args, name) == ([b"DEBUG", b"SLEEP", b"2.1"], b"somebody")
    assert micros >= 2_100_000
    assert address.decode() == "{}:{}".format(*wire.socket.getsockname())


def test_a_write_that_is_slow_to_apply_is_logged(wire: Wire) -> None:
    wire([b"SET", b"{t}a", b"x" * 900_000])
    wire([b"SET", b"{t}b", b"y" * 900_000])
    wire("CONFIG SET slowlog-log-slower-than 1000")
    for _ in range(20):
        wire("BITOP AND {t}c {t}a {t}b")
    assert b"BITOP AND {t}c {t}a {t}b".split() in [entry[3] for entry in wire("SLOWLOG GET -1")]


def test_a_disabled_slow_log_records_nothing(wire: Wire) -> None:
    wire("DEBUG SLEEP 0.05")
    assert wire("SLOWLOG LEN") == 0


def events(wire: Wire) -> dict[bytes, list[int]]:
    reply = wire("LATENCY LATEST")
    assert isinstance(reply, list)
    return {name: figures for name, *figures in reply}


def test_a_slow_command_is_not_also_reported_as_a_loop_stall(wire: Wire) -> None:
    wire("CONFIG SET latency-monitor-threshold 2000")
    wire("DEBUG SLEEP 2.1")
    wait_until(lambda: b"command" in events(wire))
    _, latest_ms, max_ms = events(wire)[b"command"]
    assert 2100 <= latest_ms <= max_ms
    history = wire("LATENCY HISTORY command")
    assert isinstance(history, list)
    assert history[0][1] == latest_ms
    assert b"loop-stall" not in events(wire)
    assert b"command - high" in bytes(wire("LATENCY GRAPH command"))
    assert b"command: 1 latency spikes" in bytes(wire("LATENCY DOCTOR"))
    assert wire("LATENCY RESET command") == 1
    assert events(wire).get(b"command") is None


def test_a_slow_fdatasync_is_recorded_as_an_event(wire: Wire) -> None:
    wire("CONFIG SET latency-monitor-threshold 1")

    def noted() -> bool:
        wire([b"SET", b"k", b"x" * 500_000])
        return b"aof-fsync-always" in events(wire)

    wait_until(noted)
