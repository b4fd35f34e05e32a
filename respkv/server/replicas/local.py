"""The shard replicas that this node holds."""

from __future__ import annotations

from respkv.replies import errors
from respkv.shard.replica.replica import Replica


class LocalReplicas(list[Replica]):
    """This node's replicas in shard order. The list is updated in place, so components may keep a reference to it."""

    def of(self, shard: int) -> Replica:
        """Returns this node's replica of a shard. Raises RespError if the node has none."""
        for replica in self:
            if replica.shard.id == shard:
                return replica
        raise errors.generic(f"this node holds no replica of shard {shard}")
