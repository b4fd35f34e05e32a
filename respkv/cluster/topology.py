"""The topology: the cluster's nodes, its shards and their replica placement, as an immutable value with an epoch.

The topology is the only source of key ownership. `topology.slots[slot_of(key)]` is a key's shard, and
`topology.shards[shard].replicas` are the nodes that hold it, starting with the preferred leader. The current leader is
known to Raft, not to the topology.

`Topology.build` is deterministic: the same nodes (in any order), shard count and replica count give the same value on
every machine, and the result for n shards extends the result for n - 1. Two nodes compare their topologies by
`fingerprint`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Final

import msgspec
from msgspec.structs import replace

from respkv.cluster import ring
from respkv.config import Config
from respkv.keyspace.hash_slot import SLOTS
from respkv.text.address import HostPort

SHARD_IDS: Final = 1 << 16  # a journal record stores the shard's number in two bytes


class Node(msgspec.Struct, frozen=True):
    """A node and the address at which clients and other nodes reach it.

    `port` serves clients as one Redis server, `cluster_port` serves Redis Cluster clients, and `peer_port` other nodes.
    """

    id: str
    host: str
    port: int
    cluster_port: int
    peer_port: int

    @property
    def address(self) -> str:
        """The address for clients that do not use the Redis Cluster protocol, as `host:port`."""
        return str(HostPort(self.host, self.port))

    def is_configured_by(self, config: Config) -> bool:
        """Whether a node that runs with `config` has this address, as far as its options show."""
        own = next((node for node in config.cluster.nodes if node.id == config.node), None)
        if own is None:  # a configuration that was not loaded, as in the simulation, names no address
            return True
        hosts = {own.host, *(address.removeprefix("-") for address in config.bind_addresses)}
        has_ports = (own.port, own.cluster_port, own.peer_port) == (self.port, self.cluster_port, self.peer_port)
        return has_ports and (config.has_no_host or self.host in hosts)


class Shard(msgspec.Struct, frozen=True, omit_defaults=True):
    """A shard: a set of hash slots that one Raft group replicates.

    Fields with their default value are not encoded, so a founding topology has the fingerprint that earlier releases
    compute.

    Attributes:
        id: its index in `Topology.shards`. A removed shard stays in that list, so numbers are never reused.
        tokens: its positions on the consistent hashing ring, which determine its slots. A shard without tokens owns no
            slots: it is new, drained or removed.
        replicas: node ids, starting with the preferred leader; empty once the shard is removed.
        slot_epoch: the topology epoch in which it last gained or lost slots, or 0 if it never has.
    """

    id: int
    tokens: tuple[int, ...]
    replicas: tuple[str, ...]
    slot_epoch: int = 0

    @property
    def is_removed(self) -> bool:
        return not self.replicas


class Topology(msgspec.Struct, frozen=True, dict=True):
    """The nodes, and each shard's slots and replicas. `epoch` is 1 at first, and increases with every change.

    It compares and hashes by value, and computes its lookup tables on first use.
    """

    epoch: int
    cluster_id: str
    nodes: tuple[Node, ...]
    shards: tuple[Shard, ...]

    @classmethod
    def build(
        cls,
        nodes: Iterable[Node],
        shards: int,
        replicas: int,
        *,
        cluster_id: str = "",
        epoch: int = 1,
        zones: Mapping[str, str] | None = None,
    ) -> Topology:
        """Returns the initial topology of a cluster. A node that has no entry in `zones` has its host as its zone.

        Raises ValueError if node ids repeat or a count is out of range; `replicas` cannot exceed the number of nodes.
        """
        ordered = _in_order(nodes)
        if len({node.id for node in ordered}) != len(ordered):
            raise ValueError("node ids must differ")
        if not 1 <= replicas <= len(ordered):
            raise ValueError(f"{replicas} replicas need as many nodes, there are {len(ordered)}")
        # If every node holds every shard, zones could only reorder the followers, which would change the fingerprint.
        named = zones if zones and replicas < len(ordered) else {}
        placement = _place_replicas(ordered, [named.get(node.id) or node.host for node in ordered], shards, replicas)
        tokens = ring.tokens(shards)
        return cls(epoch, cluster_id, ordered, tuple(Shard(i, tokens[i], placement[i]) for i in range(shards)))

    @classmethod
    def from_config(cls, config: Config) -> Topology:
        """Returns the initial topology of the cluster that `config` describes."""
        cluster = config.cluster
        nodes = [Node(n.id, n.host, n.port, n.cluster_port, n.peer_port) for n in cluster.nodes]
        return cls.build(nodes, cluster.shards, cluster.replicas, cluster_id=cluster.id, zones=cluster.zones)

    def check(self) -> None:
        """Raises ValueError if a decoded topology is inconsistent."""
        if self.epoch < 1 or not 1 <= len(self.live_shards) <= ring.SHARDS_MAX or len(self.shards) > SHARD_IDS:
            raise ValueError(f"epoch {self.epoch} or the number of shards, {len(self.shards)}, is out of range")
        if len(self._nodes_by_id) != len(self.nodes):
            raise ValueError("node ids must differ")
        for node in self.nodes:
            if not all(0 <= port < 1 << 16 for port in (node.port, node.cluster_port, node.peer_port)):
                raise ValueError(f"a port of node {node.id!r} is out of range")
        self._check_slots()
        self.check_placement([shard.replicas for shard in self.shards])

    def _check_slots(self) -> None:
        tokens = [token for shard in self.shards for token in shard.tokens]
        are_numbered = all(shard.id == number for number, shard in enumerate(self.shards))
        if not are_numbered or len(set(tokens)) != len(tokens) or not all(0 <= token < SLOTS for token in tokens):
            raise ValueError("the shards have wrong numbers or slots")
        if not self.shards[0].tokens:
            raise ValueError("shard 0 owns no slot")
        for shard in self.shards:
            if shard.tokens and shard.is_removed:
                raise ValueError(f"shard {shard.id} owns slots but has no replicas")
            if not 0 <= shard.slot_epoch <= self.epoch:
                raise ValueError(f"the slot epoch of shard {shard.id} is out of range")

    def check_placement(self, placement: Sequence[Sequence[str]], added: int | None = None) -> None:
        """Raises ValueError unless `placement` puts every shard on one or more distinct nodes of this topology.

        A removed shard must have no replicas, and the shard `added` may have none.
        """
        if len(placement) != len(self.shards):
            raise ValueError(f"a placement has {len(placement)} shards instead of {len(self.shards)}")
        for shard, replicas in zip(self.shards, placement, strict=True):
            is_placed_wrongly = bool(replicas) if shard.is_removed else not replicas and shard.id != added
            if is_placed_wrongly or len(self._nodes_by_id.keys() & replicas) != len(replicas):
                raise ValueError(f"the replicas of shard {shard.id} are not one or more distinct members")

    def with_nodes(self, nodes: Iterable[Node]) -> Topology:
        """Returns the next epoch's topology, which has these nodes."""
        return Topology(self.epoch + 1, self.cluster_id, _in_order(nodes), self.shards)

    def with_replicas(self, shard: int, replicas: tuple[str, ...]) -> Topology:
        """Returns the next epoch's topology, in which `shard` has these replicas. No replicas removes it."""
        return self._with_shards(replace(each, replicas=replicas) if each.id == shard else each for each in self.shards)

    def with_new_shard(self, founder: str) -> Topology:
        """Returns the next epoch's topology, which has one more shard, without slots, on the node `founder`."""
        return self._with_shards((*self.shards, Shard(len(self.shards), (), (founder,))))

    def with_slots_moved(self, slots: Iterable[int], source: int, target: int) -> Topology:
        """Returns the next epoch's topology, in which these slots of shard `source` belong to shard `target`."""
        table = list(self.slots)
        for slot in slots:
            table[slot] = target
        tokens = ring.tokens_for(table, len(self.shards))
        return self._with_shards(
            Shard(
                each.id,
                tokens[each.id],
                each.replicas,
                self.epoch + 1 if each.id in (source, target) else each.slot_epoch,
            )
            for each in self.shards
        )

    def _with_shards(self, shards: Iterable[Shard]) -> Topology:
        return Topology(self.epoch + 1, self.cluster_id, self.nodes, tuple(shards))

    @cached_property
    def live_shards(self) -> tuple[Shard, ...]:
        """The shards that have not been removed."""
        return tuple(shard for shard in self.shards if not shard.is_removed)

    @cached_property
    def owning_shards(self) -> tuple[Shard, ...]:
        """The shards that own slots."""
        return tuple(shard for shard in self.shards if shard.tokens)

    @cached_property
    def slots(self) -> tuple[int, ...]:
        """The shard of each of the 16384 slots. Code that needs it for every command should keep a reference."""
        return ring.owners([shard.tokens for shard in self.shards])

    @cached_property
    def arc_ends(self) -> tuple[int, ...]:
        """All tokens and the last slot, in ascending order. The owner can change only after one of these slots."""
        return tuple(sorted({SLOTS - 1}.union(*(shard.tokens for shard in self.shards))))

    @cached_property
    def _nodes_by_id(self) -> dict[str, Node]:
        return {node.id: node for node in self.nodes}

    @cached_property
    def _ranges(self) -> tuple[tuple[tuple[int, int], ...], ...]:
        slots = self.slots
        found: list[list[tuple[int, int]]] = [[] for _ in self.shards]
        start = 0
        for last in self.arc_ends:
            if last == SLOTS - 1 or slots[last + 1] != slots[start]:
                found[slots[start]].append((start, last))
                start = last + 1
        return tuple(tuple(own) for own in found)

    def ranges(self, shard: int) -> tuple[tuple[int, int], ...]:
        """Returns a shard's slots as ascending inclusive ranges (first, last), as CLUSTER SLOTS shows them."""
        return self._ranges[shard]

    def slot_count(self, shard: int) -> int:
        return sum(last - first + 1 for first, last in self._ranges[shard])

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

    def shards_in(self, fingerprint: str, zones: Mapping[str, str] | None = None, replicas: int = 0) -> int | None:
        """Returns the shard count with which this topology would have the hash `fingerprint`, or None if there is none.

        `zones` are those with which this topology was built. `replicas` replaces its number of replicas.
        """
        replicas = replicas or len(self.shards[0].replicas)
        for shards in range(1, ring.SHARDS_MAX + 1):
            other = self.build(self.nodes, shards, replicas, cluster_id=self.cluster_id, epoch=self.epoch, zones=zones)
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


def _in_order(nodes: Iterable[Node]) -> tuple[Node, ...]:
    return tuple(sorted(nodes, key=lambda node: _natural(node.id)))


def _natural(text: str) -> list[tuple[int, str]]:
    """Returns a sort key that puts n2 before n10."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"([0-9]+)", text)] + [(-2, text)]


def _place_replicas(nodes: Sequence[Node], zones: Sequence[str], shards: int, replicas: int) -> list[tuple[str, ...]]:
    """Returns the node ids of each shard's replicas. `zones[i]` is the zone of `nodes[i]`.

    With n nodes, shard i prefers node i modulo n as its leader. Each follower is chosen by three criteria in turn: it
    shares no zone with the shard's other replicas, it holds the fewest replicas so far, and it is next in a rotation
    that shifts after every n shards.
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
            used = {zones[i] for i in chosen}
            rest = [i for i in range(count) if i not in chosen]
            best = min(rest, key=lambda i: (zones[i] in used, held[i], (i - leader - shift) % count))
            chosen.append(best)
            held[best] += 1
        placed.append(tuple(nodes[i].id for i in chosen))
    return placed


def precedes(node: str, other: str) -> bool:
    """Returns whether the id `node` comes before `other` in the order of `Topology.nodes`."""
    return _natural(node) < _natural(other)
