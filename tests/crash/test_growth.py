"""A single node with data grows to 3 and 5 nodes and shrinks to 3 other ones. Clients notice only its restart."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.application import ClusterClient
from tests.crash.harness.growth import UNDISTURBED, MembershipTrial
from tests.support.cluster import START_S

pytestmark = pytest.mark.campaign


def test_no_command_fails_while_all_nodes_are_replaced(tmp_path: Path) -> None:
    with MembershipTrial(tmp_path / "cluster", shards=3, **UNDISTURBED) as trial:
        trial.join()
        trial.join()
        trial.wait_for_messages()
        trial.assert_undisturbed()
        trial.restart_with_join()
        view = ClusterClient(trial.cluster["n1"])
        view.start()
        try:
            trial.change("shard", "replicas", "3")
            blocked = trial.join().connect(START_S)  # it waits through all remaining changes
            blocked.sendall(b"BLPOP wake 0\r\n")
            trial.join()
            trial.change("shard", "replicas", "5")
            trial.change("shard", "replicas", "3")
            trial.change("node", "remove", "n1")
            trial.change("node", "remove", "n2")
            trial.change("node", "replace", "n3", trial.join().name)
        finally:
            view.stopping.set()
            view.join()
        assert [node.name for node in trial.cluster.nodes] == ["n4", "n5", "n6"]
        assert all("snapshot_installed" in node.log() for node in trial.cluster.nodes)
        with blocked:
            trial.cluster["n6"].call("RPUSH", "wake", "up", timeout_s=START_S)
            assert blocked.recv(100) == b"*2\r\n$4\r\nwake\r\n$2\r\nup\r\n"
        trial.assert_undisturbed()
        assert not view.errors
        assert view.unreachable <= {node.cluster_port for node in trial.removed}
        trial.verify()
        view.check(trial.cluster["n6"])
