"""Planted bugs in the order of a connection's commands, and in the return of undelivered elements."""

from __future__ import annotations

from respkv.shard.pipeline.blocked import BlockedClients
from tests.sim.planting import Replace, mutation


@mutation("an element that was popped for a disconnected client is not pushed back")
def pop_not_pushed_back(replace: Replace) -> None:
    replace(BlockedClients, "push_back", lambda _self, _command: None)
