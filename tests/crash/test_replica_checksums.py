"""What `respkv verify`, `respkv status`, INFO and the metrics report when replicas differ."""

from __future__ import annotations

import shutil
import urllib.request
from pathlib import Path

import pytest
import redis

from tests.support.alterations import ALTERATIONS, alter, fill
from tests.support.cluster import STABLE_LEADERS, NodeProcess, TestCluster, free_ports, running_cluster, wait_until

STABLE = STABLE_LEADERS | {"ELECTION_TIMEOUT_MS": "1000"}


def restart_altered(nodes: TestCluster, node: NodeProcess, alteration: str) -> None:
    nodes.wait_settled()
    assert node.stop() == 0
    alter(node.directory, *ALTERATIONS[alteration])
    nodes.start()


def refill(nodes: TestCluster, node: NodeProcess) -> None:
    assert node.stop() == 0
    shutil.rmtree(next(node.directory.rglob("shard-0")))
    nodes.start()
    nodes.wait_settled()


def mismatches(nodes: TestCluster) -> list[str]:
    return [node.info()["replica_mismatches"] for node in nodes.running]


@pytest.mark.campaign
def test_a_mismatch_is_reported_everywhere_until_the_replica_is_refilled(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, start=False, **STABLE) as nodes:
        first, second, victim = nodes.nodes
        port = free_ports(1)
        second.options["METRICS_PORT"] = str(port)
        nodes.start()
        fill(first.client)
        nodes.wait_settled()
        done = nodes.operate("verify")
        assert (done.returncode, done.stdout.partition(" (")[0]) == (0, "shard 0: n1, n2, n3 match")

        restart_altered(nodes, victim, "value")
        first.call("CONFIG", "SET", "verify-interval-s", "1")
        wait_until(lambda: mismatches(nodes) == ["1"] * 3, "the background comparison finds the mismatch")
        first.call("CONFIG", "SET", "verify-interval-s", "0")
        assert all("replicas_differ" in node.log() for node in nodes.nodes)
        assert second.info()["mismatch_shard0"] == "differs=n3"
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as response:
            metrics = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
        assert float(metrics['respkv_replica_mismatch{shard="0"}']) == 1
        assert float(metrics['respkv_replica_compared_timestamp_seconds{shard="0"}']) > 0
        done = nodes.operate("verify", through=second)
        assert (done.returncode, done.stdout) == (1, "shard 0: MISMATCH: n3 differs from the majority\n")
        done = nodes.operate("status")
        assert done.returncode == 1
        assert "warning: the replicas of shard 0 differ (not in the majority: n3)" in done.stdout

        assert victim.stop() == 0
        done = nodes.operate("verify")
        assert done.returncode == 1, "the other two replicas match, which says nothing about n3"
        assert "n3 was not compared, because it is not connected" in done.stdout
        nodes.start()
        refill(nodes, victim)
        wait_until(lambda: mismatches(nodes) == ["0"] * 3, "the mismatch clears without a request")
        assert "replicas_match_again" in second.log()
        wait_until(lambda: nodes.operate("status").returncode == 0)


def test_two_replicas_that_differ_are_both_suspects(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, replicas=2, **STABLE) as nodes:
        fill(nodes["n1"].client)
        [follower] = [node for node in nodes.nodes if node.shards().get(0, {}).get("role") == "follower"]
        [outsider] = [node for node in nodes.nodes if not node.shards()]
        restart_altered(nodes, follower, "ttl")
        done = nodes.operate("verify", through=outsider)
        assert done.returncode == 1
        assert "no majority agrees among" in done.stdout
        assert outsider.info()["mismatch_shard0"] == "differs="


@pytest.mark.campaign
def test_a_single_node_verifies_its_data_and_the_command_needs_admin_rights(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1) as nodes:
        done = nodes.operate("verify")
        assert done.returncode == 0
        assert "holds the only replica; it is intact" in done.stdout
        with nodes["n1"].client() as client:
            with pytest.raises(redis.ResponseError, match="subcommand"):
                client.execute_command("CLUSTER", "VERIFY", "nonsense")
            client.execute_command("ACL", "SETUSER", "default", "-@admin")
        done = nodes.operate("verify")
        assert done.returncode == 1
        assert "NOPERM" in done.stderr
