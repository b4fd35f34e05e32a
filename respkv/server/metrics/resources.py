"""The Prometheus metrics of a node's memory and CPU time."""

from __future__ import annotations

import resource

from respkv.server.limits.eviction import NO_EVICTION
from respkv.server.metrics.prometheus import Metrics
from respkv.server.metrics.sources import MetricSources
from respkv.system.memory import process_memory, usable_bytes


def register_resource_metrics(metrics: Metrics, sources: MetricSources) -> None:
    # prometheus_client's ProcessCollector works only on Linux, and lists every file descriptor at each scrape.
    metrics.register("cpu_seconds_total", "User and system CPU time.", _cpu_s, kind="counter", prefix="process")
    metrics.register("resident_memory_bytes", "Resident set size.", lambda: process_memory().resident, prefix="process")
    metrics.register("memory_used_bytes", "Resident set size without mapped files.", lambda: process_memory().used)
    metrics.register("memory_limit_bytes", "Memory limit of the cgroup, or else the machine's memory.", usable_bytes)
    metrics.register(
        "maxmemory_bytes", "The option maxmemory; 0 means no limit.", lambda: sources.config.config.maxmemory_bytes
    )
    metrics.register(
        "maxmemory_used_bytes",
        "The usage that was last compared with maxmemory; 0 without that limit.",
        lambda: sources.evictor.maxmemory_used_bytes,
    )
    metrics.register(
        "eviction_enabled",
        "1 unless maxmemory-policy is noeviction.",
        lambda: int(sources.config.config.maxmemory_policy != NO_EVICTION),
    )


def _cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime
