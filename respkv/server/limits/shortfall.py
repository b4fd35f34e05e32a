"""Detects that eviction will not bring a node back within its limits, although it finds victims.

There are two such *shortfalls*. Under a `volatile` policy, all keys with an expiry may together be smaller than the
excess; new ones may keep arriving, so that there is always a victim. Under any policy, keys may arrive faster than they
are evicted. A node judges both from its own replicas, wherever their leaders are.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import Final

from respkv.keyspace.values import ColdRead
from respkv.keyspace.victims import candidate_count, volatile_bytes
from respkv.server.limits.usage_limit import UsageLimit
from respkv.shard.replica.replica import Replica
from respkv.storage.errors import Damaged

_SAMPLE_SIZES: Final = (64, 2000)  # per shard; in a cache with room to make, the first few keys decide
BACKLOG_KEYS: Final = 25_000  # per shard; what five polls can evict


class Shortfall:
    """Judges the eviction in this node's `replicas`."""

    def __init__(self, replicas: Sequence[Replica], rng: random.Random) -> None:
        self._replicas = replicas
        self._rng = rng
        self._keys_min: int | None = None  # the fewest keys since the excess has been above `BACKLOG_KEYS`

    def poll(self, policy: str, memory: UsageLimit, data: UsageLimit) -> bool:
        """Returns whether there is a shortfall."""
        if self._is_outpaced(max(limit.over_bytes / max(1, limit.used_bytes) for limit in (memory, data))):
            return True
        if not policy.startswith("volatile") or not (memory.over_bytes or data.over_bytes):
            return False
        try:
            return not any(self._can_free(memory.over_bytes, data.over_bytes, size) for size in _SAMPLE_SIZES)
        except (ColdRead, Damaged):  # not a key that has just arrived, so its eviction is progress
            return False

    def _is_outpaced(self, over_fraction: float) -> bool:
        """Whether a backlog of keys to evict is growing. One that shrinks, as after a limit was lowered, is none."""
        keys, backlog_max = sum(len(each.engine) for each in self._replicas), BACKLOG_KEYS * len(self._replicas)
        if keys * over_fraction <= backlog_max:
            self._keys_min = None
            return False
        self._keys_min = min(keys, self._keys_min or keys)
        return keys > self._keys_min + backlog_max

    def _can_free(self, memory_bytes: float, data_bytes: float, sample_size: int) -> bool:
        for memory_freed, data_freed in self._evictable_bytes(sample_size):
            memory_bytes, data_bytes = memory_bytes - memory_freed, data_bytes - data_freed
            if memory_bytes <= 0 and data_bytes <= 0:
                return True
        return False

    def _evictable_bytes(self, sample_size: int) -> Iterator[tuple[float, float]]:
        for replica in self._replicas:
            db, indexes = replica.machine.db, replica.machine.indexes
            if documents := max((len(indexer.index) for indexer in indexes.started), default=0):
                yield indexes.memory_bytes * min(1, candidate_count(db, "volatile") / documents), 0
            yield from volatile_bytes(db, sample_size, self._rng)
