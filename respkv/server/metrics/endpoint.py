"""The HTTP server on `metrics-port`: health probes, the web dashboard, and Prometheus metrics on all other paths."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from respkv.admin.client import Address
from respkv.admin.dashboard import with_dashboard
from respkv.server.metrics.gauges import node_metrics
from respkv.server.metrics.histogram import Histogram
from respkv.server.metrics.probes import with_probes
from respkv.server.metrics.sources import MetricSources

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication


async def serve(sources: MetricSources, fsync_seconds: Histogram) -> Callable[[], None]:
    """Starts the HTTP server in a thread and returns the function that stops it.

    `sources` holds the node's components that are reported on, and `fsync_seconds` the durations of the Raft log's
    syncs. Raises ConfigError if the port cannot be opened.
    """
    config, loop = sources.config.config, asyncio.get_running_loop()

    def routes(metrics: WSGIApplication) -> WSGIApplication:
        dashboard = with_dashboard(
            metrics,
            Address.local(config.bind_addresses[0], config.port),
            is_protected=lambda: sources.access.is_protected,
            has_password=lambda: not sources.access.without_password,
        )
        return with_probes(dashboard, loop, sources.readiness)

    return await node_metrics(sources, fsync_seconds).serve(config.metrics_port, config.bind_addresses, routes)
