"""A cache that 0.9.0 has filled beyond `maxmemory` keeps its data through an upgrade and a rollback."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import CURRENT, RELEASES, Program, check_data, cluster, restart, restart_all
from tests.support.cluster import NodeProcess, TestCluster, wait_until

pytestmark = pytest.mark.campaign

VALUE = bytes(10_000)
CACHE = {"MAXMEMORY": "1mb", "MAXMEMORY_POLICY": "allkeys-lru"}


def fill(node: NodeProcess, numbers: range) -> None:
    for number in numbers:
        wait_until(lambda number=number: node.call("SET", str(number), VALUE), "the cache takes a write")


def limits(nodes: TestCluster) -> list[int]:
    return [int(node.info()["max_data_bytes"]) for node in nodes.nodes]


def test_an_upgrade_stops_the_growth_and_a_rollback_evicts_nothing(released: Program, tmp_path: Path) -> None:
    earlier = RELEASES["0.9.0"].program(tmp_path / "earlier")
    earlier.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", earlier, **CACHE) as nodes:
        first = nodes.nodes[0]
        fill(first, range(300))
        restart_all(nodes, released)
        for node in nodes.nodes:
            restart(nodes, node, CURRENT)
            wait_until(lambda node=node: int(node.info()["max_data_bytes"]), "the node has a limit")
            assert first.call("DBSIZE") == 300
        kept = limits(nodes)
        assert max(kept) < 4_000_000

        fill(first, range(300, 700))
        wait_until(lambda: int(first.info()["used_data_bytes"]) <= kept[0], "the cache has stopped growing")
        restart(nodes, first, CURRENT)
        assert limits(nodes) == kept
        count = first.call("DBSIZE")
        assert 290 < count < 400

        for node in nodes.nodes:
            restart(nodes, node, released)
            assert first.call("DBSIZE") == count
        assert limits(nodes) == [0, 0, 0]
        nodes.stop()
        for node in nodes.nodes:
            assert "peer_link_broken" not in node.log()
            check_data(node.directory)
