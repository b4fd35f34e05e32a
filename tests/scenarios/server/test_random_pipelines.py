"""Random pipelines give the same replies, messages and data on three shards as on one."""

from __future__ import annotations

from functools import partial

import pytest

from tests.sim.cluster import Sim
from tests.support.random_pipelines import transcript
from tests.support.seeds import seeds

PIPELINES = 12


def on_one_shard(seed: int, count: int) -> list:
    with Sim(nodes=1) as sim:
        return transcript(seed, count, partial(sim.connect, "a"), sim.run_until)


def on_three_shards(seed: int, count: int) -> list:
    """The seed also chooses the client's node, whether the leaders share a node, and whether writes are reported."""
    with Sim(shards=3, seed=seed, notify_keyspace_events="EA" if seed % 5 == 1 else "") as sim:
        for shard in (1, 2) if seed % 2 else ():
            sim.transfer(shard, "a")
        return transcript(seed, count, partial(sim.connect, "abc"[seed % 3]), sim.run_until)


@pytest.mark.parametrize("seed", seeds(2, 30))
def test_three_shards_answer_a_pipeline_as_one_does(seed):
    for found, wanted in zip(on_three_shards(seed, PIPELINES), on_one_shard(seed, PIPELINES), strict=True):
        assert found == wanted
