"""Fills a cluster before `respkv recover` rebuilds it, and inspects the survivors afterwards."""

from __future__ import annotations

from tests.crash.harness.growth import status
from tests.support.cluster import NodeProcess, TestCluster, wait_until
from tests.support.recovery import KEYS, write_keys


def voters(node: NodeProcess) -> list[set[str]]:
    return [set(shard["voters"]) for shard in status(node)["shards"]]


def fill(cluster: TestCluster) -> None:
    """Writes `KEYS` and the ACL user alice, and waits until every replica has them."""
    first = cluster.nodes[0]
    write_keys(first, KEYS)
    first.call("ACL", "SETUSER", "alice", "on", ">secret", "+@read", "~*", timeout_s=30)
    cluster.wait_settled()


def has_alice(node: NodeProcess) -> bool:
    return bool(wait_until(lambda: b"alice" in node.call("ACL", "USERS"), f"{node.name} knows alice"))


def start(*nodes: NodeProcess) -> None:
    for node in nodes:
        node.start()
    for node in nodes:
        wait_until(node.answers, f"{node.name} answers")
