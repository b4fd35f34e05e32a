"""What `respkv status` shows of a degraded node, and of a founder that has not started."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.support.cluster import running_cluster, wait_until


def test_status_names_the_cause_while_writes_continue_through_every_node(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1) as cluster:
        victim = cluster.leader(0)
        victim.call("CONFIG", "SET", "disk-headroom-bytes", str(1 << 49))
        wait_until(lambda: victim.info()["degraded"] == "disk", "the node notices the shortage")
        wait_until(lambda: victim.shards()[0]["rejects"] == "", "the node stops rejecting writes")
        wait_until(lambda: victim.shards()[0]["leader"] not in (victim.name, "-"), "a healthy node leads")
        assert [node.call("SET", "key", "value") for node in cluster.nodes] == [b"OK"] * 3

        done = victim.operate("status", "--json")
        report = json.loads(done.stdout)
        (node,) = [each for each in report["nodes"] if each["degraded"]]
        assert (done.returncode, node["node"], node["state"]) == (1, victim.name, "degraded")
        assert "disk" in node["degraded"]
        assert 0 < node["disk_free_bytes"] <= shutil.disk_usage(tmp_path).total


@pytest.mark.campaign
def test_status_names_the_founder_that_a_new_cluster_waits_for(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, start=False) as cluster:
        n1, n2, _ = cluster.nodes
        for node in (n1, n2):
            node.options["REQUIREPASS"] = "secret"
            node.start()
        wait_until(lambda: "peer_connected" in n1.log() and "node_started" in n1.log(), "n1 and n2 are connected")
        done = n1.operate("status")
        assert done.returncode == 1
        assert "n3" in done.stdout
