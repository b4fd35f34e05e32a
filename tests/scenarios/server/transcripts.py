"""The transcripts of random pipelines on simulated nodes, which other servers are compared with."""

from __future__ import annotations

from functools import partial

from tests.sim.cluster import Sim
from tests.support.random_pipelines import transcript


def on_one_shard(seed: int, count: int) -> list:
    with Sim(nodes=1) as sim:
        return transcript(seed, count, partial(sim.connect, "a"), sim.run_until)


def on_three_shards(seed: int, count: int) -> list:
    """The seed also chooses the client's node, whether the leaders share a node, and whether writes are reported."""
    with Sim(shards=3, seed=seed, notify_keyspace_events="EA" if seed % 5 == 1 else "") as sim:
        for shard in (1, 2) if seed % 2 else ():
            sim.transfer(shard, "a")
        return transcript(seed, count, partial(sim.connect, "abc"[seed % 3]), sim.run_until)
