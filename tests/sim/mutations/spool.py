"""Planted bugs in the log spool (`respkv.raft.spool`) and in the rules for keeping it."""

from __future__ import annotations

from typing import Any

from respkv.raft import spool
from respkv.raft.follower import Follower
from respkv.server.limits.disk_space import DiskSpaceMonitor
from respkv.shard.replica.retention import Retention
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("a block of the log spool is sent without a check of its checksum")
def spool_checksum_ignored(replace: Replace) -> None:
    replace(spool, "_is_intact", lambda _payload, _checksum: True)


@mutation("the log spool knows only the term of its first entry")
def spool_forgets_terms(replace: Replace) -> None:
    replace(spool.LogSpool, "term_at", lambda self, _index: self._terms[0][1])


@mutation("the log spool keeps its space on a nearly full disk")
def spool_keeps_its_space(replace: Replace) -> None:
    replace(DiskSpaceMonitor, "_limit_spools", lambda *_, **__: None)


@mutation("a follower drops its log spool while the member is still catching up")
def holds_not_adopted(replace: Replace) -> None:
    replace(Retention, "adopt", lambda _self, _announced: None)


@mutation("the entries after a snapshot are subject to the usual limit")
def snapshot_hold_lapses(replace: Replace) -> None:

    @wrap(replace, Retention, "_hold_for_snapshot")
    def hold_for_snapshot(original: Any, self: Retention, hold: Any, index: int) -> None:
        original(self, hold, index)
        hold.allowed_bytes = 0


@mutation("a follower acknowledges entries however many it has yet to apply")
def apply_backlog_unbounded(replace: Replace) -> None:
    replace(Follower, "_has_apply_backlog", False)
