"""Starts servers for tests that inject no faults.

The servers have long timeouts, so that a process that stalls on a loaded machine does not change a reply, and small
journal segments, because a node fills its first segment with zeros at startup.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from respkv import Server
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from tests.support.cluster import (
    STABLE_LEADERS,
    STABLE_LINKS,
    NodeProcess,
    TestCluster,
    free_ports,
    running_cluster,
    wait_until,
    with_defaults,
)

TEST_OPTIONS = {"cluster-timeout-ms": "20000", "journal-segment-bytes": "4mb"}
# Tunables for the timeouts after which a node continues without a slow peer or shard, which changes a reply.
LONG_TIMEOUTS = {
    "peer_response_timeout_s": 20.0,
    "tracking_ready_timeout_s": 20.0,
    "tracking_silence_s": 20.0,
    "acks_timeout_s": 20.0,
}


@contextmanager
def respkv(directory: Path, *options: str, tunables: Tunables = DEFAULT_TUNABLES) -> Iterator[int]:
    """Runs one node with the flags `options` and yields its standalone port. Its cluster port is 1000 higher."""
    node = NodeProcess(directory, "n1", free_ports(1), {})
    defaults = TEST_OPTIONS | {"dir": directory / "data", "port": node.port, "enable-debug-command": "yes"}
    node.arguments = [
        *(f"--{name}={value}" for name, value in defaults.items() if f"--{name}" not in options),
        *options,
    ]
    node.tunables = with_defaults(tunables, LONG_TIMEOUTS)
    node.start()
    try:
        wait_until(lambda: _is_ready(node), "the node is ready")
        yield node.port
        node.stop()
    finally:
        node.kill()


def _is_ready(node: NodeProcess) -> bool:
    """Whether both views accept clients, each shard has a leader, and the new cluster has raised its version."""
    has_version = b"cluster_version:1\r\n" not in node.call("INFO", "membership")
    node.connect(cluster_view=True).close()
    return has_version and b"cluster_state:ok\r\n" in node.call("CLUSTER", "INFO")


def embedded_server(directory: Path | None = None, **options: Any) -> Server:
    """Starts a `respkv.Server` with `TEST_OPTIONS` and `options`."""
    return Server(directory, **{name.replace("-", "_"): value for name, value in TEST_OPTIONS.items()} | options)


def stable_cluster(
    directory: Path, nodes: int = 3, shards: int = 3, *, tunables: Tunables = DEFAULT_TUNABLES, **options: Any
) -> AbstractContextManager[TestCluster]:
    """Works like `running_cluster`, with the options `STABLE_LEADERS` and long timeouts where `tunables` sets none."""
    tunables = with_defaults(tunables, LONG_TIMEOUTS | STABLE_LINKS)
    return running_cluster(directory, nodes, shards, tunables=tunables, **STABLE_LEADERS | options)
