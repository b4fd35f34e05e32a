"""Routing: which shard owns a key, and which node a client of the cluster view should use for a shard."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.cluster.topology import Shard, Topology
from respkv.commands.core.fanout import FanOut, Part
from respkv.commands.core.table import Spec
from respkv.keyspace.system import check_keys
from respkv.reply import RespError
from respkv.server.session.session import Session
from respkv.shard.handle import ShardHandle


class SlotRouter:
    """Owns the node's topology and the tables that are derived from it.

    Args:
        node: the ID of this node.
        handles: the handle of every shard, indexed by shard ID.
        links: the IDs of the nodes that this node is currently connected to.
        moved: builds the MOVED error for a slot, a node and a client.

    Attributes:
        shard_of_slot, handle_of_slot: lookup tables, exposed for loops that cannot afford a call per key.
        only_handle: the handle of the only shard, or None if there are several. It saves hashing the key.
    """

    def __init__(
        self,
        topology: Topology,
        node: str,
        handles: Sequence[ShardHandle],
        links: Container[str],
        moved: Callable[[int, str, Session], RespError],
    ) -> None:
        self.topology = topology
        self.node = node
        self.handles = list(handles)
        self.shard_of_slot = bytes(topology.slots)  # compact enough to stay in the CPU cache
        self.handle_of_slot = tuple(self.handles[shard] for shard in topology.slots)
        self.only_handle = self.handles[0] if len(self.handles) == 1 else None
        self._links = links
        self._moved = moved

    # -- keys to shards

    def shard_of(self, key: bytes) -> int:
        """Returns the ID of the shard that owns `key`."""
        return self.shard_of_slot[slot_of(key)]

    def handle_of(self, key: bytes) -> ShardHandle:
        """Returns the handle of the shard that owns `key`."""
        return self.handle_of_slot[slot_of(key)]

    def common_shard(self, session: Session, keys: Sequence[bytes], *, any_slot: bool) -> ShardHandle | None:
        """Returns the shard that owns all of `keys`, or None if they are on several shards.

        Raises CROSSSLOT for keys in several slots, unless the client uses the standalone view and either `any_slot` is
        true or there is only one shard. Two slots that happen to share a shard are no exception, because the result
        would then depend on slot placement.
        """
        slots = {slot_of(key) for key in keys}
        if len(slots) > 1 and (session.cluster_view or not (any_slot or self.only_handle is not None)):
            raise errors.cross_slot()
        handles = {self.handle_of_slot[slot] for slot in slots}
        return handles.pop() if len(handles) == 1 else None

    def owning_shard(self, session: Session, keys: Sequence[bytes], *, any_slot: bool = True) -> ShardHandle:
        """Validates `keys` and returns the one shard that owns them all. Raises CROSSSLOT and MOVED.

        If `any_slot` is false, the keys must share a slot unless there is only one shard. The cluster view always
        requires that.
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
        if not session.cluster_view:
            return self.handles
        shards = self.topology.shards_of(self.node)
        owned = [self.handles[shard.id] for shard in shards if self.owner(shard) == self.node]
        return owned or (self.handles if spec.group == "scripting" else [])

    def split(self, strategy: FanOut, args: list[bytes], targets: Sequence[ShardHandle]) -> list[Part]:
        """Splits a fan-out command into one part for each of the `targets` that it involves."""
        return strategy.split(args, slot_of, self.topology.slots, [handle.shard for handle in targets])

    # -- shards to nodes

    def is_reachable(self, node: str) -> bool:
        """Returns whether `node` is this node or is connected to it."""
        return node == self.node or node in self._links

    def reachable_leader(self, shard: Shard) -> str | None:
        """Returns the shard's leader, or None if it is unknown or not reachable from this node."""
        leader = self.handles[shard.id].leader()
        return leader[0] if leader is not None and self.is_reachable(leader[0]) else None

    def owner(self, shard: Shard) -> str:
        """Returns the node that clients of the cluster view should use for a shard.

        This is the leader. While no leader is reachable, it is a replica where a command can wait for the next one.
        """
        leader = self.reachable_leader(shard)
        if leader is not None:
            return leader
        if self.node in shard.replicas:
            return self.node
        return next((name for name in shard.replicas if name in self._links), shard.replicas[0])

    def check_owner(self, session: Session, slot: int) -> None:
        """Raises MOVED if clients of the cluster view should use another node for `slot`."""
        owner = self.owner(self.topology.shards[self.shard_of_slot[slot]])
        if owner != self.node:
            raise self._moved(slot, owner, session)
