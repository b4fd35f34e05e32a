"""Runs a cluster with Sentinel ports whose nodes can be partitioned, and injects faults into its master."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.crash.harness.network import Mesh, separate
from tests.support.cluster import NodeProcess, TestCluster, running_cluster
from tests.support.sentinel import agreed_master, enable_sentinel

FAULTS = ("killed", "partitioned")


@contextmanager
def sentinel_cluster(directory: Path, **options: str) -> Iterator[tuple[TestCluster, Mesh]]:
    """Yields three running nodes with one shard, and the network between them."""
    with running_cluster(directory, shards=1, start=False, **options) as cluster, closing(Mesh(cluster.nodes)) as mesh:
        enable_sentinel(cluster.nodes)
        cluster.start()
        agreed_master(cluster.nodes)
        yield cluster, mesh


@contextmanager
def failed_master(cluster: TestCluster, mesh: Mesh, fault: str) -> Iterator[tuple[NodeProcess, NodeProcess]]:
    """Makes the master fail, and yields it and its successor. On exit the node returns to the cluster.

    `fault` is "killed", "stopped", "frozen" or "partitioned". Clients can still reach a partitioned node.
    """
    old = agreed_master(cluster.nodes)
    others = [node for node in cluster.nodes if node is not old]
    if fault == "partitioned":
        separate(mesh, [[old], others])
    elif fault == "stopped":
        assert old.stop() == 0
    elif fault == "frozen":
        old.process.send_signal(signal.SIGSTOP)
    else:
        old.kill()
    try:
        yield old, agreed_master(others)
    finally:
        if fault == "frozen":
            old.process.send_signal(signal.SIGCONT)
        mesh.heal()
        cluster.start()
