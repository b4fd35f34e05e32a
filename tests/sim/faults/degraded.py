"""Degraded nodes (`respkv.server.limits.degradation`): the fault, and the check that it does not stop a shard."""

from __future__ import annotations

import itertools
from functools import partial

from respkv.config import Config
from respkv.keyspace.hash_slot import slot_of
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.checks.model import Failure
from tests.sim.disk import AMPLE_BYTES
from tests.sim.node import SimNode
from tests.sim.workloads.clients import idle_client
from tests.sim.world import World

RECOVERY_S = 30.0
REPLY_S = 10.0


def degrade(node: SimNode, share: float = 0.9) -> None:
    """Leaves `share` of the headroom free on the node's disk."""
    node.disk.reported_free_bytes = int(share * Config.disk_headroom_bytes)


def free_disk(node: SimNode) -> None:
    node.disk.reported_free_bytes = AMPLE_BYTES


def is_written(world: World, through: str, command: bytes, shards: list[int]) -> bool:
    """Sets a new key of each shard with one `SET` or `MSET`, and returns whether that was acknowledged."""
    client = idle_client(world)
    if not client.connect(world.nodes[through]):
        return False
    slots, args = world.cluster_map.topology.slots, [command]
    for shard in shards:
        keys = (b"probe%d.%d" % (client.number, number) for number in itertools.count())
        args += next(key for key in keys if slots[slot_of(key)] == shard), b"v"
    client.send([args])
    (operation,) = client.waiting
    world.run_until(lambda: not client.waiting, REPLY_S, "a write is answered")
    return operation.outcome == "applied" and not isinstance(operation.reply, Failure)


def check_availability(world: World) -> None:
    """Checks that, with one degraded node and no other fault, healthy nodes lead and writes succeed through all nodes.

    Afterwards no node is degraded.
    """
    victim = min(world.nodes.values(), key=lambda node: node.disk.reported_free_bytes)
    for node in world.nodes.values():
        free_disk(node)
    degrade(victim, 0.1)
    world.run(0.5)
    check_served(world, victim)
    free_disk(victim)


def check_served(world: World, victim: SimNode) -> None:
    """Checks that healthy nodes soon lead, and that writes succeed through all nodes, while `victim` is degraded."""
    for shard, name in itertools.product(world.shards, world.names):
        end = world.now + RECOVERY_S
        while not _is_served(world, shard, name, victim):
            if world.now >= end:
                raise Broken(f"only {victim.name} is degraded, but it leads shard {shard} or writes via {name} fail")
            world.run(0.5)
            if world.now >= end - RECOVERY_S / 2 and (world.parameters.again or world.parameters.reorder):
                _repeat_introductions(world, shard, victim)


def _repeat_introductions(world: World, shard: int, victim: SimNode) -> None:
    """Corrects a voter status that `victim` has from a replayed or reordered message. TCP has neither fault."""
    for replica in world.replicas_of(shard):
        if replica.node != victim.name:
            world.act(world.nodes[replica.node], partial(replica.voter_recovery.introduce, victim.name))


def _is_served(world: World, shard: int, name: str, victim: SimNode) -> bool:
    """Whether a healthy node leads `shard` and a write through node `name` succeeds, or an excuse applies."""
    topology, leader = world.cluster_map.topology, world.leader_of(shard)
    if not topology.slot_count(shard) or name not in world.nodes:
        return True
    grant = world.excuses.grant
    if grant("no write (node has not joined)", name not in world.cluster_map.node_ids):
        return True
    if grant("no write (no healthy majority)", not _has_healthy_majority(world, shard, victim)):
        return True
    if leader is None or leader.node == victim.name:
        return False
    was_prepared = leader.machine.locks.has_intent
    if is_written(world, name, b"SET", [shard]):
        world.checks[Check.DEGRADED_WRITES] += 1
        return True
    # Only shard 0 can report the outcome of a round.
    is_stuck = was_prepared and leader.machine.locks.has_intent and not _has_healthy_majority(world, 0, victim)
    return grant("no write (prepared, and shard 0 has no healthy majority)", is_stuck)


def _has_healthy_majority(world: World, shard: int, victim: SimNode) -> bool:
    """False for a small shard, or one with a lost machine or disk."""
    leader = world.leader_of(shard)
    voters = set(world.cluster_map.placement[shard] if leader is None else leader.group.configuration.voters)
    healthy = {replica.node for replica in world.replicas_of(shard) if replica.group.votes} - {victim.name}
    return 2 * len(voters & healthy) > len(voters)
