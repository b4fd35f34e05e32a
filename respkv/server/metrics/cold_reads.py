"""The INFO fields and Prometheus metrics of a node's cold reads.

Counting every read of an engine would cost each command, so the share relates cold reads to keyspace hits and misses.
Writes and background jobs have cold reads but no such lookups, so the share errs on the high side.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from respkv.system.fetch_pool import FetchPool

if TYPE_CHECKING:
    from respkv.server.metrics.prometheus import Metrics


def cold_read_fields(pool: FetchPool, lookups: int) -> dict[str, object]:
    """Returns the fields for `INFO respkv`. `lookups` is the sum of the keyspace hits and misses."""
    latency = pool.latency
    return {
        "cold_reads": latency.count,
        "cold_reads_blocking": pool.blocking_reads,
        "cold_read_share": f"{min(latency.count, lookups) / max(lookups, 1):.4f}",
        "cold_read_usec": round(latency.sum_seconds * 1e6),
        "cold_read_p50_usec": round(latency.quantile(0.5) * 1e6),
        "cold_read_p99_usec": round(latency.quantile(0.99) * 1e6),
    }


def register_cold_read_metrics(metrics: Metrics, pool: FetchPool) -> None:
    metrics.register_histogram("cold_read_seconds", "Duration of each data read that went to the disk.", pool.latency)
    metrics.register(
        "cold_reads_blocking_total",
        "Data reads that went to the disk and blocked the event loop.",
        lambda: pool.blocking_reads,
        kind="counter",
    )
    metrics.register(
        "hung_reads_total",
        "Data reads that the disk answered after two seconds or more.",
        lambda: pool.hung_reads,
        kind="counter",
    )
