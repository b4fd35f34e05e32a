"""Tests a real cluster of three nodes: its addresses, redis-py's clients, and the counters of its peer links."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from redis import Redis
from redis.cluster import RedisCluster

from respkv.admin.client import parse_info
from tests.support.cluster import TestCluster, wait_until
from tests.support.running import stable_cluster
from tests.support.wire import HOST, Wire


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    with stable_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def wire(cluster: TestCluster) -> Iterator[Wire]:
    with Wire(cluster["n1"].cluster_port) as wire:
        yield wire


@pytest.fixture
def client(cluster: TestCluster) -> Iterator[RedisCluster]:
    with RedisCluster(HOST, cluster["n3"].cluster_port) as client:
        yield client


def test_all_nodes_report_the_same_slot_map(cluster: TestCluster, wire: Wire) -> None:
    expected = wire("CLUSTER SLOTS")
    assert {row[2][1] for row in expected} == {node.cluster_port for node in cluster.nodes}
    for node in cluster.nodes:
        with Wire(node.cluster_port) as other:
            assert other("CLUSTER SLOTS") == expected


def test_the_key_counts_of_the_masters_add_up_to_the_total(client: RedisCluster) -> None:
    client.flushall()
    for number in range(100):
        client.set(f"k{number}", 1)

    reported = [client.info("keyspace", target_nodes=node)["db0"]["keys"] for node in client.get_primaries()]
    assert len(reported) == 3
    assert sum(reported) == 100


def test_redis_py_connects_with_resp2_and_resp3(cluster: TestCluster) -> None:
    for protocol in (2, 3):
        with Redis(HOST, cluster["n2"].port, protocol=protocol, client_name="me", decode_responses=True) as redis:
            assert redis.ping()
            assert redis.client_getname() == "me"
            assert redis.client_info()["lib-name"].startswith("redis-py")
            assert redis.info()["redis_version"] == "7.4.0"
            assert redis.config_get("save") == {"save": ""}
            assert redis.role()[0] == "master"


def test_cluster_info_counts_peer_messages_in_the_redis_format(cluster: TestCluster, wire: Wire) -> None:
    def messages() -> dict[str, int]:
        lines = wire("CLUSTER INFO").decode().splitlines()
        assert lines[-1] == "total_cluster_links_buffer_limit_exceeded:0"
        found = dict(line.removeprefix("cluster_stats_messages_").split(":") for line in lines[9:-1])
        return {name: int(count) for name, count in found.items()}

    wait_until(lambda: list(messages()) == ["ping_sent", "sent", "ping_received", "received"])
    before = messages()
    with Wire(cluster["n1"].port) as client:
        for number in range(100):
            client(f"SET key:{number} v")
    after = messages()
    for name in ("sent", "received"):
        assert after[name] > before[name] > before[f"ping_{name}"]


def test_info_counts_replication_bytes_separately_and_in_the_totals(cluster: TestCluster) -> None:
    def stats() -> dict[str, float]:
        text = wire("INFO stats").decode()
        return {name: float(value) for name, value in parse_info(text).items() if name.endswith(("bytes", "kbps"))}

    with Wire(cluster["n1"].port) as wire:
        before = stats()
        wire([b"SET", b"k", b"v" * 300_000])  # replicated to two followers, or received from the leader
        wait_until(lambda: stats()["total_net_repl_input_bytes"] + stats()["total_net_repl_output_bytes"]
                   > sum(before[f"total_net_repl_{way}_bytes"] for way in ("input", "output")) + 300_000)  # fmt: skip
        now = stats()
        for way in ("input", "output"):
            assert now[f"total_net_{way}_bytes"] > now[f"total_net_repl_{way}_bytes"] > 0
        wait_until(lambda: stats()["instantaneous_output_repl_kbps"] > 0)
