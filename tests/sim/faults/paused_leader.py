"""Pauses a leader's machine until another leader has been elected, while clients send it reads."""

from __future__ import annotations

import random
from functools import partial

from respkv.raft.timing import DEFAULT_TIMING
from tests.sim.checks.model import READS
from tests.sim.node import SimNode
from tests.sim.workloads.clients import idle_client
from tests.sim.world import World

READERS = 3
DRAWS_MAX = 30  # of commands, among which a reader looks for reads
RETRANSMISSION_S = (0.0, 0.05, 0.5)  # how long after the pause a peer's messages may arrive


def pause_leader(world: World, rng: random.Random) -> None:
    """Pauses a leader just after it has sent messages, so that their responses wait for it.

    A paused machine drops packets, so the news of its successor may arrive after the reads.
    """
    network = world.network
    leaders = [node for node in world.up() if any(replica.group.readable for replica in node.replicas.values())]
    if not leaders:
        return
    node = rng.choice(leaders)
    posts = network.posts[node.name]
    if not world.step_until(lambda: network.posts[node.name] > posts, DEFAULT_TIMING.election_min) or not node.up:
        return
    seconds = rng.uniform(1.5, 4) * DEFAULT_TIMING.election_min
    node.pause(seconds)
    end = world.now + seconds
    for peer in world.names.replace(node.name, ""):
        until = end + rng.random() * rng.choice(RETRANSMISSION_S)
        world.at(world.now + rng.random() * seconds / 4, None, partial(_stall, world, peer, node.name, until))
    for _ in range(READERS):
        world.at(end - rng.random() ** 3 * seconds, None, partial(_read, world, node, rng))
    world.run(seconds * rng.choice((0, 1, 1)))  # further faults often prevent the election


def _stall(world: World, source: str, target: str, until: float) -> None:
    world.network.stall(source, target, until - world.now)


def _read(world: World, node: SimNode, rng: random.Random) -> None:
    commands = (world.workload.command(rng) for _ in range(DRAWS_MAX))
    reads = [args for args in commands if args[0] in READS][: rng.choice((1, 1, 3))]
    if reads and node.accepts_clients and not world.faults_ended:
        reader = idle_client(world)
        reader.connect(node)
        reader.send(reads)
