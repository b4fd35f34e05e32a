"""Places for clients: `maxclients` follows what data files leave of the descriptors that the system allows.

It is never more than was asked for, at the start or by CONFIG SET, and comes back to that when files are merged. Where
they need all but a few, writes that add data are refused.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Final

import structlog

from respkv import errors
from respkv.commands.core.table import Growth
from respkv.config import Config, Live
from respkv.server.limits import fd_budget
from respkv.shard.pipeline.admission import Refusal
from respkv.shard.replica.replica import Replica

log = structlog.get_logger()

_FULL: Final = Refusal(errors.misconf("more data files need a higher 'ulimit -n'"), Growth.ADDS)


class Places:
    """Those of one node, which holds `replicas`."""

    def __init__(self, live: Live, replicas: Iterable[Replica]) -> None:
        self._live = live
        self._replicas = list(replicas)
        self._wanted = self._given = live.config.maxclients
        self._full = False
        live.guard(self._check)
        live.watch(self._note)
        self.look()
        if self._given < self._wanted:
            counts = {"wanted": self._wanted, "maxclients": self._given, "open_files_max": fd_budget.allowed()}
            log.warning("maxclients_reduced", **counts, hint="increase 'ulimit -n'")

    def look(self) -> None:
        """To be called several times a second: data files come and go."""
        config, data_files = self._live.config, self._count()
        fitting = min(self._wanted, fd_budget.clients_max(config, data_files))
        if fitting != config.maxclients:
            self._given = fitting
            self._live.adapt(dataclasses.replace(config, maxclients=fitting))
        full = not fd_budget.has_room(config, data_files)
        if full is not self._full:
            self._full = full
            log.warning("too_many_data_files" if full else "data_files_have_room_again", data_files=data_files)
            for replica in self._replicas:
                replica.proposer.refuse("files", _FULL if full else None)

    def _count(self) -> int:
        return sum(replica.engine.file_count for replica in self._replicas)

    def _note(self, config: Config) -> None:
        if config.maxclients != self._given:
            self._wanted = self._given = config.maxclients

    def _check(self, config: Config) -> None:
        if config.maxclients > self._live.config.maxclients:
            fd_budget.check_maxclients(config, self._count())
