"""Holds the snapshots of a cut, for `respkv export`.

A cut is taken by a cross-shard transaction, in which each shard's leader takes a snapshot of its applied state. The
transaction is a two-phase commit that locks every shard: none applies a write between its snapshot and the
transaction's commit, so the snapshots are consistent. Each snapshot stays on its node until the exporting client claims
it.
"""

from __future__ import annotations

import random
from typing import Final

from respkv.shard.cross_shard.messages import TICK_INTERVAL_S
from respkv.storage.engine import Reader, Snapshot

CLAIM_S: Final = 30.0
"""A snapshot that has not been claimed after this long is released."""
UNCLAIMED_MAX: Final = 8
"""The maximum number of unclaimed snapshots per shard on a node. Each keeps all of the shard's data files open."""


class Cuts:
    """The unclaimed snapshots on the node `node`."""

    def __init__(self, node: str) -> None:
        self.node = node
        self._snapshots: dict[tuple[int, int], tuple[Snapshot, int]] = {}  # with the tick at which it is released
        self._ticks = 0

    def take(self, shard: int, engine: Reader) -> int:
        """Snapshots `engine`, the storage of `shard`, and returns the token for `claim`. Raises OSError."""
        unclaimed = [name for name in self._snapshots if name[0] == shard]
        if len(unclaimed) >= UNCLAIMED_MAX:
            self._snapshots.pop(unclaimed[0])[0].close()
        token = random.getrandbits(62)
        self._snapshots[shard, token] = engine.snapshot(), self._ticks + round(CLAIM_S / TICK_INTERVAL_S)
        return token

    def claim(self, shard: int, token: int) -> Snapshot | None:
        """Returns a snapshot, which the caller must close. None if it is unknown, already claimed or released."""
        found = self._snapshots.pop((shard, token), None)
        return None if found is None else found[0]

    def tick(self) -> None:
        """Releases the snapshots that nobody has claimed in time."""
        self._ticks += 1
        for name in [name for name, (_, until) in self._snapshots.items() if until <= self._ticks]:
            self._snapshots.pop(name)[0].close()

    def close(self) -> None:
        """Releases all unclaimed snapshots."""
        while self._snapshots:
            self._snapshots.popitem()[1][0].close()
