"""The first node of a cluster that grew by joins loses its disk, and restarts with its single-node configuration."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.support.cluster import START_S, NodeProcess, TestCluster, running_cluster, wait_until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[TestCluster]:
    """Three nodes with two replicated shards and one key. The directory of n1, which is down, has been wiped."""
    with running_cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.join("n2")
        cluster.join("n3")
        cluster.restart_with_join()
        cluster.change("shard", "replicas", "3")
        del cluster["n1"].options["JOIN"]
        wait_until(lambda: cluster["n1"].call("SET", "before", "the loss"))
        cluster["n1"].kill()
        for path in cluster["n1"].directory.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            elif path.name != "respkv.toml":
                path.unlink()
        yield cluster


def exit_status(node: NodeProcess) -> int:
    assert node.process is not None
    return node.process.wait(START_S)


def test_it_is_refilled_if_a_member_dials_it_at_startup(cluster: TestCluster) -> None:
    n1 = cluster["n1"]
    n1.tunables = Tunables(wait_for_members_s=START_S)  # long enough for a loaded machine
    n1.start()
    assert wait_until(lambda: [n1.call("GET", "before")]) == [b"the loss"]
    wait_until(lambda: sum(int(shard["keys"]) for shard in n1.shards().values()) == 1, "n1 is refilled")
    wait_until(lambda: cluster.operate("status").returncode == 0, "the cluster is healthy")


@pytest.mark.campaign
def test_it_stops_and_keeps_its_data_if_a_member_dials_it_later(cluster: TestCluster) -> None:
    n1, others = cluster["n1"], cluster.running
    for node in others:
        node.freeze()
    n1.start()
    wait_until(lambda: n1.call("SET", "forked", "write"))
    for node in others:
        node.thaw()
    assert exit_status(n1) == 1
    assert "has a member n1 at this address" in n1.log()

    n1.start()
    assert exit_status(n1) == 1
    assert n1.log().count("node_started") == 1

    # With another secret, the members cannot stop it, and only the status shows the fork.
    (n1.directory / "forked").unlink()
    n1.options["CLUSTER_SECRET"] = "the secret of an unrelated cluster"
    n1.start()
    assert wait_until(lambda: n1.call("GET", "forked")) == b"write"

    def reports_the_fork() -> bool:
        done = cluster.operate("status", through=cluster["n2"])
        assert done.returncode == 1, done.stdout
        return "belongs to another cluster than n2" in done.stdout

    wait_until(reports_the_fork)
    assert wait_until(lambda: cluster["n2"].call("GET", "before")) == b"the loss"
