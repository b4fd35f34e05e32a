"""The topology: the cluster's nodes, its shards and their replica placement, as an immutable value with an epoch.

It is the only source of key ownership. `topology.slots[slot_of(key)]` is a key's shard, and
`topology.shards[shard].replicas` are the nodes that hold it, starting with the preferred leader. The *current* leader
is known to Raft, not to the topology.

`Topology.build` is deterministic: the same nodes (in any order), shard count and replica count give the same value on
every machine, and the result for n shards extends the result for n - 1. Two nodes compare their topologies by
`fingerprint`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from functools import cached_property

import msgspec

from respkv.cluster import ring
from respkv.cluster.slots import SLOTS
from respkv.config import Config


class Node(msgspec.Struct, frozen=True):
    """A node and the address at which clients and other nodes reach it."""

    id: str
    host: str
    port: int
    cluster_port: int
    peer_port: int


class Shard(msgspec.Struct, frozen=True):
    """A shard: `id` is its index in `Topology.shards`, `replicas` are node ids, the first is the preferred leader."""

    id: int
    tokens: tuple[int, ...]
    replicas: tuple[str, ...]


class Topology(msgspec.Struct, frozen=True, dict=True):
    """The cluster map. It compares and hashes by value, and computes its lookup tables on first use."""

    epoch: int
    cluster_id: str
    nodes: tuple[Node, ...]
    shards: tuple[Shard, ...]

    @classmethod
    def build(
        cls, nodes: Iterable[Node], shards: int, replicas: int, *, cluster_id: str = "", epoch: int = 1
    ) -> Topology:
        """Returns the initial topology of a cluster.

        Raises ValueError if node ids repeat or a count is out of range; `replicas` cannot exceed the number of nodes.
        """
        ordered = tuple(sorted(nodes, key=lambda node: _natural(node.id)))
        if len({node.id for node in ordered}) != len(ordered):
            raise ValueError("node ids must differ")
        if not 1 <= replicas <= len(ordered):
            raise ValueError(f"{replicas} replicas need as many nodes, there are {len(ordered)}")
        placement = _place_replicas(ordered, shards, replicas)
        tokens = ring.tokens(shards)
        return cls(epoch, cluster_id, ordered, tuple(Shard(i, tokens[i], placement[i]) for i in range(shards)))

    @classmethod
    def from_config(cls, config: Config) -> Topology:
        """Returns the initial topology of the cluster that `config` describes."""
        cluster = config.cluster
        nodes = [Node(n.id, n.host, n.port, n.cluster_port, n.peer_port) for n in cluster.nodes]
        return cls.build(nodes, cluster.shards, cluster.replicas, cluster_id=cluster.id)

    @cached_property
    def slots(self) -> tuple[int, ...]:
        """The shard of each of the 16384 slots. Code that needs it for every command should keep a reference."""
        return ring.owners([shard.tokens for shard in self.shards])

    @cached_property
    def _nodes_by_id(self) -> dict[str, Node]:
        return {node.id: node for node in self.nodes}

    @cached_property
    def _ranges(self) -> tuple[tuple[tuple[int, int], ...], ...]:
        slots = self.slots
        found: list[list[tuple[int, int]]] = [[] for _ in self.shards]
        start = 0
        for slot in range(1, SLOTS + 1):
            if slot == SLOTS or slots[slot] != slots[start]:
                found[slots[start]].append((start, slot - 1))
                start = slot
        return tuple(tuple(own) for own in found)

    def ranges(self, shard: int) -> tuple[tuple[int, int], ...]:
        """Returns a shard's slots as ascending inclusive ranges (first, last), as CLUSTER SLOTS shows them."""
        return self._ranges[shard]

    def node(self, node_id: str) -> Node:
        """Returns the node with this id. Raises KeyError."""
        return self._nodes_by_id[node_id]

    def shards_of(self, node_id: str) -> tuple[Shard, ...]:
        """Returns the shards that have a replica on this node."""
        return tuple(shard for shard in self.shards if node_id in shard.replicas)

    def redis_id(self, node_id: str) -> str:
        """Returns the node's id for CLUSTER NODES and CLUSTER MYID: 40 hexadecimal digits."""
        return redis_id(self.cluster_id, node_id)

    @cached_property
    def fingerprint(self) -> str:
        """A hash of the whole topology, as 16 hexadecimal digits."""
        return hashlib.sha256(self.to_bytes()).hexdigest()[:16]

    def shards_in(self, fingerprint: str) -> int | None:
        """Returns the shard count of the topology with this fingerprint, or None if it differs in anything else."""
        replicas = len(self.shards[0].replicas)
        for shards in range(1, ring.SHARDS_MAX + 1):
            other = Topology.build(self.nodes, shards, replicas, cluster_id=self.cluster_id, epoch=self.epoch)
            if other.fingerprint == fingerprint:
                return shards
        return None

    def to_bytes(self) -> bytes:
        """Encodes the topology as MessagePack."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def from_bytes(cls, data: bytes) -> Topology:
        """Decodes the result of `to_bytes`. Raises ValueError."""
        return msgspec.msgpack.decode(data, type=cls)


def redis_id(cluster_id: str, node_id: str) -> str:
    """Returns a node id in the format that Redis Cluster clients expect, derived from the cluster and node ids."""
    return hashlib.sha1(f"{cluster_id}/{node_id}".encode(), usedforsecurity=False).hexdigest()


def _natural(text: str) -> list[tuple[int, str]]:
    """Returns a sort key that puts n2 before n10."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"([0-9]+)", text)] + [(-2, text)]


def _place_replicas(nodes: Sequence[Node], shards: int, replicas: int) -> list[tuple[str, ...]]:
    """Returns the node ids of each shard's replicas.

    Shard i prefers node i modulo n as its leader. Each follower is chosen by three criteria in turn: it shares no host
    with the shard's other replicas, it holds the fewest replicas so far, and it is next in a rotation that shifts after
    every n shards.
    """
    count = len(nodes)
    held = [0] * count
    placed = []
    for shard in range(shards):
        leader, shift = shard % count, 1 + shard // count
        if leader == 0:  # count the next n leaders in advance, so that the followers balance them from the start
            held = [replicas_held + 1 for replicas_held in held]
        chosen = [leader]
        while len(chosen) < replicas:
            hosts = {nodes[i].host for i in chosen}
            rest = [i for i in range(count) if i not in chosen]
            best = min(rest, key=lambda i: (nodes[i].host in hosts, held[i], (i - leader - shift) % count))
            chosen.append(best)
            held[best] += 1
        placed.append(tuple(nodes[i].id for i in chosen))
    return placed
