"""Times how long members are down, and on shard 0's leader, requests their replacement.

`respkv.control.planning.replacement` makes the decisions. The times are kept in memory only, and never depend on the
time of day, so neither a wrong clock nor a cluster that was switched off makes a member lost.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.cluster.map_store import MapStore
from respkv.cluster.reports import Report, ReportView
from respkv.config.live import Live
from respkv.control.membership.changes import RETRY_S, MembershipChanges
from respkv.control.planning import replacement
from respkv.control.planning.planner import Decision, Plan
from respkv.peers.service import Service
from respkv.replies.reply import RespError
from respkv.reporting.log import audit_log
from respkv.shard.replica.replica import Replica
from respkv.system.clock import Clock

QUIET_S: Final = 60.0  # after each new map: an operator's next request goes first, and attempts are spaced out
TICK_MAX_S: Final = 1.0  # of a longer gap, as in a suspended machine, only this much counts


class Replacements(Service):
    """This node's part in replacing lost members. `replicas` must be updated in place."""

    def __init__(
        self, live: Live, maps: MapStore, replicas: Mapping[int, Replica], changes: MembershipChanges, clock: Clock
    ) -> None:
        self._live = live
        self._maps = maps
        self._replicas = replicas
        self._changes = changes
        self._now = clock.now
        self._down_s: dict[str, float] = {}  # by member, without the time of outages
        self._ticked_at = self._map_changed_at = clock.now()
        self._review_at = clock.now()  # infinite while a request is in flight

    def extend_report(self, report: Report) -> Report:
        """Adds the option `cluster-replace-after`, and the members with replicas that have been down for that long."""
        after_s, topology = self._live.config.replace_after_s, self._maps.current.topology
        lost = tuple(
            node for node, down_s in self._down_s.items() if 0 < after_s <= down_s and topology.shards_of(node)
        )
        return replace(report, replace_after_s=after_s, lost=lost)

    def follow(self, _cluster_map: ClusterMap) -> None:
        self._map_changed_at = self._now()

    def link_up(self, peer: str) -> None:
        self._down_s.pop(peer, None)

    def tick(self) -> None:
        view, replica = self._changes.view(), self._replicas.get(0)
        self._count_downtime(view)
        is_coordinator = replica is not None and replica.group.readable and not self._changes.is_map_pending
        if is_coordinator and self._now() >= self._review_at:
            plan = self._review(self._maps.current, view).plan
            if plan.state == "new":
                self._review_at = float("inf")
                self._changes.submit(self._review, partial(self._audit, plan))

    def _count_downtime(self, view: ReportView) -> None:
        current, now = self._maps.current, self._now()
        elapsed_s, self._ticked_at = min(now - self._ticked_at, TICK_MAX_S), now
        down = replacement.down_members(current, view)
        if down and replacement.outage(current, down):
            elapsed_s = 0.0
        self._down_s = {node: self._down_s.get(node, 0.0) + elapsed_s for node in down}

    def _review(self, cluster_map: ClusterMap, view: ReportView) -> Decision:
        quiet_s = min(QUIET_S, self._live.config.replace_after_s)
        return replacement.review(cluster_map, view, may_begin=self._now() - self._map_changed_at >= quiet_s)

    def _audit(self, intended: Plan, outcome: Decision | RespError) -> None:
        self._review_at = self._now() + RETRY_S
        if isinstance(outcome, RespError):  # the map may have been committed anyway
            audit_log.warning("change_requested", request=intended.title, error=outcome.text)
        elif (plan := outcome.plan).state == "new":
            audit_log.warning("change_requested", request=plan.title, state=plan.state, detail="; ".join(plan.lines))
