"""Kills, stops and partitions nodes under writes. No acknowledged write may be lost, and none applied twice."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest
from redis.cluster import ClusterNode, RedisCluster

from respkv.tunables import Tunables
from tests.crash.writers import assert_no_errors, check, on_other_nodes, wait_for_progress, writing
from tests.support.cluster import (
    SHORT_TRANSFER_BACKOFF,
    STABLE_LEADERS,
    STOP_S,
    TestCluster,
    running_cluster,
    wait_until,
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    directory = tmp_path_factory.mktemp("failover")
    with running_cluster(directory, tunables=Tunables(**SHORT_TRANSFER_BACKOFF)) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _all_run(cluster: TestCluster) -> None:
    """Restarts any node that the previous test left stopped, and waits until leadership has returned to it."""
    cluster.start()
    cluster.wait_preferred_leaders()


@pytest.mark.parametrize("shard", [0, 1], ids=["coordinator", "other leader"])
def test_killing_a_leader_loses_nothing_and_clients_of_other_nodes_only_wait(cluster: TestCluster, shard: int) -> None:
    with writing(cluster.nodes) as writers:
        leader = cluster.leader(shard)
        leader.kill()
        wait_for_progress(on_other_nodes(writers, leader))
        assert cluster.leader(shard) is not leader
        leader.start()
        cluster.wait_ready()
        wait_for_progress(writers)
        cluster.wait_preferred_leaders()  # leadership is transferred back under load
        wait_for_progress(writers)
    assert_no_errors(on_other_nodes(writers, leader))
    check(cluster, writers)


def test_shards_stop_without_a_majority_and_resume_when_one_node_returns(cluster: TestCluster) -> None:
    with writing(cluster.nodes) as writers:
        first, second, _ = cluster.nodes
        first.kill()
        second.kill()
        wait_until(lambda: cluster.leaders() == {}, "the last node knows that it leads nothing")
        first.start()
        cluster.wait_ready()
        wait_for_progress(on_other_nodes(writers, second))
        second.start()
        cluster.wait_ready()
        wait_for_progress(writers)
    check(cluster, writers)


def test_power_loss_on_all_nodes_under_writes_loses_nothing_acknowledged(cluster: TestCluster) -> None:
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


def test_a_frozen_leader_serves_no_stale_read_when_it_resumes(cluster: TestCluster) -> None:
    """Its lease expired while it was frozen, so it must confirm its leadership instead of reading local state."""
    (key,) = cluster.keys_of_shard(0, 1, "frozen")
    leader = cluster.leader(0)
    others = [node for node in cluster.nodes if node is not leader]
    with leader.client(socket_timeout=30) as at_leader, others[0].client() as client:
        assert at_leader.set(key, "old")
        leader.freeze()
        try:
            wait_until(lambda: client.set(key, "new"), "another leader takes a write")
        finally:
            leader.thaw()
        assert at_leader.get(key) == b"new"


def test_writes_to_a_frozen_and_deposed_leader_are_applied_at_most_once(cluster: TestCluster) -> None:
    with writing(cluster.nodes) as writers:
        leader = cluster.leader(1)
        leader.freeze()
        try:
            wait_for_progress(on_other_nodes(writers, leader))
        finally:
            leader.thaw()
        wait_for_progress(writers)
    check(cluster, writers)


def test_killing_a_follower_does_not_affect_clients_of_other_nodes(tmp_path_factory: pytest.TempPathFactory) -> None:
    options = STABLE_LEADERS | {"ELECTION_TIMEOUT_MS": "5000"}  # a stall of either remaining node must not end the term
    with running_cluster(tmp_path_factory.mktemp("follower"), shards=1, **options) as cluster:
        leader, (follower, other) = cluster.leader(0), cluster.followers(0)
        with writing([leader, other]) as writers:
            term = leader.shards()[0]["term"]
            follower.kill()
            wait_for_progress(writers, 100)
            follower.start()
            cluster.wait_ready()
            wait_for_progress(writers)
            assert (cluster.leader(0), leader.shards()[0]["term"]) == (leader, term)
        assert_no_errors(writers)
        check(cluster, writers)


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
