"""The invalidations of a write across shards precede its client's next reply."""

from __future__ import annotations

from functools import partial

import pytest

from respkv.keyspace.keys import Keys
from respkv.raft.messages import ACK
from respkv.server.events.peer_messages import CHANGED
from respkv.shard.protocol.messages import FORWARD
from tests.scenarios.server.pushes import OUTCOME, invalidation, is_silent, release_later, tracking
from tests.sim.cluster import Sim

SET_BOTH = "redis.call('SET', KEYS[1], 1) redis.call('SET', KEYS[2], 1)"


WRITES = {
    "MSET": lambda key, other: [f"MSET {key} 1 {other} 1"],
    "DEL": lambda key, other: [f"DEL {key} {other}"],
    "MULTI": lambda key, other: ["MULTI", f"INCR {key}", f"INCR {other}", "EXEC"],
    "EVAL": lambda key, other: [["EVAL", SET_BOTH, 2, key, other]],
    "BLMOVE": lambda key, other: [f"DEL {other}", f"RPUSH {other} 1", f"BLMOVE {other} {key}:to LEFT LEFT 0"],
    "FLUSHALL": lambda _key, _other: ["FLUSHALL"],
    "FLUSHDB": lambda _key, _other: ["FLUSHDB"],
}


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize(("nodes", "through"), [(1, "a"), (3, "c")])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_across_shards_invalidates_before_the_next_reply(nodes, through, write):
    with Sim(nodes=nodes, shards=3) as sim:
        key, other = f"{{{sim.keys_of_shard(1)[0]}}}", sim.keys_of_shard(2)[0]
        sim.connect(through).pipeline(f"MSET {key} 0 {other} 0", ["SCRIPT", "LOAD", SET_BOTH])
        cached = f"{key}:to" if write == "BLMOVE" else key
        client, commands = tracking(sim, through, cached), WRITES[write](key, other)
        outcomes = sim.hold(OUTCOME)
        client.send(*commands, "PING")
        release_later(sim, outcomes)
        expected = [b"invalidate", None] if write.startswith("FLUSH") else invalidation(cached)
        assert client.replies(len(commands) + 2)[-2:] == [expected, b"PONG"]


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("mode", ["ON", "ON BCAST"])
@pytest.mark.parametrize("is_first", [True, False], ids=["first client", "later client"])
def test_a_client_that_starts_tracking_after_a_flush_is_not_told_of_it(mode, is_first):
    with Sim(shards=3) as sim:
        if not is_first:
            tracking(sim, "c")
        outcomes = sim.hold(OUTCOME)
        client = sim.send("c", "HELLO 3", "FLUSHALL", f"CLIENT TRACKING {mode}")
        release_later(sim, outcomes)
        assert client.replies(3)[1:] == [b"OK", b"OK"]
        assert is_silent(client, 0.5)


def test_a_reply_waits_for_a_participant_for_longer_than_the_cluster_timeout():
    with Sim(shards=2, cluster_timeout_ms=300) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client = tracking(sim, "c", key)
        outcomes = sim.hold(OUTCOME)
        client.send(f"MSET {key} 1 {other} 1", "PING")
        sim.run_until("decision_committed")
        question = sim.hold(FORWARD, sources="b", targets="a")  # the participant asks for the outcome
        assert is_silent(client, 1.0)
        outcomes.release()
        question.release()
        assert client.replies(3)[-2:] == [invalidation(key), b"PONG"]


def test_a_participant_that_cannot_settle_only_delays_the_reply():
    with Sim(shards=2) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client = tracking(sim, "c", key)
        client.send(f"MSET {key} 1 {other} 1")
        sim.run_until("decision_proposed")
        sim.isolate("b")
        assert client.replies(2) in ([b"OK", [b"invalidate", None]], [b"OK", invalidation(key)])


def test_a_read_between_the_flushes_of_two_shards_in_one_loop_iteration_is_invalidated():
    with Sim(shards=2) as sim:
        (key,) = sim.keys_of_shard(1)
        client, first_flush = tracking(sim, "b", key), sim.hold(CHANGED)
        sim.send("a", "FLUSHALL")
        sim.run_until("settle_proposed")
        second_flush = sim.hold(ACK, targets="b")
        sim.run(0.02)
        client.send("HELLO 3", f"GET {key}")  # HELLO sends the pending invalidation ahead of its reply
        sim.run_until(lambda: sim["b"].server.runner.arrived)
        for hold in (first_flush, second_flush):
            for source, _, held in hold.messages:
                sim.act("b", partial(sim["b"].deliver, source, held))
            hold.discard()
        invalidated, _, value = client.replies(3)
        assert (invalidated, value) == ([b"invalidate", None], None)
        sim.call("a", f"SET {key} 1")
        assert client("PING") == [b"invalidate", None]


def test_the_wait_for_the_participants_counts_no_keys(monkeypatch):
    counted = []
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        monkeypatch.setattr(Keys, "__len__", lambda keys: counted.append(keys) or 0)
        assert sim.call("a", ["MSET", *sim.keys_of_shard(0), 1, *sim.keys_of_shard(1), 1]) == b"OK"
        assert not counted
