"""Tests clients that are blocked on lists while the shard's leader is killed."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest
import redis

from respkv.tunables import Tunables
from tests.support.cluster import (
    SHORT_TRANSFER_BACKOFF,
    STABLE_LEADERS,
    NodeProcess,
    TestCluster,
    running_cluster,
    wait_until,
)

QUEUES = ["q1", "q2"]
WAIT_S = 1


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    # Arrival order is restored once all nodes have registered their clients, so a second election must not intervene.
    directory = tmp_path_factory.mktemp("blocked")
    with running_cluster(directory, shards=1, tunables=Tunables(**SHORT_TRANSFER_BACKOFF), **STABLE_LEADERS) as cluster:
        yield cluster


class Traffic:
    """Producers and consumers on some nodes, until `stop`."""

    def __init__(self, nodes: list[NodeProcess], label: str) -> None:
        self.pushed: list[bytes] = []
        self.unknown: list[bytes] = []  # pushes with an unknown outcome
        self.popped: list[bytes] = []
        self.moved: list[bytes] = []
        self.errors: list[str] = []
        self._node = nodes[0]
        self._producing = self._consuming = True
        self._producers = [threading.Thread(target=self._push, args=(node, f"{label}-{node.name}")) for node in nodes]
        consumers = [self._pop, self._pop, self._pop, self._move] * 2
        self._consumers = [threading.Thread(target=one, args=(node,)) for node in nodes for one in consumers]
        for thread in self._producers + self._consumers:
            thread.start()

    def _push(self, node: NodeProcess, label: str) -> None:
        client = node.client()
        for number in range(1 << 30):
            if not self._producing:
                return
            value = f"{label}-{number}".encode()
            try:
                client.rpush(QUEUES[number % 2], value)
                self.pushed.append(value)
            except redis.RedisError as error:
                self.unknown.append(value)
                self.errors.append(str(error))
            time.sleep(0.005)

    def _pop(self, node: NodeProcess) -> None:
        client = node.client()
        while self._consuming:
            with self._recording_errors():
                found = client.blpop(QUEUES, WAIT_S)
                if found is not None:
                    self.popped.append(found[1])

    def _move(self, node: NodeProcess) -> None:
        client = node.client()
        while self._consuming:
            with self._recording_errors():
                found = client.blmove("q1", "moved", WAIT_S)
                if found is not None:
                    self.moved.append(found)

    @contextmanager
    def _recording_errors(self) -> Iterator[None]:
        try:
            yield
        except redis.RedisError as error:
            self.errors.append(str(error))

    def wait_for_pushes(self, count: int) -> None:
        """Waits until `count` more pushes are acknowledged."""
        target = len(self.pushed) + count
        wait_until(lambda: len(self.pushed) >= target, "pushes are acknowledged")

    def stop(self) -> None:
        """Stops the producers, and the consumers once the queues are empty."""
        self._producing = False
        for thread in self._producers:
            thread.join()
        try:
            wait_until(lambda: not self._node.call("EXISTS", *QUEUES), "the queues are empty")
        finally:
            self._consuming = False
            for thread in self._consumers:
                thread.join()


def test_each_element_is_delivered_once_while_leaders_are_killed(cluster: TestCluster) -> None:
    moved: list[bytes] = []
    for label in ("first", "second"):
        cluster.start()
        leader = cluster.leader(0)
        followers = [node for node in cluster.nodes if node is not leader]
        traffic = Traffic(followers, label)
        traffic.wait_for_pushes(100)
        leader.kill()
        traffic.wait_for_pushes(150)
        traffic.stop()
        taken = traffic.popped + traffic.moved
        moved += traffic.moved
        assert len(taken) == len(set(taken)), "an element was delivered twice"
        assert set(traffic.pushed) <= set(taken), f"an element was lost: {set(traffic.errors)}"
        assert set(taken) <= {*traffic.pushed, *traffic.unknown}
    cluster.start()
    client = cluster.nodes[0].client()
    assert client.exists(*QUEUES) == 0
    assert sorted(client.lrange("moved", 0, -1)) == sorted(moved)
    cluster.assert_replicas_equal()


def test_the_next_leader_serves_blocked_clients_in_arrival_order(cluster: TestCluster) -> None:
    cluster.start()
    cluster.wait_preferred_leaders()
    leader, first, second = cluster.nodes
    served: list[tuple[int, bytes]] = []

    def wait(number: int, node: NodeProcess) -> None:
        with suppress(redis.RedisError):
            _, value = node.client(socket_timeout=60).blpop(["q1"], 0)
            served.append((number, value))

    def blocked_clients() -> int:
        return sum(int(node.info()["blocked_clients"]) for node in (first, second))

    threads = []
    for number in range(6):
        threads.append(threading.Thread(target=wait, args=(number, (first, second)[number % 2])))
        threads[-1].start()
        wait_until(lambda: blocked_clients() == len(threads), "the client is blocked")
        time.sleep(0.01)  # arrival times have a resolution of 1 ms
    leader.kill()
    cluster.wait_ready()
    for node in (first, second):  # it registers its blocked clients with the new leader before it forwards this
        wait_until(lambda node=node: node.call("SET", "barrier", "x"), "the new leader is reached")
    for number in range(6):
        second.client().rpush("q1", number)
        wait_until(lambda number=number: len(served) > number, "a client is served")
    for thread in threads:
        thread.join(30)
    assert served == [(number, b"%d" % number) for number in range(6)]
