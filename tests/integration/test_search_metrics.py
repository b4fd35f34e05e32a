"""The figures of search indexes in the Prometheus metrics and in the dashboard's sample."""

from __future__ import annotations

from pathlib import Path

from respkv.admin.client import Address
from respkv.admin.overview import Watcher
from respkv.admin.sample import sample_cluster
from tests.support.cluster import free_ports, running_cluster, wait_until
from tests.support.prometheus import scrape


def test_the_metrics_and_the_dashboard_describe_an_index(tmp_path: Path) -> None:
    port = free_ports(1)
    with running_cluster(tmp_path, nodes=1, shards=1, METRICS_PORT=str(port)) as cluster:
        node = cluster["n1"]

        def served() -> dict[str, float]:
            found = {name.partition("{")[0].partition("_search_")[2]: value for name, value in scrape(port).items()}
            return {name: value for name, value in found.items() if name}

        before = served()
        assert set(before.values()) == {0}
        node.call("FT.CREATE", "docs", "SCHEMA", "color", "TAG")
        for key in "ab":
            node.call("HSET", key, "color", "red")
        wait_until(lambda: served() | {"memory_bytes": 0} == before | {"indexes": 1, "documents": 2}, "it is indexed")
        shown = sample_cluster(Watcher(Address(node.host, node.port)))["nodes"][0]["search"]
        assert (shown["indexes"], shown["documents"], shown["building"]) == (1, 2, 0)
        assert shown["memory"] == served()["memory_bytes"] > 0
