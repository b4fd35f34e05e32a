"""Redis Cluster clients and tools keep working while a shard is added and removed, and see no error but MOVED."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.compat.programs import JAVASCRIPT, run
from tests.crash.harness.application import cluster_client
from tests.crash.harness.growth import wait_connected
from tests.crash.harness.inject import Injector
from tests.support.cluster import STABLE_LEADERS, STABLE_LINKS, START_S, TestCluster, running_cluster, wait_until

SYNC_DELAY_MS = 10  # throttles redis-benchmark, which has no rate limit

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.skipif(
        not all(map(shutil.which, ("redis-cli", "redis-benchmark", "node")))
        or not (JAVASCRIPT / "node_modules" / ".package-lock.json").exists(),
        reason="needs Redis's tools, node and the JavaScript clients (.ci/redis and .ci/node install them)",
    ),
]


@contextmanager
def background(*command: str) -> Iterator[subprocess.Popen[str]]:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def ioredis(port: int) -> Iterator[None]:
    with background("node", str(JAVASCRIPT / "ioredis-scaling.mjs"), str(port)) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        yield
        assert process.communicate(timeout=START_S)[0] == "done\n"


@contextmanager
def redis_benchmark(cluster: TestCluster) -> Iterator[None]:
    """redis-benchmark exits at an error reply, except for a redirection or CLUSTERDOWN, which it prints."""
    options = ("--cluster", "-p", str(cluster["n1"].cluster_port), "-c", "3", "-n", "10000000", "-t", "incr", "--csv")
    with background("redis-benchmark", *options) as process:
        wait_until(lambda: cluster["n1"].call("KEYS", "counter:*"), "redis-benchmark has started")
        yield
        has_exited = process.poll() is not None
        process.terminate()
        output = process.communicate(timeout=START_S)[0]
        assert not has_exited, output
        assert "error" not in output.lower(), output


def error_codes(cluster: TestCluster) -> set[str]:
    fields = (name for node in cluster.nodes for name in node.info())
    return {name.removeprefix("errorstat_") for name in fields if name.startswith("errorstat_")}


def test_cluster_clients_follow_moving_slots(tmp_path: Path) -> None:
    tunables = Tunables(**STABLE_LINKS)
    with running_cluster(tmp_path, start=False, replicas=1, tunables=tunables, **STABLE_LEADERS) as cluster:
        for node in cluster.nodes:
            Injector(node).slow_syncs(SYNC_DELAY_MS)
        cluster.start()
        wait_connected(cluster)  # until then, a node may reply with CLUSTERDOWN
        port = cluster["n1"].cluster_port
        with cluster_client(cluster["n1"]), ioredis(port), redis_benchmark(cluster):
            for words in (("add",), ("remove", "1")):
                cluster.change("shard", *words)
                cluster.refresh_shards()
                output = run("redis-cli", "--cluster", "check", f"127.0.0.1:{port}")
                assert "[OK] All nodes agree about slots configuration." in output
                assert "[OK] All 16384 slots covered." in output
        # redis-py probes for CLIENT MAINT_NOTIFICATIONS when it connects. Any other ERR makes a client fail.
        assert error_codes(cluster) - {"ERR"} == {"MOVED"}
