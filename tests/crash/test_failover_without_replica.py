"""Kills a shard's leader while clients write through a node that has no replica of the shard."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from respkv.tunables import Tunables
from tests.crash.growth import wait_connected
from tests.support.cluster import wait_until
from tests.support.running import stable_cluster

CLIENTS = 8
WRITES = 200  # before and after the kill
# A lagging replica may lack a write's outcome. The node then waits for the other replica, which may be stalled.
TUNABLES = Tunables(no_evidence_grace_s=20.0)


def test_a_failover_fails_no_write_and_repeats_none(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, 4, 1, start=False, tunables=TUNABLES, CLUSTER_TIMEOUT_MS="25000") as cluster:
        cluster.start()
        wait_connected(cluster)
        wait_until(
            lambda: all(fields["standing"] == "voter" for each in cluster.nodes for fields in each.shards().values()),
            "every replica may vote",
        )
        (node,) = (each for each in cluster.nodes if not each.shards())
        replies: list[int] = []
        stop = threading.Event()

        def increment() -> None:
            with node.client() as client:
                while not stop.is_set():
                    replies.append(client.incr("counter"))

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(increment) for _ in range(CLIENTS)]

            def wait_for_writes() -> None:
                target = len(replies) + WRITES
                wait_until(lambda: len(replies) >= target or any(each.done() for each in clients), "writes succeed")

            try:
                wait_for_writes()
                cluster.leader(0).kill()
                wait_for_writes()
            finally:
                stop.set()
        assert [each.exception() for each in clients] == [None] * CLIENTS
        assert sorted(replies) == list(range(1, len(replies) + 1))
        assert int(node.call("GET", "counter")) == len(replies)
