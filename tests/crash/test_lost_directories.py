"""An empty directory never takes the place of data that the other nodes cannot refill."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.node import manifest
from tests.crash.directories import (
    cluster_with,
    keys,
    replace_directory,
    save,
    startup_error,
    wait_identified,
    wipe,
    write,
)
from tests.support.cluster import TestCluster, running_cluster, wait_until

KEYS = set("abcdef")  # at least one in each of three shards


def fill(cluster: TestCluster) -> None:
    for key in KEYS:
        write(cluster["n1"], key)
    wait_identified(cluster)


@pytest.mark.parametrize("replicas", [1, 2])
def test_empty_directories_are_refused_and_the_real_ones_are_accepted_again(tmp_path: Path, replicas: int) -> None:
    with running_cluster(tmp_path / "cluster", replicas=replicas) as cluster:
        n1, n2, n3 = cluster.nodes
        fill(cluster)
        cluster.stop()
        real = {node.name: save(node.directory, tmp_path / node.name) for node in (n2, n3)}
        for node in (n2, n3):
            wipe(node)
            node.log_file.write_text("")
            node.start()
        for node in (n2, n3):  # n1, the only node that remembers their directories, is down
            wait_until(lambda node=node: "node_started" in node.log(), f"{node.name} runs")
        n1.start()
        for node in (n2, n3):
            wait_until(lambda node=node: not node.running, f"{node.name} exits")
            assert "is empty, but node n1 remembers another directory" in node.log()
            assert "leader_elected" not in node.log()
            assert "replica_founded" not in node.log()
        assert "the other nodes refill" not in startup_error(n2)
        for node in (n2, n3):
            replace_directory(node, real[node.name])
        cluster.start()
        assert keys(n2) == KEYS


def test_the_operator_can_accept_the_loss_of_an_only_replica(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", replicas=1) as cluster:
        n1, n2, _ = cluster.nodes
        override = n2.directory / manifest.ACCEPT_DATA_LOSS
        fill(cluster)
        assert n2.stop() == 0
        backup = save(n2.directory, tmp_path / "backup")
        wipe(n2)
        for is_backup in (False, True):
            assert manifest.ACCEPT_DATA_LOSS in startup_error(n2)
            override.touch()
            cluster.start()
            assert keys(n1) == KEYS if is_backup else keys(n1) < KEYS
            wait_until(lambda: not override.exists(), "the file is deleted")
            wait_identified(cluster)
            assert n2.stop() == 0
            replace_directory(n2, backup)


def test_a_restore_that_leaves_a_node_empty_leads_to_the_working_recipe(tmp_path: Path) -> None:
    with cluster_with(tmp_path, "first") as cluster:
        n1, n2, n3 = cluster.nodes
        cluster.stop()
        replace_directory(n2, n1.directory)
        wipe(n3)
        n3.start()
        output = startup_error(n2)
        assert "n3 has an empty directory" in output
        assert "stop all nodes and copy it to every node" in output
        n3.kill()
        replace_directory(n3, n2.directory)
        cluster.start()
        assert keys(n3) == {"first"}
