"""The shard replicas that this node holds."""

from __future__ import annotations

from collections.abc import Sequence

from respkv.keyspace.system import BUCKETS, DATABASES_MAX, buckets_of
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


def used_databases(replicas: Sequence[Replica]) -> list[int]:
    """Returns the numbers of the databases in which one of `replicas` stores a key."""

    def has_keys(buckets: range) -> bool:
        return any(replica.engine.key_count(buckets) for replica in replicas)

    end = DATABASES_MAX if has_keys(range(buckets_of(1).start, BUCKETS)) else 1  # most programs only use database 0
    return [number for number in range(end) if has_keys(buckets_of(number))]
