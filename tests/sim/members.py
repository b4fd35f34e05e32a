"""Controls for the members of one shard.

Node `a` holds shard 0 and is left alone, so that the map can always be changed. The controls work on shard 1, which is
founded on `b` alone. They write its target into the map directly: the planner would refuse or postpone some targets,
but the shard must be safe with any sequence of them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.constants.tunables import Tunables
from respkv.control.planning.planner import Decision, Plan
from respkv.raft.group import Group
from respkv.raft.messages import INTRODUCED
from tests.sim.cluster import Sim
from tests.sim.network import Hold, raft
from tests.sim.slot_moves import submit_change

SHARD = 1
WAIT_S = 6.0
NO_PLACEMENT = Tunables(placement_tenure_min_s=math.inf)


@contextmanager
def cluster(nodes: int, *, tunables: Tunables = NO_PLACEMENT, **options: Any) -> Iterator[Sim]:
    """Yields the cluster, and runs the final checks on it afterwards."""
    with Sim(nodes, shards=2, replicas=1, tunables=tunables, **options) as sim:
        yield sim
        heal(sim)
        sim.verify()


def group(sim: Sim, name: str) -> Group:
    return sim.replica(name, SHARD).group


def has_replica(sim: Sim, name: str) -> bool:
    return SHARD in sim[name].replicas


def write(sim: Sim, through: str = "a", seconds: float = WAIT_S) -> None:
    """Checks that the shard acknowledges a write within `seconds`."""
    sim.wait_applied(sim.invoke(through, f"INCR {sim.keys_of_shard(SHARD)[0]}"), seconds)


# -- faults


def drop(sim: Sim, sources: str, targets: str, *kinds: int) -> Hold:
    """Holds back the shard's Raft messages of these kinds, or all of them. An empty set of nodes stands for all."""
    return sim.hold(*kinds, sources=sources, targets=targets, where=lambda each: raft(each) and each[1] == SHARD)


def cut_off(sim: Sim, names: str) -> None:
    """Drops the shard's Raft messages between these nodes and all others. The links stay up."""
    others = "".join(name for name in sim.world.names if name not in names)
    drop(sim, names, others)
    drop(sim, others, names)


def heal(sim: Sim) -> None:
    """Ends all holds, and loses their messages."""
    for hold in list(sim.world.network.holds):
        hold.discard()


def lose_data(sim: Sim, name: str) -> None:
    """Makes a replica discard its data and its log, as it does when it finds corruption."""
    replica = sim.replica(name, SHARD)
    sim.act(name, replica._start_over)


# -- changes


def set_target(sim: Sim, names: str) -> None:
    """Assigns the shard to these nodes in the map, and does not wait."""

    def request(current: ClusterMap, _view: object) -> Decision:
        topology = current.topology.with_replicas(SHARD, tuple(names))
        return Decision(Plan(title=f"target {names}", lines=()), replace(current, topology=topology))

    submit_change(sim, request)


def change_map(sim: Sim, names: str) -> None:
    """Sets the target, and waits until `b` has that map. The epoch rises even if the target stays the same."""
    maps = sim["b"].core.maps
    epoch = maps.current.topology.epoch
    set_target(sim, names)
    sim.run_until(lambda: maps.current.topology.epoch > epoch, "b has the new map", WAIT_S)


def wait_for_voters(sim: Sim, names: str) -> None:
    def is_committed() -> bool:
        leader = sim.world.leader_of(SHARD)
        return leader is not None and leader.group.committed_configuration.voters.keys() == set(names)

    sim.run_until(is_committed, f"the voters are {names}", WAIT_S)


def wait_for_target(sim: Sim) -> None:
    sim.run_until(lambda: sim.world.is_at_target(SHARD), "the replicas are those of the map", WAIT_S)


def change_to(sim: Sim, names: str) -> None:
    """Assigns the shard to these nodes, and waits until exactly they hold it."""
    set_target(sim, names)
    sim.run_until(lambda: sim.world.cluster_map.placement[SHARD] == tuple(names), "the map has the target", WAIT_S)
    wait_for_target(sim)


def begin_change(sim: Sim, names: str) -> None:
    """Sets the target, and stops when the leader `b` has appended a change of voters, which no other node has yet."""
    before = set(group(sim, "b").configuration.voters)
    set_target(sim, names)
    sim.run_until(lambda: group(sim, "b").configuration.voters.keys() != before, "b changes the voters", WAIT_S)


def add_non_voters(sim: Sim, names: str) -> Hold:
    """Adds non-voters that acknowledge entries. They never learn that they are filled while the returned hold lasts."""
    hold = drop(sim, "", names, INTRODUCED)
    set_target(sim, "".join(sim.world.cluster_map.placement[SHARD]) + names)
    leader = group(sim, "b")
    sim.run_until(
        lambda: all(name in leader.nodes and leader.matched(name) for name in names), f"{names} have entries", WAIT_S
    )
    return hold


@contextmanager
def without_steps(sim: Sim) -> Iterator[None]:
    """Keeps the leader `b` from appending configuration entries."""
    with patch.object(sim.replica("b", SHARD).membership, "advance", lambda: None):
        yield


@contextmanager
def filled_non_voters(sim: Sim, names: str) -> Iterator[None]:
    """Adds non-voters that have all the data and may vote. They are not promoted until the block ends."""
    hold = add_non_voters(sim, names)
    with without_steps(sim):
        hold.discard()
        sim.run_until(lambda: all(group(sim, name).votes for name in names), f"{names} are filled", WAIT_S)
        sim.run(0.1)
        yield
