"""A node's counters for cross-shard transactions."""

from __future__ import annotations

from dataclasses import dataclass, fields


@dataclass(slots=True)
class CrossShardStats:
    """What a node has counted since it started, or since CONFIG RESETSTAT."""

    # For this node's clients:
    commands: int = 0
    """The commands that used several shards, or were part of a transaction that did. A script counts as one."""
    # As the coordinator:
    rounds: int = 0
    """The rounds that committed, or ended as reads."""
    aborts: int = 0
    """The rounds that were aborted. Their transactions are retried, or fail with nothing applied."""
    direct_calls: int = 0
    """The requests of scripts that a participant on this node has answered in a direct call."""
    # As a participant:
    lock_waits: int = 0
    """The commands that had to wait for a round to release their shard or key."""
    locked_s: float = 0.0
    """The total time for which rounds have reserved the shards that this node leads."""

    def reset(self) -> None:
        for counter in fields(self):
            setattr(self, counter.name, counter.default)
