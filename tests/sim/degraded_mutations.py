"""Planted bugs in the handling of degraded nodes (`respkv.server.limits.degradation`)."""

from __future__ import annotations

from respkv.shard.handle import ShardHandle
from respkv.shard.replica.leader_transfer import LeaderTransfers
from tests.sim.planting import Replace, mutation


@mutation("a degraded leader keeps its role")
def degraded_leader_stays(replace: Replace) -> None:
    replace(LeaderTransfers, "leave_degraded_node", lambda _self, _cause: None)


@mutation("a degraded follower rejects the writes of its clients")
def restrictions_never_waived(replace: Replace) -> None:
    replace(ShardHandle, "waive", lambda _self, _is_waived: None)
