"""The INFO fields and Prometheus metrics of a node that is short of a resource (`respkv.server.limits.degradation`)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from respkv.cluster.reports import Report
from respkv.server.limits.degradation import CAUSES
from respkv.server.metrics.sources import MetricSources
from respkv.shard.replica.replica import Replica

if TYPE_CHECKING:
    from respkv.server.metrics.prometheus import Metrics


def shortage_fields(sources: MetricSources) -> dict[str, Any]:
    """Returns the fields for `INFO respkv`. `disk_free_bytes` is empty if it is unknown."""
    report, free_bytes = _own_report(sources), _free_bytes(sources)
    is_restricted = any(replica.handle.admission.restriction is not None for replica in sources.replicas)
    return {
        "writes_refused": int(is_restricted or (report.shortages not in ((), ("reads",)) and bool(sources.replicas))),
        "degraded": "+".join(report.shortages),
        "degraded_reason": report.no_room,
        "disk_free_bytes": "" if math.isnan(free_bytes) else free_bytes,
        "disk_headroom_bytes": sources.config.config.disk_headroom_bytes,
    }


def rejecting_resources(replica: Replica) -> list[str]:
    """Returns the resources for lack of which the replica's node rejects writes to its shard."""
    return [resource for resource in CAUSES if replica.handle.admission.restrictions.get(resource) is not None]


def register_shortage_gauges(metrics: Metrics, sources: MetricSources) -> None:
    def by_resource() -> dict[tuple[str, ...], int]:
        shortages = _own_report(sources).shortages
        return {(resource,): int(resource in shortages) for resource in CAUSES}

    metrics.register("disk_free_bytes", "Free space on the data directory's disk.", lambda: _free_bytes(sources))
    metrics.register(
        "disk_headroom_bytes",
        "Free space below which the node is degraded.",
        lambda: sources.config.config.disk_headroom_bytes,
    )
    metrics.register("degraded", "1 if this node is short of the resource.", by_resource, labels=("resource",))


def _own_report(sources: MetricSources) -> Report:
    return sources.changes.view().reports.get(sources.node, Report())


def _free_bytes(sources: MetricSources) -> float:
    try:
        return sources.disk.free_bytes(sources.config.config.dir)
    except OSError:  # the other values must still be served
        return math.nan
