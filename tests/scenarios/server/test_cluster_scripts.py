"""A script on `cluster-port` never counts or deletes the keys of another master."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim


def call_from_script(sim: Sim, name: str, command: str):
    return sim.connect(name, cluster_view=True)(["EVAL", f"return redis.call('{command}')", 0])


def write_to_each_shard(sim: Sim) -> None:
    for shard in sim.world.shards:
        assert sim.call("a", f"SET {sim.keys_of_shard(shard)[0]} value") == b"OK"


def test_only_a_script_that_could_reach_another_master_is_refused_the_whole_keyspace() -> None:
    with Sim(nodes=2, shards=3) as sim:
        assert sim.leaders == "aba"
        write_to_each_shard(sim)
        for command in ("DBSIZE", "FLUSHDB", "FLUSHALL"):
            refusal = f"{command} is not allowed from a script that may use several shards"
            assert refusal in str(call_from_script(sim, "a", command))
        assert call_from_script(sim, "b", "DBSIZE") == 1
        assert call_from_script(sim, "b", "FLUSHALL") == b"OK"
        assert sim.call("a", ["EVAL", "return redis.call('DBSIZE')", 0]) == 2


@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL"])
def test_a_script_on_the_only_master_counts_and_deletes_the_keys_of_all_shards(flush: str) -> None:
    with Sim(nodes=1, shards=2) as sim:
        write_to_each_shard(sim)
        assert call_from_script(sim, "a", "DBSIZE") == 2
        assert call_from_script(sim, "a", flush) == b"OK"
        assert sim.call("a", "DBSIZE") == 0
