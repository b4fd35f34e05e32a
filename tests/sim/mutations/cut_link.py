"""Planted bugs in the handling of links that stay cut."""

from __future__ import annotations

from respkv.server.dispatch.waiter_nodes import WaiterNodes
from tests.sim.mutations.planting import Replace, mutation


@mutation("a leader keeps serving the waiters of a silent node")
def silent_waiters_served(replace: Replace) -> None:
    replace(WaiterNodes, "_drop_waiters", lambda _self, _node: None)
