"""When leaders are killed, acknowledged script writes persist and no script is applied twice or partially."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.crash.writers import check, wait_for_progress, writing
from tests.support.cluster import TestCluster, running_cluster, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    with running_cluster(tmp_path_factory.mktemp("scripts"), shards=1) as cluster:
        cluster.wait_preferred_leaders()
        yield cluster


def test_scripts_of_a_killed_leader_run_once_or_are_reported_as_not_applied(cluster: TestCluster) -> None:
    with writing(cluster.nodes, scripts=True) as writers:
        for _ in range(2):
            leader = cluster.leader(0)
            leader.kill()
            wait_for_progress([writer for writer in writers if writer.node is not leader])
            leader.start()
            cluster.wait_ready()
            wait_for_progress(writers)
    check(cluster, writers)


def test_a_lock_keeps_a_single_holder_when_its_leader_is_killed(cluster: TestCluster) -> None:
    leader = cluster.leader(0)
    mine, other = (node.client() for node in cluster.nodes if node is not leader)
    lock = mine.lock("lock", timeout=60)
    assert lock.acquire()
    leader.kill()
    wait_until(lambda: cluster.leader(0) is not leader, "the next leader")
    assert not other.lock("lock", timeout=60, blocking_timeout=0.5).acquire()
    assert lock.extend(60)
    lock.release()
    assert other.lock("lock", timeout=60, blocking_timeout=5).acquire()
    leader.start()
    cluster.wait_ready()
