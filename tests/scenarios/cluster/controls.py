"""Controls that the scenarios of this package share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from respkv.shard.pipeline.batcher import Caller
from tests.sim.cluster import Sim
from tests.sim.node import SimReplica
from tests.support.wire import Wire

ENDLESS = "while true do end"
SLICE_S = 0.03  # longer than a real one, so that a second takes few of them


def send(sim: Sim, name: str, *commands: str | Sequence[Any], cluster_view: bool = False) -> Wire:
    """Sends a pipeline on a new connection, and does not wait."""
    wire = sim.connect(name, cluster_view=cluster_view)
    wire.send(*commands)
    return wire


def replies(wire: Wire, count: int) -> list[Any]:
    return [wire.reply() for _ in range(count)]


def slow_down(replica: SimReplica, is_slow: Callable[[], object]) -> None:
    """Makes executions take simulated time while `is_slow()`: each check ends a time slice that blocks the node."""
    world, spent_s = replica.host.world, 0.0

    def now() -> float:
        nonlocal spent_s
        if is_slow():
            spent_s += SLICE_S
            world.at(world.now, None, partial(replica.host.pause, SLICE_S))  # after the events that are already due
        return spent_s

    replica.machine.suspender.now = now


def slow_scripts(sim: Sim) -> None:
    """Makes long scripts take simulated time on all current replicas. An endless one would otherwise never yield.

    A script that is served as a read needs `slow_down`.
    """
    for node in sim.world.up():
        for replica in node.replicas.values():
            slow_down(replica, lambda machine=replica.machine: machine.scripts.running)


class RecordingCaller(Caller):
    """Takes the place of a client's connection, for tests that submit commands within one loop iteration."""

    def __init__(self) -> None:
        super().__init__()
        self.replies: list[Any] = []
        self.is_done = False

    def put(self, token: int, value: Any) -> None:
        self.replies.append(value)

    def done(self) -> None:
        self.is_done = True
