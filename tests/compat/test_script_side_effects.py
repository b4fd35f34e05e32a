"""Compares the side effects of scripts with a real redis-server: counters, logs, messages and blocked clients.

Skipped where `redis-server` is not in PATH.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator
from hashlib import sha1
from typing import Any

import pytest

from tests.support.cluster import TestCluster, running_redis, wait_until
from tests.support.running import respkv
from tests.support.wire import Wire

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")


@pytest.fixture(scope="module", params=["1", "3"], ids=["one shard", "three shards"])
def ports(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[tuple[int, int]]:
    with (
        running_redis(tmp_path_factory.mktemp("redis")) as real,
        respkv(tmp_path_factory.mktemp("respkv"), "--cluster-shards", request.param) as ours,
    ):
        with Wire(ours) as wire:  # EVAL loads a new script on the other shards, which their slow log would show
            for script in SCRIPTS:
                wire([b"SCRIPT", b"LOAD", script.encode()])
        yield real, ours


def eval_(script: str, *args: str) -> list[bytes]:
    return [word.encode() for word in ("EVAL", script, *(args or "0"))]


def info(wire: Wire, section: str, names: str) -> dict[str, str]:
    """The fields of `INFO section` that `names` matches, without times."""
    text = wire(f"INFO {section}")
    assert isinstance(text, bytes)
    fields = re.findall(rf"({names}):(.*)\r", text.decode())
    return {name: re.sub(r",usec.*?,rej", ",rej", found) for name, found in fields}


SCRIPTS = (
    "return redis.call('set', 'a', '1')",
    "redis.call('get', 'a') redis.call('GET', 'b') return redis.call('incrby', 'a', '2')",
    "return redis.call('get')",
    "return redis.call('nosuch')",
    "return redis.call('multi')",
    "return redis.call('lpush', 'a', 'x')",
    "return redis.pcall('lpush', 'a', 'x')",
    "redis.pcall('lpush', 'a', 'x') return 1",
    "return redis.call('select', 99)",
    "redis.call('select', 3) return redis.call('set', 'in', 'three')",
    "return redis.error_reply('MY error')",
    "error('boom')",
    "return redis.call('publish', 'c', 'm')",
    "return redis.call('object', 'encoding', 'a')",
    "return redis.sha1hex()",
)


@pytest.mark.parametrize("script", SCRIPTS)
def test_counters_match_redis(ports: tuple[int, int], script: str) -> None:
    found = []
    for port in ports:
        with Wire(port) as wire:
            for line in ("FLUSHALL", "SET a 1", "CONFIG RESETSTAT"):
                wire(line)
            wire(eval_(script))
            found.append([
                info(wire, "commandstats", r"cmdstat_\S+"), info(wire, "errorstats", r"errorstat_\S+"),
                info(wire, "stats", "total_error_replies"),
            ])  # fmt: skip
    assert found[1] == found[0]


def test_monitor_and_slow_log_show_the_calls_of_a_script(ports: tuple[int, int]) -> None:
    shown, slow = [], []
    for port in ports:
        with Wire(port) as wire, Wire(port) as monitor:
            wire("FLUSHALL")
            assert monitor("MONITOR") == b"OK"
            wire("CONFIG SET slowlog-log-slower-than 0")
            wire("SLOWLOG RESET")
            for script in SCRIPTS:
                wire(eval_(script))
            log: Any = wire("SLOWLOG GET 100")
            wire("CONFIG SET slowlog-log-slower-than 10000")
            wire("PING end")
            lines: list[str] = []
            while not lines or '"end"' not in lines[-1]:
                lines.append(re.sub(r"\d+\.\d{6} |127.0.0.1:\d+", "", str(monitor.reply())))
            shown.append(lines)
            slow.append([(entry[3], re.sub(rb"127.*", b"", entry[4]), entry[5]) for entry in log])
    assert shown[1] == shown[0]
    assert slow[1] == slow[0]


def follow(ports: tuple[int, int], steps: Callable[[Callable[[str], Wire]], list[Any]]) -> None:
    """Compares both servers. `steps` gets a function that returns a client by name, and returns what clients saw."""
    found = []
    for port in ports:
        wires: dict[str, Wire] = {}

        def client(name: str, port: int = port, wires: dict[str, Wire] = wires) -> Wire:
            if name not in wires:
                wires[name] = Wire(port)
            return wires[name]

        try:
            client("admin")("FLUSHALL")
            found.append(steps(client))
        finally:
            for wire in wires.values():
                wire.socket.close()
    assert [str(each) for each in found[1]] == [str(each) for each in found[0]]


def test_a_script_wakes_blocked_clients_in_order(ports: tuple[int, int]) -> None:
    def steps(client: Callable[[str], Wire]) -> list[Any]:
        admin = client("admin")
        lines = ("BLPOP l 0", "BRPOP l 0", "BLMOVE l m LEFT LEFT 0", "BZPOPMIN z 0", "BLPOP m 0")
        for number, line in enumerate(lines):
            client(f"{number}").send(line)
            wait_until(lambda number=number: info(admin, "clients", "blocked_clients").popitem()[1] == f"{number + 1}")
        replies = [admin(eval_(script)) for script in (
            "redis.call('rpush', 'l', 'a', 'b', 'c', 'd') return redis.call('llen', 'l')",
            "redis.call('zadd', 'z', 1, 'm') redis.call('zrem', 'z', 'm') return redis.call('zcard', 'z')",
            "redis.call('zadd', 'z', 2, 'n') return redis.call('zcard', 'z')",
        )]  # fmt: skip
        return [replies, *(client(f"{number}").reply() for number in range(5)), admin("LRANGE l 0 -1")]

    follow(ports, steps)


def test_a_script_write_aborts_watching_transactions(ports: tuple[int, int]) -> None:
    def steps(client: Callable[[str], Wire]) -> list[Any]:
        found = []
        for script in ("redis.call('get', 'w')", "redis.call('set', 'w', 1)", "redis.call('del', 'nosuch')",
                       "redis.call('set', 'v', 1) redis.call('del', 'v')", "redis.pcall('lpush', 'w', 1)"):  # fmt: skip
            found += [client("a")(line) for line in ("SET w 0", "DEL v", "WATCH w v", "MULTI", "INCR w")]
            found += [client("admin")(eval_(script)), client("a")("EXEC")]
        return found

    follow(ports, steps)


def test_scripts_in_a_transaction_match_redis(ports: tuple[int, int]) -> None:
    def steps(client: Callable[[str], Wire]) -> list[Any]:
        a = client("a")
        found = [a("MULTI"), a("SET k 1")]
        for script in ("return redis.call('incr', 'k')", "error('boom')", "return {1, redis.pcall('lpush', 'k', 1)}",
                       "return redis.call('exec')",
                       "redis.call('select', 2) redis.call('set', 'k', 'two')"):  # fmt: skip
            found.append(a(eval_(script)))
        found += [a("GET k"), a("EXEC"), a("GET k"), a("SELECT 2"), a("GET k")]
        return [*found, a("MULTI"), a("EVALSHA nosuch 0"), a("EXEC"), a("MULTI"), a("EVAL"), a("EXEC")]

    follow(ports, steps)


@pytest.mark.parametrize("ports", ["1"], ids=["one shard"], indirect=True)
def test_script_events_messages_and_invalidations_match_redis(ports: tuple[int, int]) -> None:
    """The events of different shards have no common order."""
    script = """redis.call('set', 'a', 1) redis.call('publish', 'news', 'first') redis.call('expire', 'a', 100)
        redis.call('rpush', 'l', 1, 2) redis.call('lpop', 'l', 2) redis.call('publish', 'news', 'second')
        redis.call('get', 'none') redis.call('del', 'a') return redis.call('publish', 'news', 'last')"""

    def steps(client: Callable[[str], Wire]) -> list[Any]:
        admin, listener, reader = client("admin"), client("listener"), client("reader")
        admin("CONFIG SET notify-keyspace-events KEAm")
        listener("PSUBSCRIBE __keyspace@* news")
        listener.reply()
        reader("HELLO 3")
        found = [reader("CLIENT TRACKING on"), reader("GET a")]
        found.append(reader(eval_("return redis.call('llen', KEYS[1])", "1", "l")))
        found.append(admin(eval_(script)))
        logged: list[str] = []
        while len(logged) < 12:
            logged.append(str(listener.reply()))
        found.append(sorted(logged, key=lambda message: "news" in message))  # in respkv, messages come before events
        admin("CONFIG SET notify-keyspace-events ''")
        admin("SET end 1")
        return [*found, reader.reply(), reader.reply(), reader("PING")]

    follow(ports, steps)


def test_a_script_run_on_one_shard_is_cached_on_all(cluster: TestCluster) -> None:
    keys = ["foo", "bar", "a", "b", "c", "d"]
    with cluster.nodes[0].client() as one, cluster.nodes[2].client() as other:
        one.eval("return {KEYS[1], 'known'}", 1, "foo")
        sha = sha1(b"return {KEYS[1], 'known'}").hexdigest()
        wait_until(lambda: other.script_exists(sha) == [True])
        assert [other.evalsha(sha, 1, key) for key in keys] == [[key.encode(), b"known"] for key in keys]
