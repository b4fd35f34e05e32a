"""Delays a handover until the target's replicas have indexed the staged keys, for which queries would have to wait."""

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
        self._migration = self._keys = self._setbacks = 0
        self._sampled_at = 0.0

    def reason(self, migration: Migration, view: ReportView, now: float) -> str:
        """Returns why the handover should wait, or "" if it should not."""
        behind = {node: report.unindexed_keys for node, report in view.reports.items() if report.unindexed_keys}
        if not behind:
            return ""
        keys, nodes = sum(behind.values()), ", ".join(sorted(behind))
        if migration.id != self._migration:
            self._migration, self._keys, self._setbacks, self._sampled_at = migration.id, keys, 0, now
        elif self._setbacks < SETBACKS_MAX and now >= self._sampled_at + SAMPLE_EVERY_S:
            self._setbacks += keys >= self._keys
            self._keys, self._sampled_at = keys, now
            if self._setbacks == SETBACKS_MAX:
                log.warning("index_wait_abandoned", migration=migration.id, shard=migration.target, nodes=nodes)
        if self._setbacks == SETBACKS_MAX:
            return ""
        return f"shard {migration.target} is indexing the copied keys on {nodes}"
