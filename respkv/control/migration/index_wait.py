"""Delays a handover that would keep search queries waiting.

That is so until the target's replicas have indexed the staged keys. It is also so while a query runs that an earlier
handover has started again: one that takes longer than a migration would otherwise end only with the whole change.
"""

from __future__ import annotations

from typing import Final

import structlog

from respkv.cluster.map import Migration
from respkv.cluster.reports import ReportView

log = structlog.get_logger()

SAMPLE_EVERY_S: Final = 10.0
SETBACKS_MAX: Final = 3
"""The wait ends after this many samples without progress, because indexing is stuck or the writes outpace it."""


class IndexWait:
    """The coordinator's wait for one migration at a time."""

    def __init__(self) -> None:
        self._migration = self._left = self._setbacks = 0
        self._sampled_at = 0.0

    def reason(self, migration: Migration, view: ReportView, now: float) -> str:
        """Returns why the handover should wait, or "" if it should not."""
        keys = {node: each.unindexed_keys for node, each in view.reports.items() if each.unindexed_keys}
        queries = {node: each.restarted_queries for node, each in view.reports.items() if each.restarted_queries}
        if not (keys or queries):
            return ""
        left, nodes = sum(keys.values()) + sum(queries.values()), ", ".join(sorted(keys or queries))
        if migration.id != self._migration:
            self._migration, self._left, self._setbacks, self._sampled_at = migration.id, left, 0, now
        elif self._setbacks < SETBACKS_MAX and now >= self._sampled_at + SAMPLE_EVERY_S:
            self._setbacks += left >= self._left
            self._left, self._sampled_at = left, now
            if self._setbacks == SETBACKS_MAX:
                log.warning("index_wait_abandoned", migration=migration.id, shard=migration.target, nodes=nodes)
        if self._setbacks == SETBACKS_MAX:
            return ""
        what = f"shard {migration.target} is indexing the copied keys" if keys else "a slow search query is running"
        return f"{what} on {nodes}"
