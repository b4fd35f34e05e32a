"""A script on several shards holds only the reply of its current call."""

from __future__ import annotations

import tracemalloc

import pytest

from respkv.constants.tunables import Tunables
from respkv.shard.cross_shard.messages import Execute
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

VALUE_BYTES = 50_000
LIMIT = Tunables(reply_bytes_max=10 * VALUE_BYTES, reply_part_bytes_max=VALUE_BYTES // 2)
CALLS = {"GET": "#redis.call('GET', KEYS[2])", "MGET": "#redis.call('MGET', KEYS[1], KEYS[2])[1]"}


def reading(call: str, count: int, keys: list[str]) -> list:
    return ["EVAL", f"local sum = 0 for i = 1, {count} do sum = sum + {CALLS[call]} end return sum", 2, *keys]


def store_values(sim: Sim) -> list[str]:
    keys = [sim.keys_of_shard(shard)[0] for shard in range(2)]
    sim.connect("a").pipeline(*(["SET", key, "v" * VALUE_BYTES] for key in keys))
    return keys


@pytest.mark.parametrize("nodes", [1, 3], ids=["direct calls", "messages"])
@pytest.mark.parametrize("call", CALLS)
def test_the_reply_limit_applies_to_each_call(nodes: int, call: str):
    with Sim(nodes=nodes, shards=2, tunables=LIMIT) as sim:
        script = reading(call, 30, store_values(sim))
        assert sim.connect("a")(script) == 30 * VALUE_BYTES
        assert sim.connect("a").pipeline("MULTI", "INCR n", script, "EXEC")[-1] == [1, 30 * VALUE_BYTES]


@pytest.mark.slow
def test_memory_does_not_grow_with_the_calls():
    with Sim(nodes=1, shards=2) as sim:
        client, keys = sim.connect("a"), store_values(sim)
        client(reading("MGET", 1, keys))
        script = reading("MGET", 200, keys)
        script[1] = script[1].replace("do sum", "do redis.call('APPEND', KEYS[2], 'v') sum")  # a new value each time
        tracemalloc.start()
        try:
            client(script)
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak_bytes < 50 * VALUE_BYTES


@finds("kept_replies_unlimited")
def test_a_transaction_stops_once_the_replies_of_one_shard_exceed_the_limit():
    with Sim(nodes=1, shards=2, tunables=LIMIT) as sim:
        home, key = store_values(sim)
        calls = sim["a"].core.server.cross_shard.stats
        commands = [f"GET {key}", ["EVAL", "return redis.call('INCR', ARGV[1])", 0, f"{{{key}}}n"]] * 40
        assert sim.send("a", "MULTI", f"STRLEN {home}", *commands, "EXEC").outcomes()[-1] == "ERR"
        assert calls.direct_calls < 15
        assert sim.call("a", f"GET {{{key}}}n") is None


def test_a_silent_participant_is_given_up_as_soon_after_many_calls():
    with Sim(shards=2) as sim:
        keys = store_values(sim)
        requests = sim.record(Execute.__struct_config__.tag)
        sim.send("a", reading("GET", 2000, keys))
        sim.run_until(lambda: len(requests) > 300, "15 MB have been read")
        sim.isolate("b")
        writer = sim.send("a", f"SET {keys[0]} 1")
        assert writer.socket.wait(3)
