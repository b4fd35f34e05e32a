"""Cross-shard commands survive the loss of only the link between the coordinator and another shard's leader."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from tests.crash.network import Mesh, separate
from tests.support.cluster import TestCluster


def test_the_coordinator_moves_to_a_node_that_reaches_both_shards(tmp_path: Path) -> None:
    cluster = TestCluster(tmp_path, 3, 2, CLUSTER_TIMEOUT_MS="60000")
    with closing(Mesh(cluster.nodes)) as mesh:
        try:
            cluster.start()
            cluster.wait_preferred_leaders()
            coordinator, participant = cluster.leader(0), cluster.leader(1)
            [third] = [node for node in cluster.nodes if node not in (coordinator, participant)]
            first, second = (cluster.keys_of_shard(shard, 1)[0] for shard in range(2))
            separate(mesh, [[coordinator], [participant]])
            with third.client(socket_timeout=90) as client:
                assert client.pipeline().incr(first).incr(second).execute() == [1, 1]
                assert client.mget(first, second) == [b"1", b"1"]
        finally:
            cluster.kill_all()
