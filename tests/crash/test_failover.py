"""Kills and stops real nodes under writes. No acknowledged write may be lost, and none applied twice."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from redis.cluster import ClusterNode, RedisCluster

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.support.certificates import Authority
from tests.support.cluster import NO_ELECTION_TIMEOUT, SHORT_TRANSFER_BACKOFF, STOP_S, TestCluster, running_cluster
from tests.support.write_log import on_other_nodes


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    with running_cluster(tmp_path_factory.mktemp("failover"), tunables=Tunables(**SHORT_TRANSFER_BACKOFF)) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: TestCluster) -> TestCluster:
    """Restarts any node that the previous test left stopped, and waits until leadership has returned to it."""
    shared.start()
    shared.wait_preferred_leaders()
    return shared


def test_kill_9_of_a_leader_with_the_shipped_settings_loses_no_acknowledged_write(tmp_path: Path) -> None:
    """A stall of a loaded machine may exceed a shipped timeout, so errors are allowed if they are accurate."""
    with running_cluster(tmp_path, start=False) as cluster:
        for node in cluster.nodes:
            node.options, node.tunables = {}, DEFAULT_TUNABLES
            node.start()  # `cluster.start` would hasten the first elections
        cluster.wait_ready()
        with writing(cluster.nodes) as writers:
            leader = cluster.leader(0)
            wait_for_progress(writers)
            leader.kill()
            wait_for_progress(on_other_nodes(writers, leader))
            assert cluster.leader(0) is not leader
            leader.start()
            wait_for_progress(writers)
        assert [writer.reconnects for writer in on_other_nodes(writers, leader)] == [0] * 4
        check(cluster, writers)


@pytest.mark.parametrize("uses_tls", [False, pytest.param(True, marks=pytest.mark.campaign)], ids=["plaintext", "TLS"])
def test_a_killed_leader_is_replaced_although_no_election_timeout_expires(tmp_path: Path, uses_tls: bool) -> None:
    options = Authority(tmp_path).node_options() | {"TLS_CLUSTER": "yes"} if uses_tls else {}
    with running_cluster(tmp_path / "cluster", **options, **NO_ELECTION_TIMEOUT) as cluster:
        leader, follower = cluster.leader(0), cluster.followers(0)[0]
        keys = [cluster.keys_of_shard(shard, 1)[0] for shard in range(3)]
        leader.kill()
        assert follower.call("MSET", *(word for key in keys for word in (key, "1")))


def test_killing_all_nodes_under_writes_loses_nothing_acknowledged(cluster: TestCluster) -> None:
    for _ in range(2):
        with writing(cluster.nodes) as writers:
            wait_for_progress(writers, 60)
            cluster.kill_all()
            cluster.start()
            wait_for_progress(writers)
        check(cluster, writers)


def test_a_rolling_restart_under_load_causes_no_client_error(cluster: TestCluster) -> None:
    with writing(cluster.nodes) as writers:
        for node in cluster.nodes:
            others = on_other_nodes(writers, node)
            errors = [list(writer.errors) for writer in writers]
            assert node.stop() == 0
            wait_for_progress(others)
            assert [list(writer.errors) for writer in writers] == errors
            node.start()
            cluster.wait_ready()
            wait_for_progress(writers)
            cluster.wait_preferred_leaders()
    for writer in writers:
        assert writer.errors == [], writer.name
        assert writer.reconnects == 1, writer.name
    check(cluster, writers)


def test_a_cluster_client_follows_the_leaders_through_a_failover(cluster: TestCluster) -> None:
    """The slot map names nodes that can wait for the next leader, so the client sees no error."""
    client = RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", node.cluster_port) for node in cluster.nodes])
    keys = [cluster.keys_of_shard(shard, 1, "cluster-client")[0] for shard in range(3)]
    for key in keys:
        assert client.set(key, 0)
    victim = cluster.leader(1)
    victim.kill()
    for number in range(1, 30):
        for key in keys:
            assert client.set(key, number)
            assert client.get(key) == b"%d" % number
    client.close()
    victim.start()
    cluster.wait_ready()
    cluster.assert_replicas_equal()


def test_sigterm_answers_in_flight_commands_and_exits_with_status_0(cluster: TestCluster) -> None:
    node = cluster.nodes[1]
    with writing([node], 4) as writers:
        node.signal(signal.SIGTERM)
        assert node.process is not None
        assert node.process.wait(STOP_S) == 0
        node.start()
        cluster.wait_ready()
        wait_for_progress(writers)
    for writer in writers:
        assert writer.errors == []
    check(cluster, writers)
