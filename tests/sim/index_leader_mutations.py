"""Planted bugs in moving leadership away from a replica that is building a search index."""

from __future__ import annotations

from typing import Any

from respkv.shard.replica.leader_transfer import LeaderTransfers
from tests.sim.planting import Replace, mutation, wrap


@mutation("a replica that is elected during an index build keeps its role")
def building_leader_stays(replace: Replace) -> None:
    replace(LeaderTransfers, "leave_unready_node", lambda _self, **_state: None)


@mutation("a leader gives up its role during any index build")
def every_build_moves_leader(replace: Replace) -> None:
    @wrap(replace, LeaderTransfers, "leave_unready_node")
    def leave_unready_node(original: Any, self: LeaderTransfers, **state: Any) -> None:
        self._built_in_term = -1
        original(self, **state)


@mutation("leadership is transferred to a replica that is building an index")
def building_successor_chosen(replace: Replace) -> None:
    replace(LeaderTransfers, "_ready_replicas", LeaderTransfers._fit_replicas)
