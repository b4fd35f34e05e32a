"""Disks that fill up (`respkv.shard.replica.space`): the faults, and the checks while one disk stays full."""

from __future__ import annotations

import random

from respkv.raft.messages import APPEND
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.checks.settling import check_leadership_settles
from tests.sim.faults.capacity import Capacity, remove_limit
from tests.sim.faults.degraded import RECOVERY_S, check_served
from tests.sim.node import SimNode
from tests.sim.workloads.clients import Client
from tests.sim.world import World

LOAD_S = 3.0
SENDS_MAX = 3  # of one entry in one term: a lost link or a rewind after a late response may repeat it


def _fill(node: SimNode, rng: random.Random) -> None:
    node.world.event_log.record(node.name, "has a full disk")
    free_bytes = rng.choice((0, 0, 5000, 50_000))
    Capacity(node.disk, free_bytes, is_contended=rng.random() < 0.7, is_quota=rng.random() < 0.4)


def _full_disk(world: World, rng: random.Random) -> None:
    """Fills the disk of a node that has joined. A new node needs space for its first start."""
    if nodes := [node for node in world.up() if node.core.vetting.manifest.joined]:
        _fill(rng.choice(nodes), rng)


def _disk_emptied(world: World, rng: random.Random) -> None:
    remove_limit(rng.choice(list(world.nodes.values())).disk)


FULL_DISKS = {"full disk": _full_disk, "disk emptied": _disk_emptied}


def check_availability(world: World) -> None:
    """Keeps one disk full in a cluster without other faults, under load and through a restart of its node.

    The node must stay up, leadership must settle on healthy nodes, and writes must succeed through every node. No
    leader may keep resending entries to the node. Afterwards the disk has space again.
    """
    current = world.cluster_map
    members = [name for name in current.node_ids if name in world.nodes]
    if any(len(current.placement[shard]) < 3 for shard in world.shards) or len(members) < len(current.node_ids):
        world.excuses.grant("no lasting full disk (small shard or lost member)")  # its majority may need that disk
        return
    rng = random.Random(f"full disk {world.seed}")
    world.run_until(
        lambda: not any(each.group.follower.is_behind for node in world.up() for each in node.replicas.values()),
        2 * RECOVERY_S,
        "the replicas that had halted catch up",
    )
    victim = world.nodes[rng.choice(members)]
    Capacity(victim.disk, 0, is_contended=True)
    world.event_log.record(victim.name, "keeps a full disk")
    _run_load(world, victim)
    if rng.random() < 0.5:
        victim.kill(power=rng.random() < 0.5)
        victim.start()
        _run_load(world, victim)
    check_leadership_settles(world, f"the disk of {victim.name} is full")
    check_served(world, victim)
    remove_limit(victim.disk)


def _run_load(world: World, victim: SimNode) -> None:
    """Runs new clients for a while, and checks how often `victim` is sent each entry while its replica is halted."""
    sends: dict[tuple[int, int, int], int] = {}

    def count(message: list) -> None:
        replica = victim.replicas.get(message[1]) if message[0] == APPEND else None
        if replica is not None and replica.group.is_halted:
            for _, index, _ in message[-1]:
                key = message[1], message[2], index
                sends[key] = sends.get(key, 0) + 1

    hold = world.network.hold("", victim.name, count)
    clients = [Client(world, len(world.clients) + number) for number in range(min(3, world.parameters.clients))]
    world.clients += clients
    world.run(LOAD_S)
    for client in clients:
        client.stopped = True
    hold.discard()
    world.checks[Check.HALTED_RESENDS] += len(sends)
    if max(sends.values(), default=0) > SENDS_MAX:
        raise Broken(f"{victim.name} is halted, and is sent an entry {max(sends.values())} times")
