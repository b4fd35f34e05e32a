"""Faults that hit a node right after it has taken a step of a membership change, a cross-shard round or a migration.

The steps of a change are the proposal and the publication of a map, the append of each kind of configuration entry, and
its commit. Each fault ends within `LASTS_S`, so that the protocol goes on under the same or a new leader.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from tests.sim.faults.data_loss import lose_disk

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

LASTS_S = 2.5
WEIGHTS = {"promotion_appended": 5.0, "removal_appended": 5.0, "non_voters_appended": 2.0, "map_proposed": 0.4}
DELAYS_S = (0.0, 0.001, 0.005, 0.05)  # from before the step is sent until after it is committed
ROUND_STEPS = (
    "round_begun", "prepare_proposed", "prepare_committed", "decision_proposed", "decision_committed",
    "settle_proposed", "settle_committed",
)  # fmt: skip
RECOVERY_STEPS = ("outcome_requested", "abort_proposed", "settle_proposed")
MIGRATION_STEPS = (
    "import_proposed", "part_proposed", "gate_closed", "release_proposed", "acquire_proposed", "handover_proposed",
    "handover_applied", "drop_proposed", "drop_end_proposed", "cancel_proposed",
)  # fmt: skip


def aim_at_round(world: World, rng: random.Random) -> None:
    """Injects a fault at the next occurrence of one of the `ROUND_STEPS`, and sometimes another during the recovery."""
    faults = AimedFaults(world, random.Random(rng.random()))
    awaited = [rng.choice(ROUND_STEPS), *rng.sample(RECOVERY_STEPS, rng.choice((0, 0, 1)))]

    def on_step(node: SimNode, kind: str) -> None:
        if awaited and kind == awaited[0]:
            faults.after_protocol_step(node, awaited.pop(0))

    world.round_step = on_step


def aim_at_migration(world: World, rng: random.Random) -> None:
    """Injects a fault at the next occurrence of one of the `MIGRATION_STEPS`."""
    faults = AimedFaults(world, random.Random(rng.random()))
    _await_migration_step(world, rng.choice(MIGRATION_STEPS), faults.after_protocol_step)


def miss_the_gate(world: World, rng: random.Random) -> None:
    """Disconnects a node from the coordinator when the gates next close. It still reaches the other nodes."""
    names, seconds = rng.sample(world.names, len(world.names)), rng.random() * LASTS_S

    def disconnect(coordinator: SimNode, _kind: str) -> None:
        if name := next((each for each in names if each != coordinator.name), None):
            world.event_log.record(name, "misses the gate")
            world.at(world.now, None, partial(world.network.cut_off, coordinator.name, name, notice=True))
            world.at(world.now + seconds, None, world.network.heal)

    _await_migration_step(world, "gate_closed", disconnect)  # the coordinator closes its own gate first


def _await_migration_step(world: World, step: str, strike: Callable[[SimNode, str], None]) -> None:
    """Calls `strike` at the next occurrence of `step`. Faults that were aimed earlier keep waiting for theirs."""
    awaited, earlier = [step], world.migration_step

    def on_step(node: SimNode, kind: str) -> None:
        if kind in awaited:
            strike(node, awaited.pop())
        else:
            earlier(node, kind)

    world.migration_step = on_step


class AimedFaults:
    """Injects the faults that follow a step."""

    def __init__(self, world: World, rng: random.Random | None = None) -> None:
        self._world = world
        self._rng = rng or random.Random(f"aimed {world.seed}")

    def after_protocol_step(self, node: SimNode, kind: str) -> None:
        """Hits the node that has taken the step, or the leader of any shard, which may be the round's other side."""
        world, rng = self._world, self._rng
        leader = world.leader_of(rng.choice(world.shards))
        target = leader.host if leader is not None and rng.random() < 0.4 else node
        strike = rng.choice((self._strike, self._strike, self._strike, self._transfer_leadership, self._reset_links))
        world.at(world.now + rng.choice(DELAYS_S[:3]) * rng.random(), None, partial(strike, target, kind))

    def _transfer_leadership(self, node: SimNode, kind: str) -> None:
        self._world.event_log.record(node.name, f"fault after {kind}", "leadership transfer")
        for replica in list(node.replicas.values()):
            if node.up and not node.is_paused and replica.group.leader and replica.group.nodes:
                self._world.act(node, partial(replica.group.transfer, self._rng.choice(list(replica.group.nodes))))

    def _reset_links(self, node: SimNode, kind: str) -> None:
        world = self._world
        if node.name not in world.nodes:
            return
        world.event_log.record(node.name, f"fault after {kind}", "connection reset")
        for other in world.names:
            if self._rng.random() < 0.7:
                world.network.unlink(node.name, other)
        world.network.redial()

    def on_step(self, node: SimNode, kind: str) -> None:
        """Follows a step of a membership change with a fault, with the probability `Parameters.aimed`."""
        world, rng = self._world, self._rng
        if kind != "map_proposed":  # the node logs that itself
            world.event_log.record(node.name, kind)
        if rng.random() < world.parameters.aimed * WEIGHTS.get(kind, 1.0):
            world.at(world.now + rng.choice(DELAYS_S) * rng.random(), None, partial(self._strike, node, kind))

    def _strike(self, node: SimNode, kind: str) -> None:
        world, rng = self._world, self._rng
        if world.faults_ended or not node.up:
            return
        world.event_log.record(node.name, f"fault after {kind}")
        if "disk loss" in world.parameters.faults and rng.random() < 0.5:
            lose_disk(world, rng)
            if not node.up:
                return
        fault = rng.choice((self._crash, self._crash, self._lose_all_power, self._cut_off, self._cut_off, self._pause))
        fault(node, rng.random() * LASTS_S * (rng.choice((0.1, 0.4, 1)) if world.parameters.cross_shard else 1))

    def _crash(self, node: SimNode, seconds: float) -> None:
        node.kill(power=self._rng.random() < 0.7)
        self._world.at(self._world.now + seconds, None, node.start)

    def _lose_all_power(self, _node: SimNode, seconds: float) -> None:
        for node in self._world.up():
            node.kill(power=True)
            self._world.at(self._world.now + self._rng.random() * seconds, None, node.start)

    def _cut_off(self, node: SimNode, seconds: float) -> None:
        """Partitions the node with up to two others."""
        world, rng = self._world, self._rng
        others = world.names.replace(node.name, "")
        kept = node.name + "".join(rng.sample(others, min(len(others), rng.randint(0, 2))))
        rest = "".join(name for name in others if name not in kept)
        world.network.partition(kept, rest, notice=rng.random() < 0.3)
        world.at(world.now + seconds, None, world.network.heal)

    def _pause(self, node: SimNode, seconds: float) -> None:
        node.pause(seconds)
