"""Leadership moves to the node that receives nearly all requests, and back when clients leave, without data loss."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.tunables import Tunables
from tests.support.cluster import STABLE_LEADERS, TestCluster, running_cluster, wait_until

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"
CLIENTS = 4
FOLLOW_CLIENTS = {"CLUSTER_FOLLOW_CLIENTS": "yes"}


class Counting:
    """Clients that increment their own counters in pipelines. `sums` holds the values they were acknowledged."""

    def __init__(self) -> None:
        self.sums: dict[str, int] = {}
        self.errors: list[Exception] = []
        self._stopping = threading.Event()

    def run(self, number: int, port: int, cluster_view: bool) -> None:
        keys = [f"count:{number}:{position}" for position in range(48)]
        try:
            client: Any = redis.RedisCluster(HOST, port) if cluster_view else redis.Redis(HOST, port)
            while not self._stopping.wait(0.15):
                pipeline = client.pipeline(transaction=False)
                for key in keys:
                    pipeline.incr(key)
                    pipeline.get(key)
                for key, value in zip(keys, pipeline.execute()[::2], strict=True):
                    assert value == self.sums.get(key, 0) + 1
                    self.sums[key] = value
            client.close()
        except Exception as error:  # noqa: BLE001 - for the test to tell
            self.errors.append(error)

    @contextmanager
    def running(self, ports: list[int], *, cluster_view: bool = False) -> Iterator[None]:
        self._stopping.clear()
        threads = [
            threading.Thread(target=self.run, args=(number, ports[number % len(ports)], cluster_view))
            for number in range(CLIENTS)
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            for thread in threads:
                thread.join()


def sensitive_cluster(directory: Path, shards: int, **options: str) -> AbstractContextManager[TestCluster]:
    """Three nodes that count any traffic as busy, so that a test does not depend on the machine's throughput."""
    tunables = Tunables(placement_busy_per_s=1, placement_backoff_s=1)
    return running_cluster(directory, shards=shards, tunables=tunables, **STABLE_LEADERS | FOLLOW_CLIENTS | options)


def leaders(cluster: TestCluster) -> set[str]:
    return set(cluster.leaders().values())


def test_leaders_follow_the_clients_and_return(tmp_path: Path) -> None:
    with sensitive_cluster(tmp_path, shards=3) as cluster:
        spread = {"n1", "n2", "n3"}
        wait_until(lambda: leaders(cluster) == spread, "each node leads a shard")
        ports = [cluster[name].port for name in ("n1", "n2", "n3")]
        counting = Counting()
        with counting.running(ports[1:2]):
            wait_until(lambda: leaders(cluster) == {"n2"}, "all leaders are on the clients' node")
        with counting.running(ports):
            wait_until(lambda: leaders(cluster) == spread, "the leaders have moved back")
        assert counting.errors == []
        n3 = cluster["n3"]
        assert {key: int(n3.call("GET", key)) for key in counting.sums} == counting.sums


def test_clients_that_connect_to_the_leaders_cause_no_transfer(tmp_path: Path) -> None:
    with sensitive_cluster(tmp_path, shards=2) as cluster:
        wait_until(lambda: leaders(cluster) == {"n1", "n2"}, "n1 and n2 lead")
        ports = [cluster[name].cluster_port for name in ("n1", "n2", "n3")]
        n1, counting = cluster["n1"], Counting()
        n1.kill()
        wait_until(lambda: len(cluster.leaders()) == 2, "others lead")
        with counting.running(ports[1:2], cluster_view=True):
            wait_until(lambda: counting.sums, "the clients write")
            n1.start()
            wait_until(lambda: leaders(cluster) == {"n1", "n2"}, "n1 has its shard again, whoever asks the others")
        assert counting.errors == []


def test_leaders_do_not_move_when_follow_clients_is_off(tmp_path: Path) -> None:
    with sensitive_cluster(tmp_path, shards=3, CLUSTER_FOLLOW_CLIENTS="no") as cluster:
        spread = {"n1", "n2", "n3"}
        wait_until(lambda: leaders(cluster) == spread, "each node leads a shard")
        port = cluster["n2"].port
        counting = Counting()
        with counting.running([port]):
            time.sleep(5)  # longer than the minimum tenure of a leader and two samples of its commands
            assert not any("leadership_follows_clients" in node.log() for node in cluster.nodes)
            for name in spread:
                assert cluster[name].call("CONFIG", "SET", "cluster-follow-clients", "yes") == b"OK"
            wait_until(lambda: leaders(cluster) == {"n2"}, "all leaders are on the clients' node")
        assert counting.errors == []
