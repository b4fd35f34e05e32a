"""Cluster clients that load the slot map, stay idle while leaders and slots move, and then scan the keyspace.

A scan may fail, but one that succeeds must return every permanent key. A client is dropped unchecked once one of its
masters has restarted, because a node cannot detect an outdated map on a new connection.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from respkv.admin.client import ClientError
from tests.crash.harness.clients import CONSTANT_KEYS
from tests.support.cluster import REPLY_S, NodeProcess, TestCluster

CLIENTS_MAX = 3
PROBE_S = 0.5  # a node that answers later is taken to be paused
FAILURES = (redis.RedisError, redis.exceptions.RedisClusterException, ClientError, OSError)


def _masters(node: NodeProcess) -> list[Any]:
    """Returns the first slot, the last slot and the master's address of each range, as `node` knows them."""
    if not node.running:
        raise ClientError(f"{node.name} has stopped")
    return [(first, last, master[:2]) for first, last, master, *_ in node.call("CLUSTER", "SLOTS", timeout_s=PROBE_S)]


class IdleClient:
    """redis-py's `RedisCluster`, connected to every master. Raises one of `FAILURES` unless they agree on the map."""

    def __init__(self, cluster: TestCluster, through: NodeProcess) -> None:
        self.masters = _masters(through)
        addresses = {(host.decode(), port) for _, _, (host, port) in self.masters}
        nodes = [node for node in cluster.running if (node.host, node.cluster_port) in addresses]
        self._processes = [node.process for node in nodes]
        self._require_agreement(nodes, len(addresses))
        retry = Retry(NoBackoff(), len(nodes))  # each master may refuse once
        self.redis = redis.RedisCluster(through.host, through.cluster_port, socket_timeout=REPLY_S, retry=retry)
        try:
            self.redis.ping(target_nodes=redis.RedisCluster.PRIMARIES)
            self._require_agreement(nodes, len(addresses))
        except BaseException:
            self.redis.close()
            raise

    def _require_agreement(self, nodes: Sequence[NodeProcess], count: int) -> None:
        if len(nodes) != count or any(_masters(node) != self.masters for node in nodes):
            raise ClientError("a leader is changing")

    @property
    def is_connected(self) -> bool:
        return all(process is not None and process.poll() is None for process in self._processes)


class OutdatedMaps:
    """The idle clients of a trial. `scans` counts the complete scans by clients whose map was outdated."""

    def __init__(self, cluster: TestCluster) -> None:
        self.scans = 0
        self._cluster = cluster
        self._clients: list[IdleClient] = []

    def connect(self, nodes: Sequence[NodeProcess]) -> bool:
        """Adds a client with the map of the first of `nodes`, and returns whether it has done so.

        It does not if another client has that map already, or while a leader is changing.
        """
        if nodes and len(self._clients) < CLIENTS_MAX:
            with suppress(*FAILURES):
                if _masters(nodes[0]) not in [client.masters for client in self._clients]:
                    self._clients.append(IdleClient(self._cluster, nodes[0]))
                    return True
        return False

    def check(self) -> None:
        """Lets each client whose map is outdated scan all masters that it knows, and drops it."""
        try:
            current = _masters(self._cluster.running[0])
        except FAILURES:
            return
        for client in [each for each in self._clients if each.masters != current or not each.is_connected]:
            self._clients.remove(client)
            with client.redis, suppress(*FAILURES):
                if client.is_connected:
                    found = set(client.redis.scan_iter("stay:*", count=500))
                    assert len(found) == CONSTANT_KEYS, f"an outdated map hides all but {len(found)} permanent keys"
                    self.scans += 1

    def close(self) -> None:
        for client in self._clients:
            client.redis.close()
