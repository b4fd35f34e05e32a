"""Controls for a shard's executions, which otherwise take no simulated time and need a client's connection."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from respkv.shard.pipeline.reading.reads import SHARED_REQUESTS_MAX
from tests.sim.cluster import Sim
from tests.sim.replica import SimReplica

ENDLESS = "while true do end"
SLICE_S = 0.03  # longer than a real one, so that a second takes few of them


def submit(
    sim: Sim, name: str, args: str | list[bytes], *, shard: int = 0, is_read: bool = False, client: str = ""
) -> list[Any]:
    """Gives a command straight to a shard's handle, and returns the list that will receive its reply.

    This is for internal operations, and for orders of events within one loop iteration.
    """
    replies, handle = [], sim.handle(name, shard)
    client = client or f"client {id(replies)}"
    args = args.encode().split() if isinstance(args, str) else args
    sim.act(name, partial(handle.query if is_read else handle.submit, args, replies.append, client=client))
    return replies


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


def make_next_execution_endless(replica: SimReplica) -> None:
    """Keeps a leader's next execution, whatever its commands, running until it is abandoned."""
    machine, run = replica.machine, replica.machine.run

    def run_endlessly(*_args: Any, **_options: Any) -> NoReturn:
        machine.run, now = run, machine.suspender.now
        slow_down(replica, lambda: True)
        try:
            while True:
                machine.suspender.before_slow_step()
        finally:
            machine.suspender.now = now

    machine.run = run_endlessly


def fill_read_requests(sim: Sim, name: str, command: str) -> None:
    """Makes a node forward as many requests of reads as it may. While they are held, later reads queue up."""
    for _ in range(SHARED_REQUESTS_MAX):
        sim.send(name, command)
        sim.run(0.001)
