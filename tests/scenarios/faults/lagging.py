"""Makes the replica on node c lag."""

from __future__ import annotations

from respkv.raft.messages import APPEND
from tests.sim.cluster import Sim


def write(sim: Sim, shard: int) -> None:
    for key in sim.keys_of_shard(shard, 5):
        sim.call("a", ["SET", key, "value"])


def withhold_entries(sim: Sim, shard: int):
    """Node c still gets heartbeats, so it follows the leader."""
    return sim.hold(APPEND, targets="c", where=lambda message: message[1] == shard and bool(message[7]))
