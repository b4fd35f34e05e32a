"""The INFO fields and Prometheus counters of slot migrations."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from respkv.control.migration.stats import MigrationStats

if TYPE_CHECKING:  # prometheus_client is imported only if metrics are enabled
    from respkv.server.metrics.prometheus import Metrics

_COUNTERS: Final[tuple[tuple[str, str, Callable[[MigrationStats], float]], ...]] = (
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


def migration_fields(stats: MigrationStats) -> dict[str, object]:
    """Returns the `migration_*` INFO fields."""
    return {f"migration_{name}": read(stats) for name, _, read in _COUNTERS}


def register_migration_counters(metrics: Metrics, stats: MigrationStats) -> None:
    for name, about, read in _COUNTERS:
        metrics.register(f"migration_{name}_total", about, partial(read, stats), kind="counter")
