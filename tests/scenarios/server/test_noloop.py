"""CLIENT TRACKING NOLOOP covers the writes of a client's scripts."""

from __future__ import annotations

import pytest

from tests.scenarios.server.pushes import invalidation, is_silent, tracking
from tests.sim.cluster import Sim


def test_a_script_keeps_its_noloop_mark_after_a_call_across_shards():
    with Sim(nodes=1, shards=2) as sim:
        (key,), (other,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        client = tracking(sim, "a", key, mode="ON NOLOOP")
        client(["EVAL", "redis.call('MSET', KEYS[1], 1, KEYS[2], 1) redis.call('SET', KEYS[1], 2)", 2, key, other])
        assert client("PING") == b"PONG"


def test_a_script_keeps_its_noloop_mark_after_a_message():
    with Sim(nodes=1) as sim:
        client = tracking(sim, "a", "key", mode="ON NOLOOP")
        client(["EVAL", "redis.call('PUBLISH', 'news', 1) redis.call('SET', KEYS[1], 1)", 1, "key"])
        assert client("PING") == b"PONG"


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("mode", ["ON NOLOOP", "ON BCAST NOLOOP"])
def test_noloop_covers_a_script_except_in_broadcast_mode(shards, mode):
    with Sim(nodes=1, shards=shards) as sim:
        key, other = sim.keys_of_shard(0)[0], sim.keys_of_shard(shards - 1)[0]
        client = tracking(sim, "a", key, other, mode=mode)
        client(f"MSET {key} 0 {other} 0")
        assert is_silent(client, 0.05)
        assert client(["EVAL", "redis.call('GET', KEYS[2]) return redis.call('INCR', KEYS[1])", 2, key, other]) == 1
        if "BCAST" in mode:
            assert client.reply() == invalidation(key)
        assert is_silent(client, 0.05)
