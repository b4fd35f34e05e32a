"""The connection limit: lowers `maxclients` when data files use up the process's file descriptors.

The limit never exceeds the configured value, and returns to it when compaction merges the files. When data files need
nearly all descriptors, writes that add data are refused.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from typing import Final

import structlog

from respkv.commands.core.table import Growth
from respkv.config import Config, Live
from respkv.replies import errors
from respkv.server.limits import fd_budget
from respkv.shard.pipeline.batching.admission import Restriction
from respkv.shard.replica.replica import Replica

log = structlog.get_logger()

_FULL: Final = Restriction(errors.misconf("more data files need a higher 'ulimit -n'"), Growth.ADDS)


def warn_if_reduced(configured: int, budget: int) -> None:
    """Logs a warning if a starting node has descriptors for only `budget` of the `configured` connections."""
    if budget < configured:
        counts = {"wanted": configured, "maxclients": budget, "open_files_max": fd_budget.allowed()}
        log.warning("maxclients_reduced", **counts, hint="increase 'ulimit -n'")


class ConnectionLimit:
    """Adjusts one node's `maxclients` to the number of data files in its `replicas`, which may change in place.

    `count_nodes` returns the current size of the cluster, or 0 to use the size in the configuration.

    Attributes:
        budget: the connections for which descriptors were available at the last poll, whatever `maxclients` is.
        pending_max: the limit for the peer port and for the metrics port at the last poll.
    """

    def __init__(self, live: Live, replicas: Collection[Replica], count_nodes: Callable[[], int] = lambda: 0) -> None:
        self._live = live
        self._replicas = replicas
        self._count_nodes = count_nodes
        self._configured = self._effective = live.config.maxclients
        self._full = False
        live.guard(self._check)
        live.watch(self._on_config_change)
        self.poll()
        warn_if_reduced(self._configured, self.budget)

    def poll(self) -> None:
        """Recomputes the limit. Call several times per second, as data files are created and merged."""
        config, data_files, nodes = self._live.config, self._count_data_files(), self._count_nodes()
        self.budget = fd_budget.clients_max(config, data_files, nodes)
        self.pending_max = fd_budget.pending_max(config, data_files, nodes)
        limit = min(self._configured, self.budget)
        if limit != config.maxclients:
            self._effective = limit
            self._live.adapt(dataclasses.replace(config, maxclients=limit))
        full = not fd_budget.has_capacity(config, data_files, nodes)
        if full is not self._full:
            self._full = full
            log.warning("too_many_data_files" if full else "data_files_have_room_again", data_files=data_files)
        for replica in self._replicas:
            replica.handle.admission.refuse("files", _FULL if full else None)

    def _count_data_files(self) -> int:
        return sum(replica.engine.file_count for replica in self._replicas)

    def _on_config_change(self, config: Config) -> None:
        if config.maxclients != self._effective:
            self._configured = self._effective = config.maxclients

    def _check(self, config: Config) -> None:
        if config.maxclients > self._live.config.maxclients:
            fd_budget.check_maxclients(config, self._count_data_files(), self._count_nodes())
