"""A pause, a disconnect or a write fence affects the commands of a merged pipeline as if they had come singly."""

import pytest

from respkv.constants.tunables import Tunables
from respkv.shard.protocol.messages import FORWARD
from tests.sim.cluster import Sim
from tests.sim.executions import slow_scripts

SLOW = ["EVAL", "for i = 1, 30000 do end return redis.call('INCR', KEYS[1])", 1, "{a}count"]


@pytest.fixture
def sim():
    with Sim(shards=3, tunables=Tunables(slow_run_s=0.005, reply_part_bytes_max=256 << 10)) as sim:
        slow_scripts(sim)
        yield sim


def count(sim):
    return int(sim.call("a", "GET {a}count") or 0)


def begin(sim, client, *last):
    """Sends ten slow scripts and `last`, and waits until only some of the scripts have run."""
    client.send(*[SLOW] * 10, *last)
    assert sim.run_until(lambda: count(sim)) < 10


def test_a_client_that_leaves_during_a_pause_finishes_after_it(sim):
    with sim.connect("c") as client:
        begin(sim, client)
        sim.call("c", "CLIENT PAUSE 60000 WRITE")
    sim.run(1)
    assert count(sim) < 10
    sim.call("c", "CLIENT UNPAUSE")
    sim.run_until(lambda: count(sim) == 10)


@pytest.mark.parametrize("pop", [["LPOP {a}jobs"], ["MULTI", "INCR {a}count", "LPOP {a}jobs", "EXEC"]])
@pytest.mark.parametrize("backlog", [[], ["TIME", "INCR {a}count"]])
def test_a_client_that_has_gone_stops_at_its_first_pop(sim, pop, backlog):
    sim.call("a", "RPUSH {a}jobs job")
    with sim.connect("c") as client:
        client_id = client("CLIENT ID")
        begin(sim, client, *pop, "INCR {a}count", *backlog)
    sim.run(10)
    assert (count(sim), sim.call("a", "LLEN {a}jobs")) == (10, 1)
    assert not sim.call("c", f"CLIENT LIST ID {client_id}")


def test_a_pause_of_writes_holds_no_reads(sim):
    with sim.connect("c") as client:
        keys, value = [sim.keys_of_shard(shard)[0] for shard in range(3)], b"x" * 100_000
        client.pipeline(*(["SET", key, value] for key in keys))
        client.socket.stop_reading()
        client.send(*(f"GET {key}" for key in keys * 30))
        sim.run(0.5)
        sim.call("c", "CLIENT PAUSE 600000 WRITE")
        client.socket.resume_reading()
        assert client.replies(90) == [value] * 90


def test_a_fence_refuses_only_the_writes_that_it_covers():
    with Sim(shards=3, cluster_timeout_ms=500) as sim, sim.connect("c") as client:
        (late,), (first, second), (third,) = sim.keys_of_shard(0), sim.keys_of_shard(1, 2), sim.keys_of_shard(2)
        sim.hold_from(FORWARD, "c", "a")
        client.send(f"MSET {late} 1 {first} 1")
        assert client.outcome() == "TIMEOUT"
        count = ["EVAL", "return redis.call('INCR', KEYS[1])", 1]
        client.send([*count, third], f"EXISTS {third}")
        assert [client.outcome() for _ in range(2)] == ["CLUSTERDOWN", 0]
        other = sim.send("c", [*count, second], [*count, first], [*count, second])
        assert [other.outcome() for _ in range(3)] == [1, "CLUSTERDOWN", 2]
