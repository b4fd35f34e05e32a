"""Compares the usage of a node's shards with a limit, and divides the excess between them."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from respkv.net.schema import Count
from respkv.server.limits.victim_quotas import Quota

_HEADROOM_DIVISOR: Final = 10  # at most this fraction of a limit is freed for expected growth


class Share(NamedTuple):
    """The bytes that one shard contributes to `maxmemory` or `max-data-bytes`, and how many of them it must free."""

    held_bytes: Count
    excess_bytes: Count

    def victim_count(self, key_count: int, key_bytes_min: int) -> int:
        """Returns how many keys of average size must be evicted to free `excess_bytes`."""
        return -(-self.excess_bytes // max(key_bytes_min, self.held_bytes // max(1, key_count)))


class UsageLimit:
    """`maxmemory` or `max-data-bytes`, with the usage of each local shard. A `limit_bytes` of 0 disables it.

    `fixed_bytes` is usage that belongs to no shard, and `pending_bytes` is usage that is about to be freed.
    """

    def __init__(self, limit_bytes: int = 0, fixed_bytes: int = 0) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = self.pending_bytes = 0
        self._fixed_bytes = fixed_bytes
        self._by_shard: dict[int, int] = {}
        self._growth_bytes = 0  # since the previous poll; it is expected to continue

    @property
    def is_exceeded(self) -> bool:
        return 0 < self.limit_bytes < self.used_bytes

    def update(self, by_shard: dict[int, int]) -> None:
        used_bytes = sum(by_shard.values()) + self._fixed_bytes
        self._growth_bytes = max(0, used_bytes - self.used_bytes) if self._by_shard else 0
        self._by_shard, self.used_bytes = by_shard, used_bytes

    @property
    def over_bytes(self) -> int:
        """How far the usage is above the limit, without what is about to be freed."""
        return max(0, self.used_bytes - self.pending_bytes - self.limit_bytes) if self.limit_bytes else 0

    @property
    def excess_bytes(self) -> int:
        """What the node must free, including the growth that is expected before the next poll."""
        if not (over_bytes := self.over_bytes):
            return 0
        # A measurement can jump, for example when a replica is loaded. The cap keeps that from emptying the shard.
        return over_bytes + min(self._growth_bytes, self.limit_bytes // _HEADROOM_DIVISOR)

    def share_of(self, shard: int, quotas: dict[int, Quota]) -> Share:
        weights = {each: self._by_shard.get(each, 0) * quota.fraction for each, quota in quotas.items()}
        if not weights.get(shard):
            return Share(0, 0)
        return Share(self._by_shard[shard], math.ceil(self.excess_bytes * weights[shard] / sum(weights.values())))
