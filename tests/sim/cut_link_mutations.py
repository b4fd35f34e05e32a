"""Planted bugs in the handling of links that stay cut."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace as changed

from respkv.cluster.reports import Report, ReportView
from respkv.server.host.waiter_nodes import WaiterNodes
from respkv.server.limits.connectivity import Connectivity
from respkv.shard.replica.leader_transfer import LeaderTransfers
from respkv.shard.replica.placement import Placement
from tests.sim.planting import Replace, mutation, wrap

_CUT_LINK: dict[str, Any] = {
    "nodes": 3, "shards": 3, "replicas": 3, "keeps_link_cut": True, "leader_stays": False, "steps": 0,
}  # fmt: skip


@mutation("placement returns leadership to a node that lacks a link")
def placement_ignores_links(replace: Replace) -> None:
    replace(Connectivity, "_worse_connected", lambda _self, _view: set())


@mutation("a node that cannot reach a shard reports that it is ready for shard 0")
def cut_off_node_is_ready(replace: Replace) -> None:

    @wrap(replace, Connectivity, "extend_report")
    def extend_report(original: Any, self: Connectivity, report: Report, view: ReportView) -> Report:
        return changed(original(self, report, view), unready=report.unready)


@mutation("a transfer that bounces is repeated at the same interval")
def bounces_ignored(replace: Replace) -> None:
    replace(Placement, "_has_bounced", lambda _self, _transferred_by, _now: False)


@mutation("placement undoes the transfer of a coordinator that cannot reach a shard", seed=0, **_CUT_LINK)
def cut_off_coordinator_restored(replace: Replace) -> None:
    for plant in (placement_ignores_links, cut_off_node_is_ready, bounces_ignored):  # each rule covers for the others
        plant(replace)


@mutation("a coordinator that cannot reach a shard keeps its role", seed=0, **_CUT_LINK)
def cut_off_coordinator_stays(replace: Replace) -> None:
    replace(LeaderTransfers, "leave_cut_off_node", lambda _self, _unreachable, _candidates: None)


@mutation("a leader keeps serving the waiters of a silent node")
def silent_waiters_served(replace: Replace) -> None:
    replace(WaiterNodes, "_drop_waiters", lambda _self, _node: None)
