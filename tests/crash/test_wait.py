"""WAIT reports how many followers have a write, through every node, even while one node is unresponsive."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tests.support.cluster import STABLE_LEADERS, TestCluster, running_cluster, wait_until
from tests.support.wire import Wire

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Three nodes, of which n1 and n2 each lead a shard."""
    with running_cluster(tmp_path_factory.mktemp("wait"), shards=2, **STABLE_LEADERS) as cluster:
        yield cluster


def waits(cluster: TestCluster, name: str, command: str) -> tuple[object, float]:
    """Sends a write and `command` on one connection to node `name`. Returns the reply and the elapsed time."""
    with Wire(cluster[name].port) as wire:
        assert wire("SET key value") == b"OK"
        start = time.monotonic()
        return wire(command), time.monotonic() - start


def assert_times_out(cluster: TestCluster, name: str, followers: int) -> None:
    """Checks a WAIT for one follower more than there are. At its timeout it may not have heard from all of them."""

    def reports_all() -> bool:
        reply, took_s = waits(cluster, name, f"WAIT {followers + 1} 300")
        assert reply in range(followers + 1)
        assert took_s >= 0.3
        return reply == followers

    wait_until(reports_all, f"WAIT reports {followers} followers at its timeout")


def test_wait_counts_followers_and_returns_when_there_are_enough(cluster: TestCluster) -> None:
    for name in ("n1", "n2", "n3"):
        for required, timeout_ms in ((0, 0), (1, 0), (2, 100_000)):
            reply, _ = waits(cluster, name, f"WAIT {required} {timeout_ms}")
            assert required <= reply <= 2  # type: ignore[operator]
    assert_times_out(cluster, "n1", followers=2)
    frozen = cluster["n3"]
    frozen.freeze()
    try:
        for name in ("n1", "n2"):
            assert waits(cluster, name, "WAIT 1 0")[0] == 1
            assert_times_out(cluster, name, followers=1)
        with Wire(cluster["n1"].port) as wire:
            assert wire("SET key again") == b"OK"
            wire.send("WAIT 2 0")
            with Wire(cluster["n1"].port) as other:
                wait_until(lambda: b"blocked_clients:1" in other.raw("INFO clients"), "the client waits")
            frozen.thaw()
            assert wire.rest_of_line() == b":2\r\n"
    finally:
        frozen.thaw()
    cluster.wait_settled()


def test_wait_covers_the_earlier_writes_of_its_pipeline(cluster: TestCluster) -> None:
    with Wire(cluster["n3"].port) as wire:  # other nodes lead both shards
        wire.send(*(f"INCR key:{number}" for number in range(50)), "WAIT 2 100000", "WAIT 2 100000", "GET key:7")
        lines = [wire.rest_of_line() for _ in range(52)]
        assert lines == [b":1\r\n"] * 50 + [b":2\r\n"] * 2
        assert wire.rest_of_line() + wire.rest_of_line() == b"$1\r\n1\r\n"
    cluster["n3"].freeze()
    try:
        with Wire(cluster["n1"].port) as wire, Wire(cluster["n1"].port) as other:
            assert [wire(f"SET key:{number} new") for number in range(50)] == [b"OK"] * 50
            wire.send("WAIT 2 0")
            wait_until(lambda: b"blocked_clients:1" in other.raw("INFO clients"), "the client waits")
            wire.socket.close()
            wait_until(
                lambda: b"blocked_clients:0" in other.raw("INFO clients"),
                "the disconnected client is not counted as blocked",
            )
            wait_until(lambda: other.raw("CLIENT LIST").count(b"id=") == 1, "the client is gone")
    finally:
        cluster["n3"].thaw()
