"""Decides from the injected faults whether a command may fail on corruption."""

from __future__ import annotations

from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.replica.replacement import able_successors
from tests.sim.checks.excuses import ANY_FAULT, FAULT_MARGIN_S, Cause
from tests.sim.world import World


def lacks_intact_copy(world: World, leadership: LeaderHint, key: bytes | None) -> bool:
    """Returns whether no other available replica of the shard has `key`, or all data if the key is unknown."""
    parameters, group = world.parameters, leadership.group
    if not leadership.leads:
        return parameters.corrupts and len(world.cluster_map.placement[leadership.shard]) == 1
    # A follower cannot take over if it has halted, or if it needs a snapshot.
    replicas, successors = world.replicas_of(leadership.shard), able_successors(group)
    lagging = {each.group.id for each in replicas if each.group.log.last_index < group.log.base_index}
    for name in group.other_voters:
        is_hit = parameters.corrupts and world.corruption.has_hit(name, leadership.shard, key)
        if not is_hit and (name in successors or not (name in lagging or _is_unavailable(world, name, group.id))):
            return False
    if parameters.corrupts:
        return True
    reached = {name for name in group.other_voters if group.is_connected(name) and group.is_responsive(name)}
    return parameters.fills_disks or parameters.degrades or (bool(reached) and reached <= lagging)


def _is_unavailable(world: World, name: str, leader: str) -> bool:
    """Returns whether a fault explains why `leader` does not count on `name`. Its own corruption does not."""
    recently = world.now - FAULT_MARGIN_S, world.now
    causes = (name, ANY_FAULT), (leader, ANY_FAULT & ~Cause.DISK_FAULT)
    return any(world.excuses.overlaps(cause, *recently, node) for node, cause in causes)
