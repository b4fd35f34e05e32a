"""Errors without a majority must be accurate: "not applied" is a guarantee, and "may have been applied" is unknown."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import redis

from respkv.admin.client import Address, Client, ClientError
from respkv.tunables import Tunables
from tests.support.cluster import (
    SHORT_TRANSFER_BACKOFF,
    STABLE_LEADERS,
    STABLE_LINKS,
    START_S,
    NodeProcess,
    TestCluster,
    running_cluster,
    wait_until,
)

TIMEOUT_MS = 1000  # for the commands that are expected to time out
LONG_TIMEOUT_MS = 60_000  # for all others


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    options = {"CLUSTER_TIMEOUT_MS": str(LONG_TIMEOUT_MS), "ELECTION_TIMEOUT_MS": "1000"}
    directory = tmp_path_factory.mktemp("majority")
    with running_cluster(directory, shards=1, tunables=Tunables(**SHORT_TRANSFER_BACKOFF), **options) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def stable(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """A cluster whose nodes notice frozen peers late, so that a write is still proposed or forwarded after a stall."""
    options = STABLE_LEADERS | {"CLUSTER_TIMEOUT_MS": str(LONG_TIMEOUT_MS), "ELECTION_TIMEOUT_MS": "6000"}
    with running_cluster(
        tmp_path_factory.mktemp("stable"), shards=1, tunables=Tunables(**STABLE_LINKS), **options
    ) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: TestCluster) -> Iterator[TestCluster]:
    """Ensures that all nodes are running and not frozen, before and after the test."""
    shared.start()
    shared.wait_preferred_leaders()
    yield shared
    for node in shared.running:
        node.thaw()


@contextmanager
def short_timeout(node: NodeProcess) -> Iterator[None]:
    node.call("CONFIG", "SET", "cluster-timeout-ms", str(TIMEOUT_MS))
    try:
        yield
    finally:
        node.call("CONFIG", "SET", "cluster-timeout-ms", str(LONG_TIMEOUT_MS))


def waited_s(port: int, *command: str, match: str) -> float:
    """Returns how long `command` took to fail with a matching error. Fails if the node ignores `short_timeout`."""
    with Client(Address("127.0.0.1", port), LONG_TIMEOUT_MS / 2000) as client:
        began = time.monotonic()
        with pytest.raises(ClientError, match=match):
            client.call(*command)
        return time.monotonic() - began


NOT_APPLIED = "^CLUSTERDOWN .*the command was not applied$"
UNKNOWN = "^TIMEOUT .*the command may have been applied$"


@pytest.mark.parametrize("cluster_view", [False, True], ids=["standalone view", "cluster view"])
def test_without_a_leader_a_command_waits_and_then_fails_as_not_applied(
    cluster: TestCluster, cluster_view: bool
) -> None:
    survivor, *others = cluster.nodes
    for node in others:
        node.kill()
    wait_until(lambda: cluster.leaders() == {}, "the survivor knows that it leads nothing")
    port = survivor.cluster_port if cluster_view else survivor.port
    lines = ("SET refused x", "INCR refused", "GET refused", "DEL refused {refused}", "DBSIZE", "KEYS *", "SCAN 0")
    commands = [line.split() for line in lines]
    with short_timeout(survivor), ThreadPoolExecutor(len(commands)) as pool:
        for took in pool.map(lambda command: waited_s(port, *command, match=NOT_APPLIED), commands):
            assert took > 0.5  # a lower bound holds under any load
    assert survivor.answers()
    for node in others:
        node.start()
    cluster.wait_ready()
    for node in cluster.nodes:
        with node.client() as client:
            assert client.get("refused") is None
            assert client.exists("refused") == 0


def test_a_command_waiting_for_a_leader_runs_once_one_is_elected(cluster: TestCluster) -> None:
    survivor, second, third = cluster.nodes
    second.kill()
    third.kill()
    wait_until(lambda: cluster.leaders() == {}, "the survivor knows that it leads nothing")
    with survivor.connect(START_S) as waiting, survivor.connect(START_S) as reading:
        waiting.sendall(b"INCR waited\r\nINCR waited\r\n")
        reading.sendall(b"GET nothing\r\n")
        second.start()
        assert waiting.makefile("rb").read(8) == b":1\r\n:2\r\n"
        assert reading.recv(100) == b"$-1\r\n"
    third.start()
    cluster.wait_ready()


def test_a_write_with_unknown_outcome_resolves_the_same_way_on_all_nodes(stable: TestCluster) -> None:
    leader, followers = stable.leader(0), stable.followers(0)
    with leader.client() as client:
        assert client.set("unknown", "before")
        with short_timeout(leader):
            for node in followers:
                node.freeze()
            waited_s(leader.port, "SET", "unknown", "after", match=UNKNOWN)
        for node in followers:
            node.thaw()
    stable.wait_ready()
    stable.assert_replicas_equal()
    found = set()
    for node in stable.nodes:
        with node.client() as client:
            found.add(client.get("unknown"))
    assert found in ({b"before"}, {b"after"})


def test_a_forwarded_write_with_unknown_outcome_is_reported_as_possibly_applied(stable: TestCluster) -> None:
    leader, (follower, other) = stable.leader(0), stable.followers(0)
    with follower.client() as client:
        assert client.set("forwarded", "before")
    with short_timeout(follower):
        leader.freeze()
        other.freeze()
        waited_s(follower.port, "SET", "forwarded", "after", match=UNKNOWN)
    other.thaw()
    leader.thaw()
    stable.wait_ready()
    stable.assert_replicas_equal()


def test_a_leader_without_a_majority_serves_no_stale_reads(cluster: TestCluster) -> None:
    leader, followers = cluster.leader(0), cluster.followers(0)
    with leader.client() as client:
        assert client.set("old", "value")
        for node in followers:
            node.freeze()
        with short_timeout(leader):
            wait_until(lambda: cluster_lease_is_over(client), "the lease is over")
            waited_s(leader.port, "GET", "old", match=NOT_APPLIED)
        for node in followers:
            node.thaw()
        wait_until(lambda: client.get("old") == b"value", "reads are served again")


def cluster_lease_is_over(client: redis.Redis) -> bool:
    """Whether the lease has expired, judged by a read that is not served immediately."""
    try:
        client.get("old")
    except redis.ResponseError:
        return True
    return False
