"""Links and directory checks with real processes: secret rotation, duplicate ids, and nodes that missed a change."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.crash.harness.directories import cluster_with, keys, wipe, write
from tests.support.cluster import START_S, NodeProcess, TestCluster, free_ports, running_cluster, wait_until


def wait_linked(cluster: TestCluster) -> None:
    peers = str(len(cluster.running) - 1)
    wait_until(lambda: all(node.info()["peers_connected"] == peers for node in cluster.running), "all are linked")


def wait_refilled(cluster: TestCluster, node: NodeProcess) -> None:
    """Waits until a wiped node votes in every shard again. Before that, losing another disk loses the majority."""

    def is_refilled() -> bool:
        roles = [shard["role"] for shard in node.shards().values()]
        if len(roles) < cluster.shard_count or not set(roles) <= {"follower", "leader"}:
            return False
        shards = json.loads(node.call("CLUSTER", "CHANGE", "STATUS"))["shards"]
        return all(len(shard["voters"]) == len(cluster.nodes) for shard in shards)

    wait_until(is_refilled, f"{node.name} is refilled")


@pytest.mark.campaign
def test_the_secret_rotates_through_a_file_while_nodes_restart(tmp_path: Path) -> None:
    with cluster_with(tmp_path, "first") as cluster:
        cluster.stop()
        old, new = cluster.secret, "the new secret"
        for node in cluster.nodes:
            config = node.directory / "respkv.toml"
            config.write_text(config.read_text().replace(f'secret = "{old}"', 'secret-file = "secret"'))
            (node.directory / "secret").write_text(f"{old}\n")
        cluster.start()
        for step, content in enumerate((f"{old}\n{new}\n", f"{new}\n{old}\n", f"{new}\n"), 1):
            for node in cluster.nodes:
                (node.directory / "secret").write_text(content)
                wait_until(lambda n=node, s=step: n.log().count("cluster_secret_reloaded") == s, "it is reloaded")
                if node.name == "n2":  # one of its peers is a step behind
                    assert node.stop() == 0
                    cluster.start()
                    wait_linked(cluster)
        for node in cluster.nodes:
            assert not any(text in node.log() for text in (old, new, "wrong cluster secret"))


def test_a_second_process_with_a_live_id_exits_and_displaces_no_link(tmp_path: Path) -> None:
    with cluster_with(tmp_path / "cluster", "first") as cluster:
        port = free_ports(1)
        ports = {"PORT": str(port), "CLUSTER_PORT": str(port + 1_000), "PEER_PORT": str(port + 10_000)}
        second = NodeProcess(tmp_path / "second", "n1", port, cluster.options | ports)
        second.directory.mkdir()
        shutil.copy(cluster["n1"].directory / "respkv.toml", second.directory)
        try:
            assert "another running process with the node id n1" in second.startup_error()
        finally:
            if second.running:
                second.kill()
        wait_until(lambda: "a second process uses the node id n1" in cluster["n2"].log() + cluster["n3"].log())
        assert "peer_history_differs" not in cluster["n2"].log()
        write(cluster["n1"], "second")


@pytest.mark.campaign
def test_nodes_that_were_down_or_wiped_learn_of_a_change_from_their_peers(tmp_path: Path) -> None:
    with cluster_with(tmp_path, "first") as cluster:
        n1, n2, n3 = cluster.nodes
        cluster.join("n4")
        n3.kill()
        cluster.change("node", "replace", "n3", "n4")
        n3.start()
        assert n3.process is not None
        assert n3.process.wait(START_S) == 0
        assert "node_removed" in n3.log()
        assert "was removed from the cluster" in n3.startup_error()
        cluster.nodes.remove(n3)

        n2.kill()
        wipe(n2)
        cluster.start()  # n2's configuration still lists n1, n2 and n3
        wait_linked(cluster)
        wait_refilled(cluster, n2)
        write(n1, "second")
        cluster.assert_replicas_equal()
        assert keys(n2) == {"first", "second"}


@pytest.mark.campaign
def test_a_wiped_node_is_refilled_although_its_configuration_contradicts_the_map(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=2, replicas=1) as cluster:
        n1, n2, _ = cluster.nodes
        written = {cluster.keys_of_shard(shard, 1)[0] for shard in range(2)}
        for key in written:
            write(n1, key)
        cluster.change("shard", "replicas", "3")
        config = n2.directory / "respkv.toml"
        config.write_text(re.sub(r"(?m)^shards.*\n", "", config.read_text()).replace("replicas = 1", "replicas = 3"))
        for node in (n1, n2):  # n1 would found shard 0 alone, and n2 guesses that there is one shard
            node.kill()
            wipe(node)
            cluster.start()
            wait_linked(cluster)
            wait_refilled(cluster, node)
            cluster.assert_replicas_equal()
            assert keys(node) == written
