"""Tests Sentinel ports in a cluster that still contains a node of a release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import CURRENT, VERSION_1_PEERS, Program, Version, cluster, peers_since
from tests.support.cluster import wait_until
from tests.support.sentinel import agreed_master, enable_sentinel


@pytest.mark.parametrize("version", VERSION_1_PEERS, ids=str)
def test_upgraded_nodes_fail_over_and_keep_their_links_to_a_released_node(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released, ELECTION_TIMEOUT_MS="1000") as nodes:
        old, *upgraded = nodes.nodes
        enable_sentinel(upgraded)
        for node in upgraded:
            assert node.stop() == 0
            CURRENT.run(node)
            nodes.start()
        first = agreed_master(upgraded)
        first.kill()
        second = agreed_master(node for node in upgraded if node is not first)
        wait_until(lambda: second.call("SET", "key", "value"), "the new master accepts writes")
        nodes.start()
        assert agreed_master(upgraded) is second
        assert "unknown kind" not in old.log()


@pytest.mark.campaign
@pytest.mark.parametrize("version", peers_since(2), ids=str)
def test_sentinels_of_both_versions_agree_on_the_master_after_each_failover(
    released: Program, version: Version, tmp_path: Path
) -> None:
    with cluster(version.unpack("cluster", tmp_path), released, start=False, ELECTION_TIMEOUT_MS="1000") as nodes:
        enable_sentinel(nodes.nodes)
        CURRENT.run(nodes.nodes[1])
        for _ in range(2):
            nodes.start()
            agreed_master(nodes.nodes).kill()
            master = agreed_master(nodes.running)
            wait_until(lambda: master.call("SET", "key", "value"), "the new master accepts writes")  # noqa: B023
        assert not any("unknown kind" in node.log() for node in nodes.nodes)
