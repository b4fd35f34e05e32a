"""The commands `respkv node`, `shard` and `change` while nodes or the command line itself fail."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.crash.harness.growth import command_line, status
from tests.support.cluster import STOP_S, NodeProcess, TestCluster, free_ports, running_cluster, wait_until


def alive(node: NodeProcess) -> list[str]:
    return [each["id"] for each in status(node)["nodes"] if each["is_alive"]]


@contextmanager
def four_nodes(directory: Path, shards: int) -> Iterator[TestCluster]:
    """Yields n1 to n3 with all replicas and some keys, and n4, which has joined."""
    with running_cluster(directory, shards=shards) as cluster:
        cluster["n1"].call("MSET", *(f"{i // 2}" for i in range(40)), timeout_s=30)
        cluster.join("n4")
        wait_until(lambda: all(len(alive(node)) == 4 for node in cluster.nodes), "all nodes are connected")
        yield cluster


def assert_has_the_keys(node: NodeProcess) -> None:
    keys = [b"%d" % i for i in range(20)]
    assert wait_until(lambda: node.call("MGET", *keys)) == keys


def test_the_coordinator_is_removed_through_its_own_port_and_a_dead_node_is_replaced(tmp_path: Path) -> None:
    with four_nodes(tmp_path, shards=2) as cluster:
        cluster.wait_preferred_leaders()
        first, kept = cluster["n1"], cluster["n3"]
        assert "node remove n1: done" in cluster.change("node", "remove", "n1", through=first)
        assert first.process is not None
        assert first.process.wait(STOP_S) == 0
        cluster["n2"].kill()
        cluster.join("n5", through=kept)
        wait_until(lambda: alive(kept) == ["n3", "n4", "n5"], "n2 is seen as down")
        cluster.change("node", "replace", "n2", "n5", through=kept)
        assert "already been removed" in cluster.change("node", "replace", "n2", "n5", through=kept)
        kept.kill()
        assert_has_the_keys(cluster["n5"])
        wait_until(lambda: status(cluster["n5"])["removed"] == ["n1", "n2"], "n5 has the last map")


@pytest.mark.campaign
def test_a_stuck_change_outlives_the_command_line_and_the_coordinator_and_is_cancelled(tmp_path: Path) -> None:
    with four_nodes(tmp_path / "cluster", shards=1) as cluster:
        first, second, output = cluster["n1"], cluster["n2"], tmp_path / "output"
        words = ("shard", "move", "0", "n3", "n4")
        cluster["n4"].call("CONFIG", "SET", "disk-headroom-bytes", str(1 << 50))  # it cannot create the replica
        first.call("CLUSTER", "CHANGE", "MOVE", "0", "n3", "n4")
        cluster["n4"].kill()
        with command_line(first, output, *words) as process:
            wait_until(lambda: "n4 is down" in output.read_text(), "the cause is named")
            process.send_signal(signal.SIGINT)
            assert process.wait(STOP_S) == 130
        assert "is already running" in output.read_text()
        assert "the change is still running" in output.read_text()
        assert "another change is running" in cluster.operate("shard", "replicas", "1", "--yes").stderr

        with command_line(first, output, *words) as process:
            wait_until(lambda: "step 1 of 1" in output.read_text(), "the command line waits")
            first.kill()
            assert "shard move 0 n3 n4: cancelled" in cluster.change("change", "cancel", through=second)
            assert process.wait(STOP_S) == 1
        assert "was cancelled" in output.read_text()
        wait_until(lambda: status(second)["change"] is None, "n2 has the last map")
        shard = status(second)["shards"][0]
        assert (sorted(shard["voters"]), shard["non_voters"]) == (["n1", "n2", "n3"], [])
        assert_has_the_keys(second)


@pytest.mark.campaign
def test_a_node_returns_at_a_new_address(tmp_path: Path) -> None:
    with four_nodes(tmp_path, shards=1) as cluster:
        node, port = cluster["n4"], free_ports(1)
        cluster.change("shard", "move", "0", "n3", "n4")
        assert node.stop() == 0
        cluster.change("node", "address", "n4", f"127.0.0.1:{port}")
        node.port, node.options["PORT"] = port, str(port)
        node.start()
        cluster["n2"].kill()
        wait_until(lambda: node.call("SET", "written", "with n4's vote"), "n4 completes the quorum")
        wait_until(lambda: status(node)["nodes"][3]["peer_port"] == port + 10_000, "n4 has the last map")
