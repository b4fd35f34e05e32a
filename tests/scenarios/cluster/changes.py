"""Probes, replica placement and load for the scenarios of cluster changes."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from respkv.control.status import ChangeStatus
from tests.sim.cluster import Sim
from tests.support.wire import Wire

SHORT_LOG = {"journal_keep_bytes": 0, "appendfsync": "no"}
"""Options with which a new replica starts from a snapshot, and only a change syncs the journal."""


def progress(sim: Sim, name: str = "a") -> ChangeStatus:
    return sim[name].server.changes.status().change


def waiters(sim: Sim, name: str, shard: int) -> int:
    """Returns the number of the node's blocked clients that the shard's leader has queued."""
    return len(sim.handle(name, shard).blocked.waiting())


# --- replicas


def offer_placement(sim: Sim, names: str) -> None:
    """Gives all nodes a map that places the only shard on the nodes `names`, without the steps of a planned change."""
    current = sim.world.cluster_map
    topology = replace(current.topology.with_replicas(0, tuple(names)), epoch=current.topology.epoch + 1)
    placed = replace(current, revision=current.revision + 100, topology=topology)
    for node in sim.world.up():
        sim.act(node.name, partial(node.core.maps.offer, placed))


def is_placed(sim: Sim, names: str) -> bool:
    """Returns whether the nodes `names` have complete replicas, and the others have deleted theirs."""
    return all(
        0 in node.replicas and node.replicas[0].progress().is_complete
        if node.name in names
        else not node.replicas and not (node.disk.root / "shard-0").exists()
        for node in sim.world.up()
    )


def move(sim: Sim, names: str) -> None:
    offer_placement(sim, names)
    sim.run_until(lambda: is_placed(sim, names), f"the shard is on {names}")


# --- load

Workload = Iterator[None]
"""A client that yields whenever it has commands in flight."""


def request(wire: Wire, *commands: str | Sequence[Any]) -> Generator[None, None, list[Any]]:
    """Sends a workload's pipeline, lets the other workloads run, and returns the replies."""
    wire.send(*commands)
    yield
    return wire.replies(len(commands))


def run_workloads(sim: Sim, workloads: Sequence[Workload], until: Callable[[], object]) -> None:
    end = sim.world.now + 60
    while not until():
        assert sim.world.now < end, "timed out under load"
        for workload in workloads:
            next(workload)
