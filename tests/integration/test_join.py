"""`respkv server --join` with real processes: adding a node, restarting it, and the requests that are refused."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.admin.client import Address, Client, ClientError
from tests.support.cluster import STOP_S, NodeProcess, TestCluster, running_cluster, wait_until

pytestmark = pytest.mark.slow

PASSWORD = "only clients know this"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """A single node with a password and one key, which n2 has joined."""
    with running_cluster(tmp_path_factory.mktemp("join"), nodes=1, shards=1, REQUIREPASS=PASSWORD) as cluster:
        cluster["n1"].call("SET", "before", "join")
        cluster.join("n2")
        yield cluster


def members(node: NodeProcess) -> int:
    return len(node.call("CLUSTER", "NODES").splitlines())


def refusal(cluster: TestCluster, node: NodeProcess) -> str:
    """Starts a node that must not get in, checks that the cluster is unchanged, and returns the node's log."""
    before = cluster["n1"].info()["epoch"]
    node.start()
    assert node.process is not None
    assert node.process.wait(STOP_S) == 1, node.log()
    cluster.nodes.remove(node)
    assert cluster["n1"].info()["epoch"] == before
    log = node.log()
    shutil.rmtree(node.directory)
    return log


def test_a_joined_node_answers_for_every_key(cluster: TestCluster) -> None:
    assert wait_until(lambda: cluster["n2"].call("GET", "before")) == b"join"
    cluster["n2"].call("SET", "after", "join")
    assert cluster["n1"].call("GET", "after") == b"join"
    assert members(cluster["n1"]) == members(cluster["n2"]) == 2


def test_the_same_command_line_is_safe_on_every_start(cluster: TestCluster) -> None:
    epoch, node = cluster["n1"].info()["epoch"], cluster["n2"]
    node.kill()
    node.start()
    assert wait_until(lambda: node.call("GET", "before")) == b"join"
    assert cluster["n1"].info()["epoch"] == epoch


def test_the_same_command_line_is_safe_after_the_disk_is_lost(cluster: TestCluster) -> None:
    node = cluster["n2"]
    node.stop()
    shutil.rmtree(node.directory / "journal")
    node.start()
    assert wait_until(lambda: node.call("GET", "before")) == b"join"
    assert members(cluster["n1"]) == 2


def test_a_wrong_secret_is_refused(cluster: TestCluster) -> None:
    assert "wrong cluster secret" in refusal(cluster, cluster.add_node("n3", CLUSTER_SECRET="another secret"))


def test_a_duplicate_id_is_refused(cluster: TestCluster) -> None:
    assert "the id n1 is in use" in refusal(cluster, cluster.add_node("n1"))


def test_another_election_timeout_is_refused(cluster: TestCluster) -> None:
    assert "must be the same on all nodes" in refusal(cluster, cluster.add_node("n3", ELECTION_TIMEOUT_MS="1234"))


def test_a_node_that_cannot_listen_is_not_added(cluster: TestCluster) -> None:
    assert "in use" in refusal(cluster, cluster.add_node("n3", PEER_PORT=str(cluster["n1"].peer_port)))


def test_a_directory_with_data_cannot_join(cluster: TestCluster, tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1) as other:
        other["n1"].call("SET", "own", "data")
        other.stop()
        node = cluster.add_node("n3", DIR=str(other["n1"].directory))
        assert "only an empty directory can join" in refusal(cluster, node)
        other.start()
        assert other["n1"].call("GET", "own") == b"data"


def test_an_unsigned_request_reveals_nothing(cluster: TestCluster) -> None:
    node = cluster["n1"]
    with Client(Address(node.host, node.port)) as client:
        with pytest.raises(ClientError, match=r"^ERR wrong cluster secret$"):
            client.call("CLUSTER", "JOIN", "request", "signature")
        with pytest.raises(ClientError, match="NOAUTH"):
            client.call("CLUSTER", "NODES")
