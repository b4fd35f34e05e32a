"""Sends simultaneous MGETs through one node, so that they form read groups. Independent clients rarely do."""

from __future__ import annotations

import random
from typing import Any
from unittest.mock import patch

from respkv.server.dispatch.cross_shard.read_groups import ReadGroups
from tests.sim.workloads.clients import idle_client
from tests.sim.workloads.cross_shard_workload import keys_of_group
from tests.sim.world import World

READERS = 4
INTERVAL_S = 0.15


class ReadBursts:
    """The readers of the `Parameters.burst_kinds`. Their commands are part of the history."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"read bursts {world.seed}")
        self._readers = [idle_client(world) for _ in range(READERS)]
        for reader in self._readers:
            reader.latency_s = (0.001, 0.001)  # the commands must arrive in one loop iteration

        def count_and_start(*args: Any) -> None:
            world.event_log.counts["read group"] += 1
            start(*args)

        start = ReadGroups._start
        world.patches.enter_context(patch.object(ReadGroups, "_start", count_and_start))

    def send(self) -> None:
        """Sends a burst, and schedules the next one."""
        world, rng, parameters = self._world, self._rng, self._world.parameters
        if world.faults_ended:
            return
        node = rng.choice([each.node for each in self._readers if each.node] or list(world.nodes.values()))
        for reader in self._readers:
            if not reader.waiting and (reader.node is not None or reader.connect(node)):
                kind, group = rng.choice(parameters.burst_kinds), rng.randrange(parameters.keys)
                reader.send([[b"MGET", *rng.sample(keys_of_group(kind, group, parameters.shards), rng.choice((2, 3)))]])
        world.at(world.now + rng.expovariate(1 / max(INTERVAL_S, 3 * parameters.think_s)), None, self.send)
