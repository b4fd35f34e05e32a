"""Waits that the scenarios of this package share."""

from __future__ import annotations

from tests.sim.cluster import Sim

FOREVER_S = 1e6  # for a pause that the scenario ends itself


def leaders(sim: Sim) -> str:
    """Returns the leader of each shard, in shard order, or `-` for a shard that has none."""
    return "".join(leader.node if (leader := sim.world.leader_of(shard)) else "-" for shard in sim.world.shards)


def wait_for_leaders(sim: Sim, names: str) -> None:
    sim.run_until(lambda: leaders(sim) == names, f"the leaders are {names}")


def rejoin(sim: Sim, names: str) -> None:
    """Starts nodes, and waits until they accept clients and have caught up."""
    sim.start(names)
    sim.run_until(lambda: all(sim[name].accepts_clients for name in names), f"{names} accept clients")
    sim.settle()
