"""Nodes without a configured shard count agree on one, and an existing cluster keeps its count."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.directories import lose_everything
from tests.support.cluster import NodeProcess, running_cluster, wait_until


def remove_shard_count(node: NodeProcess) -> None:
    file = node.directory / "respkv.toml"
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(line for line in lines if not line.startswith("shards = ")))


@pytest.mark.campaign
@pytest.mark.parametrize(("order", "replicas"), [("123", 3), ("321", 3), ("231", 1)])
def test_new_nodes_agree_on_one_shard_in_any_start_order(order: str, replicas: int, tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, replicas=replicas, start=False) as cluster:
        for node in cluster.nodes:
            remove_shard_count(node)
        first, second, third = (cluster[f"n{number}"] for number in order)
        first.start()
        wait_until(lambda: "node_started" in first.log(), "a node runs alone")
        assert first.stop() == 0
        first.start()
        second.start()
        wait_until(lambda: "peer_connected" in first.log(), "two nodes have met")
        third.start()
        cluster.wait_ready()
        with third.client() as client:
            assert client.pipeline().set("a", 1).rename("a", "b").get("b").execute() == [True, True, b"1"]
        cluster.stop()
        cluster.start()
        with first.client() as client:
            assert client.get("b") == b"1"


@pytest.mark.sample(1)
@pytest.mark.parametrize(("replicas", "lost"), [(3, 0), (3, 2), (1, 0)])
def test_a_wiped_node_learns_the_shard_count_from_its_peers(replicas: int, lost: int, tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=3, replicas=replicas) as cluster:
        victim, other = cluster.nodes[lost], cluster.nodes[1]
        keys = cluster.keys_of_shard(1, 10)  # with one replica they are on the other node
        with other.client() as client:
            client.mset(dict.fromkeys(keys, "value"))
        cluster.stop()
        for node in cluster.nodes:
            remove_shard_count(node)
            (node.directory / "shards").unlink()  # earlier releases did not write it
        lose_everything(victim)
        if replicas == 1:
            (victim.directory / "accept-data-loss").touch()
        cluster.start()
        assert "shards_learned" in victim.log()
        with victim.client() as client:
            assert client.mget(keys) == [b"value"] * 10
        cluster.assert_replicas_equal()
