"""Routing: which shard owns a key, and which node a Redis Cluster client should use for a shard.

A shard is a Raft group that owns a set of hash slots. In the *standalone view* (`port`), a node acts as a single
Redis server and serves every key. In the *cluster view* (`cluster-port`), it acts as a Redis Cluster node. A *handle*
submits this node's commands to a shard, whichever node leads it. The *cluster version* selects the peer protocol and
disk formats; version 1 has no cross-shard transactions.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Container, Sequence
from operator import itemgetter

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.cluster.topology import Shard, Topology
from respkv.commands.core.fanout import FanOut, Part
from respkv.commands.core.table import Spec
from respkv.keyspace.system import check_keys
from respkv.reply import RespError
from respkv.server.session.session import Session
from respkv.shard.cross_shard.ownership import Ownership
from respkv.shard.handle import ShardHandle


class SlotRouter:
    """Holds the current topology (the nodes, and each shard's slots and replicas) and lookup tables derived from it.

    Args:
        node: the ID of this node.
        handles: this node's interface to each shard, indexed by shard ID. The caller extends it before `follow`.
        links: the IDs of the nodes that this node is currently connected to.
        moved: builds the MOVED error for a slot, a node and a client.
        has_transactions: returns whether the cluster version allows cross-shard transactions, or is about to.

    Attributes:
        shard_of_slot, handle_of_slot: lookup tables, exposed for loops that cannot afford a call per key. `follow`
            replaces them, so no reference may be kept from one loop iteration to the next.
        only_handle: the handle of the only shard, or None if there are several. It saves hashing the key.
        owning_handles: the handles of the shards that own slots, to which commands on the whole keyspace apply.
    """

    def __init__(
        self,
        topology: Topology,
        node: str,
        handles: Sequence[ShardHandle],
        links: Container[str],
        moved: Callable[[int, str, Session], RespError],
        has_transactions: Callable[[], bool] = lambda: False,
    ) -> None:
        self.node = node
        self.handles = handles
        self.has_transactions = has_transactions
        self._links = links
        self._moved = moved
        self._slots: tuple[int, ...] = ()
        self.follow(topology)

    def follow(self, topology: Topology) -> None:
        """Switches all lookup tables to `topology`."""
        self.topology = topology
        self._node_ids = frozenset(node.id for node in topology.nodes)
        if topology.slots != self._slots:
            self._slots = topology.slots
            self.shard_of_slot = array("H", topology.slots)  # compact enough to stay in the CPU cache
            self.handle_of_slot: tuple[ShardHandle, ...] = itemgetter(*topology.slots)(self.handles)
        owning = tuple(shard.id for shard in topology.owning_shards)
        self.only_handle = self.handles[0] if len(topology.live_shards) == 1 else None
        self.owning_handles = [self.handles[shard] for shard in owning]
        self.ownership = Ownership(self.shard_of_slot, owning)

    # -- keys to shards

    def shard_of(self, key: bytes) -> int:
        """Returns the ID of the shard that owns `key`."""
        return 0 if self.only_handle is not None else self.shard_of_slot[slot_of(key)]

    def handle_of(self, key: bytes) -> ShardHandle:
        """Returns the handle of the shard that owns `key`."""
        return self.only_handle or self.handle_of_slot[slot_of(key)]

    def may_span(self, session: Session) -> bool:
        """Returns whether there are several shards and this client may use cross-shard transactions."""
        return self.only_handle is None and not session.cluster_view and self.has_transactions()

    def common_shard(self, session: Session, keys: Sequence[bytes], *, any_slot: bool) -> ShardHandle | None:
        """Returns the shard that owns all of `keys`, or None if they are on several shards.

        Raises CROSSSLOT for keys in several slots in the cluster view. In the standalone view it does so only at
        cluster version 1, and not if `any_slot` is true or there is only one shard. The error is raised even if the
        slots happen to belong to one shard, so that the result does not depend on how slots are assigned to shards.
        """
        if self.only_handle is not None and not session.cluster_view:
            return self.only_handle
        slots = set(map(slot_of, keys))
        if len(slots) == 1:
            return self.handle_of_slot[slots.pop()]
        if session.cluster_view or not (any_slot or self.has_transactions()):
            raise errors.cross_slot()
        handles = {self.handle_of_slot[slot] for slot in slots}
        return handles.pop() if len(handles) == 1 else None

    def owning_shard(self, session: Session, keys: Sequence[bytes], *, any_slot: bool = True) -> ShardHandle:
        """Validates `keys` and returns the one shard that owns them all.

        Raises CROSSSLOT if the keys are on several shards or `common_shard` refuses them, and MOVED if a client of the
        cluster view must use another node. `any_slot` is as for `common_shard`.
        """
        check_keys(keys)
        handle = self.common_shard(session, keys, any_slot=any_slot)
        if handle is None:
            raise errors.cross_slot()
        if session.cluster_view:
            self.check_owner(session, slot_of(keys[0]))
        return handle

    def keyless_targets(self, session: Session, spec: Spec) -> list[ShardHandle]:
        """Returns the shards that a command without keys, such as DBSIZE, applies to.

        These are all shards in the standalone view, and the shards that this node is the `owner` of in the cluster
        view. If it owns none, scripting commands still apply to all shards, because every node knows the scripts.
        """
        handles = self.owning_handles
        if not session.cluster_view:
            return handles
        owned = [handle for handle in handles if self.owner(self.topology.shards[handle.shard]) == self.node]
        return owned or (handles if spec.group == "scripting" else [])

    def split(self, strategy: FanOut, args: list[bytes], targets: Sequence[ShardHandle]) -> list[Part]:
        """Splits a command such as MGET or DBSIZE into one command for each shard in `targets` that it involves."""
        return strategy.split(args, slot_of, self.topology.slots, [handle.shard for handle in targets])

    # -- shards to nodes

    def is_reachable(self, node: str) -> bool:
        """Returns whether `node` is in the topology, and is this node or is connected to it."""
        return (node == self.node or node in self._links) and node in self._node_ids

    def reachable_leader(self, shard: Shard) -> str | None:
        """Returns the shard's leader, or None if it is unknown or not reachable from this node."""
        leader = self.handles[shard.id].leader()
        return leader[0] if leader is not None and self.is_reachable(leader[0]) else None

    def owner(self, shard: Shard) -> str:
        """Returns the node that clients of the cluster view should use for a shard.

        This is the leader. While no leader is reachable, it is a node with a replica, where a command can wait for the
        election.
        """
        leader = self.reachable_leader(shard)
        if leader is not None:
            return leader
        if self.handles[shard.id].leadership.follows_log:
            return self.node
        return next((name for name in shard.replicas if name in self._links), shard.replicas[0])

    def nodes_of(self, shard: Shard) -> tuple[str, ...]:
        """Returns the nodes that hold a shard's replicas, and its `owner`.

        During a membership change, the owner may be a leader that the topology no longer lists as a replica.
        """
        return tuple(dict.fromkeys((*shard.replicas, self.owner(shard))))

    def is_loading(self, shard: Shard, node: str) -> bool:
        """Returns whether the replica on `node` is known to be missing, or to be still copying the shard's data."""
        handle = self.handles[shard.id]
        group = handle.group
        if node == self.node:
            return group is None or not group.votes or node not in group.configuration.voters
        if group is None or not handle.leadership.follows_log:  # only voters know the state of the other replicas
            return False
        return node in group.learners or node not in group.configuration.voters

    def check_owner(self, session: Session, slot: int) -> None:
        """Raises MOVED if clients of the cluster view should use another node for `slot`."""
        owner = self.owner(self.topology.shards[self.shard_of_slot[slot]])
        if owner != self.node:
            raise self._moved(slot, owner, session)
