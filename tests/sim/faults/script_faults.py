"""Moves leaders to the coordinator's node, slows down the scripts that it executes, and injects faults in their middle.

Direct calls take no simulated time, so the other faults would hardly ever fall between two of them.
"""

from __future__ import annotations

import random
from functools import partial
from hashlib import sha1
from unittest.mock import patch

from respkv.keyspace.suspension import SLICE_S
from respkv.shard.cross_shard import participant
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.shard.state.script_calls import Running, Script
from tests.sim.checks.excuses import Cause
from tests.sim.faults.aimed_faults import AimedFaults
from tests.sim.network import raft
from tests.sim.node import SimNode
from tests.sim.replica import SimReplica
from tests.sim.workloads import bank
from tests.sim.world import World

GATHER_S = 0.4  # the mean time between two attempts to gather the leaders
HIT_SHARE = 0.15  # of the calls once a fault is due, so that it follows any call of a script
HIT_SLICES = (0, 1, 1, 2, 8)  # between two calls after a fault, so that it takes effect before the script ends
DEAF_S = 0.5  # the maximum time for which a coordinator does not learn that it has been replaced
CHUNK_ARGUMENTS = 4  # so that a participant's time slice may end after nearly any call
_KILLABLE = {sha1(body, usedforsecurity=False).hexdigest().encode() for body in bank.SCRIPTS.values()}


class ScriptFaults:
    """These faults of one seed. They have their own stream of random numbers."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = rng = random.Random(f"script faults {world.seed}")
        self._aimed = AimedFaults(world, rng)
        self._call_s = rng.choice((0.0, 0.1, 0.5)) * SLICE_S if world.parameters.slows_scripts else 0.0
        self._hit: Running | None = None
        self._due_at = world.now

    def start(self) -> None:
        world = self._world
        world.script_call = self._on_call
        if world.parameters.slows_scripts:
            world.patches.enter_context(patch.object(participant, "CHUNK_ARGUMENTS", CHUNK_ARGUMENTS))
        if world.parameters.gathers_leaders:
            self._gather()
        self._postpone()

    def _gather(self) -> None:
        world = self._world
        if world.faults_ended:
            return
        if (coordinator := world.leader_of(COORDINATOR_SHARD)) is not None:
            for leader in filter(None, map(world.leader_of, world.shards)):
                if leader.host is not coordinator.host and world.network.linked(leader.node, coordinator.node):
                    self._transfer(leader, coordinator.node)
        world.at(world.now + self._rng.expovariate(1 / GATHER_S), None, self._gather)

    def _transfer(self, replica: SimReplica, target: str) -> None:
        def begin() -> None:
            is_open = replica.host.replicas.get(replica.shard.id) is replica
            if is_open and replica.group.leader and target in replica.group.nodes:
                replica.group.transfer(target)

        self._world.at(self._world.now, replica.host, begin)

    def _postpone(self) -> None:
        self._due_at = self._world.now + 2 * self._rng.random() * self._world.parameters.script_fault_s

    def _on_call(self, node: SimNode, script: Script) -> None:
        world, rng = self._world, self._rng
        if world.faults_ended:
            return
        if world.parameters.script_fault_s and world.now >= self._due_at and rng.random() < HIT_SHARE:
            self._hit = script.running
            self._postpone()
            rng.choice((self._depose_participant, self._depose_coordinator, self._kill, self._strike))(node, script)
        if self._call_s:
            node.spend(rng.random() * self._call_s)
        if script.running is self._hit:
            for _ in range(rng.choice(HIT_SLICES)):
                node.spend(SLICE_S)
                script.db.suspender._suspend()

    def _depose_participant(self, node: SimNode, _script: Script) -> None:
        led = [each for shard, each in node.replicas.items() if shard != COORDINATOR_SHARD and each.group.leader]
        if led and (replica := self._rng.choice(led)).group.nodes:
            self._world.event_log.record(node.name, "transfer during a script", f"shard {replica.shard.id}")
            self._transfer(replica, self._rng.choice(list(replica.group.nodes)))

    def _depose_coordinator(self, node: SimNode, _script: Script) -> None:
        """Keeps the script running while the next coordinator begins its rounds, by dropping Raft's messages."""
        world, replica = self._world, node.replicas[COORDINATOR_SHARD]
        if replica.group.nodes:
            world.event_log.record(node.name, "coordinator replaced during a script")
            world.excuses.note(Cause.LOSSY_NETWORK, world.now, node.name)
            self._transfer(replica, self._rng.choice(list(replica.group.nodes)))
            hold = world.network.hold("", node.name, lambda each: raft(each) and each[1] == COORDINATOR_SHARD)
            world.at(world.now + self._rng.random() * DEAF_S, None, hold.discard)

    def _kill(self, node: SimNode, script: Script) -> None:
        """Has the effect of SCRIPT KILL, which could also hit a later script whose client does not expect that."""
        if script.running.name in _KILLABLE:
            self._world.event_log.record(node.name, "script killed")
            self._world.at(self._world.now, node, partial(setattr, script.running, "is_killed", True))

    def _strike(self, node: SimNode, _script: Script) -> None:
        self._aimed.after_protocol_step(node, "script call")
