"""The cluster and the faults of the scenarios for the rules in `docs/internals/cross-shard.md`.

The nodes `a`, `b` and `c` lead shards 0, 1 and 2, so `a` is the coordinator. Node `d` leads none. Each shard has one
replica, unless the fixture `replica_counts` gives it three.
A key belongs to the shard whose number ends its name.
"""

from __future__ import annotations

from contextlib import contextmanager

from respkv.raft.messages import ACK
from tests.sim.cluster import Sim
from tests.sim.workloads.cross_shard_workload import key_on

REPLICAS = 1
STEP_S = 0.05  # enough for a round that nothing delays
X0, X1, X2 = (key_on(shard, 3, b"x:").decode() for shard in range(3))
Y1 = key_on(1, 3, b"y:").decode()


@contextmanager
def three_shards(**options):
    """Yields the cluster after a round that has set `X0`, `X1` and `X2` to 0. Ends with the final checks."""
    with Sim(nodes=4, shards=3, replicas=REPLICAS, **options) as sim:
        assert sim.call("d", f"MSET {X0} 0 {X1} 0 {X2} 0") == b"OK"
        sim.run(STEP_S)
        yield sim
        sim.verify()


def begin(sim, name, *commands):
    """Sends a pipeline, and lets it get as far as it can in `STEP_S`."""
    client = sim.send(name, *commands)
    sim.run(STEP_S)
    return client


def slow_commits(sim, leader, seconds):
    """Makes the commits of a node's shard wait for its slow disk, by withholding one follower's acknowledgements."""
    shard = "abc".index(leader)
    sim.slow_disk(leader, seconds)
    for follower in [each.node for each in sim.world.replicas_of(shard) if each.node != leader][:1]:
        sim.hold(ACK, sources=follower, targets=leader, where=lambda message: message[1] == shard)


def commit_without_telling_b(sim, write):
    """Commits a cross-shard write. Shard 1 stays prepared until the returned hold is released."""
    client = sim.send("a", write)
    sim.run_until("prepare_committed", on="b")
    outcome = sim.hold(sources="a", targets="b")
    assert not isinstance(client.reply(), Exception)
    return outcome
