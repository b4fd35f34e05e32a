"""The counters of cross-shard transactions and slot migrations, which are both INFO fields and Prometheus metrics."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from respkv.control.migration.stats import MigrationStats
from respkv.shard.cross_shard.stats import CrossShardStats

if TYPE_CHECKING:  # prometheus_client is imported only if metrics are enabled
    from respkv.server.metrics.prometheus import Metrics

_Stats = TypeVar("_Stats")


class Counters(Generic[_Stats]):
    """Counters whose names share a prefix. Each is a name, a help text, and a function that reads its value."""

    def __init__(self, prefix: str, *counters: tuple[str, str, Callable[[_Stats], float]]) -> None:
        self._counters = [(f"{prefix}_{name}", about, read) for name, about, read in counters]

    def info_fields(self, stats: _Stats) -> dict[str, object]:
        return {name: read(stats) for name, _, read in self._counters}

    def register(self, metrics: Metrics, stats: _Stats) -> None:
        for name, about, read in self._counters:
            metrics.register(f"{name}_total", about, partial(read, stats), kind="counter")


CROSS_SHARD_COUNTERS: Final = Counters[CrossShardStats](
    "cross_shard",
    ("commands", "Commands of this node's clients that used several shards.", lambda stats: stats.commands),
    ("rounds", "Two-phase commits that this node coordinated and committed.", lambda stats: stats.rounds),
    ("aborts", "Two-phase commits that this node coordinated and aborted.", lambda stats: stats.aborts),
    (
        "direct_calls",
        "Calls of scripts on this node that another shard on this node answered without a message.",
        lambda stats: stats.direct_calls,
    ),
    (
        "lock_waits",
        "Commands that waited for a two-phase commit to release a shard that this node leads.",
        lambda stats: stats.lock_waits,
    ),
    (
        "locked_seconds",
        "Time for which two-phase commits reserved the shards that this node leads, other than shard 0.",
        lambda stats: round(stats.locked_s, 6),
    ),
)
MIGRATION_COUNTERS: Final = Counters[MigrationStats](
    "migration",
    ("handovers", "Slot handovers that this node coordinated and committed.", lambda stats: stats.handovers),
    ("slots_moved", "Slots that those handovers moved.", lambda stats: stats.slots_moved),
    ("keys_moved", "Keys that those handovers moved; an estimate.", lambda stats: stats.keys_moved),
    (
        "handover_retries",
        "Times this node paused all clients for a handover and then postponed it.",
        lambda stats: stats.handover_retries,
    ),
    ("gate_closures", "Times this node's clients were paused for a handover.", lambda stats: stats.gate_closures),
    ("gate_seconds", "Time for which they were paused.", lambda stats: round(stats.gate_s, 6)),
)


def cross_shard_fields(stats: CrossShardStats, all_commands: int) -> dict[str, object]:
    """Returns the `cross_shard_*` INFO fields. `all_commands` is the node's total number of commands."""
    # A transaction that spans CONFIG RESETSTAT is counted in `stats` alone, so the ratio could exceed 1.
    share = stats.commands / max(all_commands, stats.commands, 1)
    return CROSS_SHARD_COUNTERS.info_fields(stats) | {"cross_shard_share": f"{share:.4f}"}
