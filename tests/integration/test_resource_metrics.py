"""The Prometheus metrics of a node's memory and CPU time."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection

import pytest
import redis

from tests.support.cluster import free_ports, running_cluster, wait_until
from tests.support.prometheus import scrape


@pytest.fixture(scope="module")
def port() -> int:
    return free_ports(1)


@pytest.fixture(scope="module")
def client(port: int, tmp_path_factory: pytest.TempPathFactory) -> Iterator[redis.Redis]:
    with (
        running_cluster(tmp_path_factory.mktemp("node"), nodes=1, shards=1, METRICS_PORT=str(port)) as cluster,
        redis.Redis(cluster["n1"].host, cluster["n1"].port) as client,
    ):
        yield client


def test_the_process_metrics_agree_with_info(client: redis.Redis, port: int) -> None:
    before, served, after = client.info(), scrape(port), client.info()
    low, high = (info["used_cpu_user"] + info["used_cpu_sys"] for info in (before, after))
    assert low <= served["process_cpu_seconds_total"] <= high
    assert served["process_resident_memory_bytes"] == pytest.approx(after["used_memory_rss"], rel=0.1)
    assert served["respkv_memory_used_bytes"] == pytest.approx(after["used_memory"], rel=0.1)
    assert served["respkv_memory_limit_bytes"] == after["total_system_memory"]


def test_a_scrape_gets_the_shard_time_gauge_from_the_event_loop(client: redis.Redis, port: int) -> None:
    wait_until(lambda: scrape(port).get('respkv_shard_time_ahead_seconds{shard="0"}') == 0, "the gauge is served")


def test_writes_are_rejected_exactly_when_the_reported_usage_exceeds_maxmemory(client: redis.Redis, port: int) -> None:
    def served() -> list[int]:
        found = scrape(port)
        return [
            int(found[f"respkv_{name}"]) for name in ("maxmemory_used_bytes", "maxmemory_bytes", "eviction_enabled")
        ]

    client.mset({f"key{number}": "value" for number in range(10)})
    assert served() == [0, 0, 0]
    client.config_set("maxmemory", "1mb")
    used_bytes = served()[0]
    client.config_set("maxmemory", used_bytes)
    assert served() == [used_bytes, used_bytes, 0]
    assert client.set("key0", "other")
    client.config_set("maxmemory", used_bytes - 1)
    with pytest.raises(redis.OutOfMemoryError):
        client.set("key0", "value")
    client.config_set("maxmemory-policy", "allkeys-random")
    wait_until(lambda: served()[0] < used_bytes, "a key is evicted")
    assert served()[1:] == [used_bytes - 1, 1]


def test_users_are_listed_only_to_a_scrape_whose_login_may_list_them(client: redis.Redis, port: int) -> None:
    def lists_users(login: bytes) -> bool:
        headers = {"Authorization": f"Basic {b64encode(login).decode()}"} if login else {}
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", "/metrics", headers=headers)
            text = connection.getresponse().read()
        assert b'respkv_user_commands_total{user="default"}' in text
        return b"tenant" in text

    client.config_set("maxmemory", 0)
    client.execute_command("ACL SETUSER tenant on >secret +@all -@admin")
    client.execute_command("ACL SETUSER monitor on >secret +acl|users")
    assert not any(map(lists_users, (b"", b"tenant:secret", b"monitor:wrong")))
    wait_until(lambda: lists_users(b"monitor:secret"), "the users are listed")
