"""Large values are replicated in chunks, and large responses are split or announced."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from respkv.constants.tunables import Tunables
from respkv.peers.frames import is_large
from respkv.raft import chunking
from respkv.raft.messages import APPEND, EXTEND_TIMEOUT
from respkv.shard.pipeline.forwarding.forward_server import REPLY_BYTES_MAX
from respkv.shard.protocol.messages import LATER, READ_DONE
from tests.scenarios.shard.support import append, assert_converged, last_index, stored
from tests.sim.cluster import Sim

CHUNK_BYTES = 100
SMALL_CHUNKS = Tunables(large_value_bytes=CHUNK_BYTES, log_chunk_bytes=CHUNK_BYTES)  # instead of 1 MiB
MIXED = {"a": 10, "b": 5_000, "c": 99, "d": 100, "e": 1}


@pytest.fixture
def sim():
    with Sim(tunables=SMALL_CHUNKS) as sim:
        yield sim


def put(sim, name, **sizes):
    """Sets each key to a value of the given size, in one pipeline."""
    return sim.send(name, *([b"SET", key.encode(), bytes(size)] for key, size in sizes.items()))


@pytest.mark.slow
@pytest.mark.parametrize("name", "ab", ids=["leader", "follower"])
def test_large_and_small_values_are_applied_together_on_every_replica(sim, name):
    client = put(sim, name, log=3, **MIXED)
    sim.run(0.001)
    behind = sim.send(name, "SET log behind")

    def is_applied_everywhere():
        counts = {sum(stored(sim, each, key) == bytes(size) for key, size in MIXED.items()) for each in "abc"}
        assert counts <= {0, len(MIXED)}
        return counts == {len(MIXED)}

    sim.run_until(is_applied_everywhere)
    assert set(client.outcomes() + behind.outcomes()) == {b"OK"}
    assert_converged(sim, b"behind")


@pytest.mark.slow
def test_chunks_are_sent_only_as_fast_as_a_majority_stores_them(sim):
    group, entries = sim.replica("a").group, sim.hold(APPEND, where=lambda message: message[7])
    before, client = group.log.bytes, put(sim, "a", log=20_000)
    sim.run(0.3)
    assert group.appending
    assert group.log.bytes - before <= (chunking.UNCOMMITTED_CHUNKS + 2) * CHUNK_BYTES
    entries.release()
    assert client.outcome() == b"OK"


@pytest.mark.slow
def test_a_value_that_its_leader_leaves_unfinished_is_proposed_again_in_full(sim):
    before, client = last_index(sim, "a"), put(sim, "b", log=20_000)
    sim.run_until(lambda: sim.replica("a").group.commit > before + 20)
    assert sim.replica("a").group.appending
    sim.kill("a")
    assert client.outcome() == b"OK"
    sim.start("a")
    assert_converged(sim, bytes(20_000))
    kinds = Counter(command[0] for command, index, _ in sim.replica("b").group.log if index > before)
    assert kinds[chunking.LAST] == 1
    assert kinds[chunking.PIECE] >= 20 + 20_000 // CHUNK_BYTES


@pytest.mark.slow
def test_appending_pauses_during_a_leadership_transfer_and_then_resumes(sim):
    client = put(sim, "a", log=20_000)
    sim.run_until(lambda: sim.replica("a").group.appending)
    sim.isolate("c")
    sim.begin_transfer("a", "c")
    index = last_index(sim, "a")
    sim.run(0.2)
    assert last_index(sim, "a") == index
    sim.heal()
    assert client.outcome() == b"OK"
    assert_converged(sim, bytes(20_000))


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_large_values_have_one_outcome_and_leak_nothing_under_any_faults(seed):
    with Sim(seed=seed, tunables=SMALL_CHUNKS, cluster_timeout_ms=2000) as sim:
        world, rng, writes = sim.world, random.Random(seed), {}
        world.network.drop = world.network.duplicate = 0.05
        for key in map(str, range(30)):
            if names := [node.name for node in world.up() if node.accepts_clients]:
                value = bytes(rng.choice((10, 500, 5_000)))
                writes[key] = value, sim.send(rng.choice(names), [b"SET", key.encode(), value], f"INCR count{key}")
            sim.run(rng.uniform(0, 0.05))
            victim = rng.choice("abc")
            if rng.random() < 0.15 and sim[victim].up:
                sim.kill(victim, power=True)
                world.at(world.now + rng.uniform(0.1, 1.0), None, sim[victim].start)
            if rng.random() < 0.1:
                sim.isolate(victim, notice=rng.random() < 0.5)
                world.at(world.now + rng.uniform(0.1, 1.0), None, sim.heal)
        world.network.drop = world.network.duplicate = 0.0
        sim.run(5)
        assert_converged(sim, None)
        assert len({sim.replica(name).digest() for name in "abc"}) == 1
        for key, (value, client) in writes.items():
            applied, absent = [value, b"1"], [None, None]
            outcome = "TIMEOUT" if client.socket.is_closed and not client.has_reply else client.outcome()
            allowed = {b"OK": [applied], "CLUSTERDOWN": [absent], "TIMEOUT": [applied, absent]}
            assert [stored(sim, "a", key), stored(sim, "a", f"count{key}")] in allowed[outcome]


def test_a_replica_is_idle_while_another_thread_writes_a_slice(sim):
    leader, iterations = sim.replica("a"), []
    pump = leader.pump

    def count_and_pump():
        iterations.append(sim.world.now)
        assert len(iterations) < 100  # ticks and heartbeats
        pump()

    client = put(sim, "a", log=5_000)
    sim.run_until(lambda: leader.group.appending)
    sim.run_until(lambda: not leader.group.appending)
    sim.slow_disk("a", 0.6)
    sim.run_until(lambda: leader.group.commit == last_index(sim, "a"))
    leader.pump = count_and_pump
    sim.run(0.5)
    assert iterations
    assert not client.has_reply
    del leader.pump
    sim.repair_disk("a")
    assert client.outcome() == b"OK"
    assert_converged(sim, bytes(5_000))


def test_a_leader_counts_commands_by_the_node_that_they_came_through(sim):
    sim.transfer(0, "b")
    sim.wait_caught_up()
    leader = sim.handle("b")
    leader.traffic.take()
    with sim.connect("b", cluster_view=True) as cluster_client:  # it counts for the preferred replica
        assert [cluster_client("STRLEN log") for _ in range(3)] == [0] * 3
    clients = [put(sim, "c", **MIXED), append(sim, "c", "12"), append(sim, "b", "3456")]
    clients.append(sim.send("a", "GET x", "GET y"))
    for client in clients:
        client.outcomes()
    assert leader.traffic.take() == {"a": 3 + 2, "b": 4, "c": len(MIXED) + 2}
    assert leader.traffic.take().total() == 0


# -- forwarded reads


def test_replies_to_forwarded_reads_come_in_messages_of_bounded_size():
    with Sim() as sim:
        value = bytes(REPLY_BYTES_MAX * 2 // 5)
        sim.call("a", [b"SET", b"log", value])
        responses = sim.record(READ_DONE)
        assert sim.send("b", *["GET log"] * 7).outcomes() == [value] * 7
        assert [len(response[4]) for response in responses] == [3, 3, 1]
        assert_converged(sim, value)


def test_a_large_response_is_announced_before_it_is_encoded():
    with Sim(tunables=Tunables(slow_response_bytes=1000)) as sim:
        sim.call("a", [b"SET", b"log", bytes(2000)])
        announced = sim.record(EXTEND_TIMEOUT, sources="a")
        client, peers = sim.send("b", "MGET log"), sim["a"].core.peers

        def queued():
            return [each for each in peers.queued("b") if each[0] in {LATER, READ_DONE}]

        sent = [(message[0], is_large(message)) for message in sim.run_until(queued)]
        assert sent == [(LATER, False), (READ_DONE, True)]
        sim["a"].pause(0.05)
        sim.run(0.04)
        assert announced
        assert client.outcome() == [bytes(2000)]
