"""Nodes without a configured number of replicas found a cluster with three, or use that of the existing cluster."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from respkv.node.identity import stamps
from tests.crash.harness.directories import keys, lose_everything, write
from tests.support.cluster import TestCluster, running_cluster, wait_until


def remove_replica_count(cluster: TestCluster) -> None:
    for node in cluster.nodes:
        file = node.directory / "respkv.toml"
        file.write_text(re.sub(r"(?m)^replicas = .*\n", "", file.read_text()))


def test_three_listed_nodes_survive_the_loss_of_a_journal_and_then_of_a_node(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, start=False) as cluster:
        remove_replica_count(cluster)
        cluster.start()
        first, second, _ = cluster.nodes
        write(first, "key")
        wait_until(lambda: stamps.read_all(second.directory), "the data names the new cluster")
        assert second.stop() == 0
        shutil.rmtree(second.directory / "journal")  # with the manifest
        cluster.start()
        wait_until(lambda: second.shards()[0]["standing"] == "voter", "the replica has been refilled")
        first.kill()
        assert keys(second) == {"key"}


@pytest.mark.campaign
def test_a_wiped_node_learns_that_it_holds_the_only_replica(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=3, replicas=1) as cluster:
        victim = cluster["n1"]
        kept, lost = (cluster.keys_of_shard(shard, 1)[0] for shard in (1, 0))
        write(victim, kept)
        assert victim.stop() == 0
        remove_replica_count(cluster)
        lose_everything(victim)
        (victim.directory / "accept-data-loss").touch()
        victim.start()
        write(victim, lost)
        assert keys(victim) == {kept, lost}
        assert list(victim.shards()) == [0]


@pytest.mark.campaign
def test_a_wiped_founder_is_refilled_after_replicas_were_added_online(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, replicas=1) as cluster:
        victim = cluster["n1"]
        write(victim, "key")
        cluster.change("shard", "replicas", "3")
        assert victim.stop() == 0
        remove_replica_count(cluster)
        lose_everything(victim)
        victim.start()
        wait_until(lambda: victim.shards().get(0, {}).get("standing") == "voter", "the replica has been refilled")
        cluster.assert_replicas_equal()
        assert keys(victim) == {"key"}
