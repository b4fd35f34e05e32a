"""The INFO fields and Prometheus counters of cross-shard transactions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from respkv.shard.cross_shard.stats import CrossShardStats

if TYPE_CHECKING:  # prometheus_client is imported only if metrics are enabled
    from respkv.server.metrics.prometheus import Metrics

_COUNTERS: Final[tuple[tuple[str, str, Callable[[CrossShardStats], float]], ...]] = (
    ("commands", "Commands of this node's clients that used several shards.", lambda stats: stats.commands),
    ("rounds", "Two-phase commits that this node coordinated and committed.", lambda stats: stats.rounds),
    ("aborts", "Two-phase commits that this node coordinated and aborted.", lambda stats: stats.aborts),
    (
        "lock_waits",
        "Commands that waited for a two-phase commit to release a shard that this node leads.",
        lambda stats: stats.lock_waits,
    ),
    (
        "locked_seconds",
        "Time for which two-phase commits held the shards that this node leads, other than shard 0.",
        lambda stats: round(stats.locked_s, 6),
    ),
)


def cross_shard_fields(stats: CrossShardStats, all_commands: int) -> dict[str, object]:
    """Returns the `cross_shard_*` INFO fields. `all_commands` is the node's total number of commands."""
    # A transaction that spans CONFIG RESETSTAT is counted in `stats` alone, so the ratio could exceed 1.
    share = stats.commands / max(all_commands, stats.commands, 1)
    counters: dict[str, object] = {f"cross_shard_{name}": read(stats) for name, _, read in _COUNTERS}
    return counters | {"cross_shard_share": f"{share:.4f}"}


def register_cross_shard_counters(metrics: Metrics, stats: CrossShardStats) -> None:
    for name, about, read in _COUNTERS:
        metrics.register(f"cross_shard_{name}_total", about, partial(read, stats), kind="counter")
