"""Faults that destroy one node's data, within what the cluster promises to tolerate.

Only one node is damaged at a time, and only while every shard that could count on it has at least three voters. A
node that has lost its disk starts again with an empty directory. A lost machine never returns and must be replaced.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

VOTERS_MIN = 3


def has_recovered(world: World) -> bool:
    """Returns whether the cluster has full redundancy again after the last loss."""
    damaged = world.damaged
    if damaged is not None and all(map(world.is_at_target, world.shards)):
        is_back = damaged.up and damaged.core.maps.current == world.cluster_map
        if is_back or damaged.name in world.cluster_map.removed:
            world.damaged = None
    return world.damaged is None


def _tolerates_loss(world: World, shard: int, name: str) -> bool:
    """Returns whether the shard has three voters whenever it counts on node `name`, now and in the running change."""
    newest, leader = world.cluster_map, world.leader_of(shard)
    if leader is None or not leader.group.readable:
        return False
    change = newest.change
    current = [leader.group.configuration.voters, leader.group.committed_configuration.voters]
    future = [newest.placement[shard], *([change.goal[shard]] if change else [])]
    if all(name not in voters for voters in (*current, *future)):
        return True
    return all(len(voters) >= VOTERS_MIN for voters in (*future, *(each for each in current if name in each)))


def choose_victim(world: World, rng: random.Random, among: list[str] | None = None) -> SimNode | None:
    is_founded = all(replica.group.votes for node in world.up() for replica in node.replicas.values())
    if not (world.cluster_map.has_changed or (is_founded and world.cluster_map.revision)):
        return None
    if not has_recovered(world) or world.cluster_map.revision <= world.shrink_requested_at + 1:
        return None
    members = [name for name in among or world.names if name in world.cluster_map.node_ids]
    expendable = [name for name in members if all(_tolerates_loss(world, shard, name) for shard in world.shards)]
    # An empty node refuses to start if a peer with an outdated map tells it that it is a shard's only replica.
    maps = [node.core.maps.current for node in world.nodes.values() if hasattr(node, "core")]
    expendable = [name for name in expendable if not any((name,) in each.placement for each in maps)]
    if expendable:
        world.damaged = world.nodes[rng.choice(expendable)]
    return world.damaged


def wipe(node: SimNode) -> None:
    """Stops a node and empties its disk."""
    if node.up:
        node.kill()
    node.world.event_log.record(node.name, "loses its disk")
    node.was_wiped = True
    node.disk.install({})


def lose_disk(world: World, rng: random.Random) -> None:
    if node := choose_victim(world, rng):
        wipe(node)
        if rng.random() < 0.7:
            node.start()


def _lose_machine(world: World, rng: random.Random) -> None:
    if node := choose_victim(world, rng):
        world.event_log.record(node.name, "is lost")
        world.retire(node)


DATA_LOSS = {"disk loss": lose_disk, "machine loss": _lose_machine}
