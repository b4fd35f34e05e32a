"""A large value can be written and read through any node, does not stall other clients, and is atomic in a crash."""

from __future__ import annotations

import contextlib
import hashlib
import random
import threading
import time
from collections.abc import Iterator

import pytest
import redis

from respkv.constants.tunables import Tunables
from tests.crash.large_values import Content, bystanders, check_get, send_set
from tests.support.cluster import SHORT_TRANSFER_BACKOFF, STABLE_LEADERS, NodeProcess, TestCluster, running_cluster

pytestmark = pytest.mark.campaign

BYTES = 40 << 20
TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    options = STABLE_LEADERS | {"ELECTION_TIMEOUT_MS": "3000"}
    with running_cluster(
        tmp_path_factory.mktemp("large"), tunables=Tunables(**SHORT_TRANSFER_BACKOFF), **options
    ) as cluster:
        yield cluster


def terms(cluster: TestCluster) -> list[dict[int, str]]:
    return [{shard: fields["term"] for shard, fields in node.shards().items()} for node in cluster.nodes]


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_a_large_value_is_written_and_read_through_any_node_while_others_are_served(
    cluster: TestCluster, through: str
) -> None:
    key, content = cluster.keys_of_shard(1, 1, through)[0], Content(BYTES, 1)
    writer = cluster.leader(1) if through == "leader" else cluster.followers(1)[0]
    errors, before = list[str](), terms(cluster)
    with bystanders(cluster, errors, [0, 2]):
        with writer.connect(TIMEOUT_S) as sock:
            send_set(sock, key, content)
        for node in cluster.nodes:
            with node.connect(TIMEOUT_S) as sock:
                check_get(sock, key, content)
    assert errors == []  # so no command waited longer than cluster-timeout-ms
    assert terms(cluster) == before  # no leader was lost
    cluster.assert_replicas_equal()


def write(node: NodeProcess, key: str, content: Content, outcome: list[str]) -> None:
    """Sends SET and records the reply in `outcome`, or nothing if the connection broke."""
    with contextlib.suppress(OSError), node.connect(TIMEOUT_S) as sock:
        try:
            send_set(sock, key, content)
            outcome.append("OK")
        except AssertionError as answer:
            outcome.append(str(answer))


def test_a_large_write_is_atomic_when_the_leader_is_killed(cluster: TestCluster) -> None:
    rng = random.Random(7)
    for attempt in range(2):
        key, content = cluster.keys_of_shard(2, 1, f"killed{attempt}")[0], Content(BYTES // 2, attempt)
        cluster.wait_preferred_leaders()
        leader, follower = cluster.leader(2), cluster.followers(2)[0]
        outcome: list[str] = []
        thread = threading.Thread(target=write, args=(follower, key, content, outcome))
        thread.start()
        time.sleep(rng.uniform(0.1, 1.0))
        leader.kill()
        thread.join(TIMEOUT_S)
        leader.start()
        cluster.wait_ready()
        with follower.connect(TIMEOUT_S) as sock, redis.Redis("127.0.0.1", follower.port) as client:
            if outcome == ["OK"]:
                check_get(sock, key, content)
            else:
                value = client.get(key)
                digest = hashlib.sha256(b"".join(content.blocks())).digest()
                assert value is None or hashlib.sha256(value).digest() == digest, outcome
        cluster.assert_replicas_equal()
