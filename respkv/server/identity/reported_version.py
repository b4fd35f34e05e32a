"""Chooses the Redis version that a node reports, which also selects the text of doubles.

A shard's leader runs scripts and formats some replies, so all nodes must use one version even while their options
differ. They use the last `redis-version` that all members had. Each node's report has its option, and the coordinator
stores a unanimous value in the cluster map, where it outlasts restarts and the absence of members.

A node does not wait for that map once it has all reports, so a restarted cluster need not elect a leader first.
A single node uses its own option, and so does a founder until the cluster has its first map.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog
from msgspec.structs import replace

from respkv.cluster.map import FIRST_VERSION
from respkv.cluster.map_store import MapStore
from respkv.cluster.reports import Report, ReportView
from respkv.config.live import Live
from respkv.constants.version import REDIS_VERSION
from respkv.control.planning.steps import with_agreed_redis_version

log = structlog.get_logger()


class ReportedVersion:
    """Holds the version in effect, `current`. `view` returns the latest reports."""

    def __init__(self, config: Live, maps: MapStore, view: Callable[[], ReportView]) -> None:
        self._config = config
        self._maps = maps
        self._view = view
        self.current = self._choose()

    def extend_report(self, report: Report) -> Report:
        option = self._config.config.redis_version
        return report if option == REDIS_VERSION else replace(report, redis_version=option)

    def update(self) -> bool:
        """Follows the option, the reports and the map. Returns whether `current` has changed."""
        before, self.current = self.current, self._choose()
        if self.current != before:
            log.info("redis_version_changed", version=self.current)
        return self.current != before

    def _choose(self) -> str:
        cluster_map = self._maps.current
        if cluster_map.version == FIRST_VERSION or len(cluster_map.topology.nodes) == 1:
            return self._config.config.redis_version
        return with_agreed_redis_version(cluster_map, self._view()).redis_version or REDIS_VERSION
