"""A key that a script reads without declaring it is invalidated in its client's cache."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.keyspace.keys import Keys
from respkv.keyspace.values import ChangeInFlight
from respkv.server.events.peer_messages import CHANGED, SCRIPT_READ
from respkv.shard.protocol.messages import READ_DONE
from tests.scenarios.server.pushes import invalidation, is_silent, tracking
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

GET = "return redis.call('GET', ARGV[1])"
LIBRARY = """#!lua name=library
redis.register_function{function_name='get', flags={'no-writes'}, callback=function(_, args)
  return redis.call('GET', args[1])
end}"""
FULL_INVALIDATION = [b"invalidate", None]

READS = {
    "EVAL": lambda key: [["EVAL", GET, 1, "declared", key]],
    "EVAL_RO": lambda key: [["EVAL_RO", GET, 1, "declared", key]],
    "no keys": lambda key: [["EVAL_RO", GET, 0, key]],
    "FCALL": lambda key: [f"FCALL get 1 declared {key}"],
    "FCALL_RO": lambda key: [f"FCALL_RO get 1 declared {key}"],
    "MULTI": lambda key: ["MULTI", "INCR {declared}n", ["EVAL", GET, 1, "declared", key], "EXEC"],
    "read-only MULTI": lambda key: ["MULTI", ["EVAL_RO", GET, 1, "declared", key], "EXEC"],
    "after a write": lambda key: ["INCR n", ["EVAL", GET, 1, "declared", key], "PING"],
    "after a read": lambda key: ["GET {declared}n", ["EVAL_RO", GET, 1, "declared", key], "PING"],
    "after SELECT": lambda key: ["SELECT 1", ["EVAL_RO", GET, 1, "declared", key], "SELECT 0"],
    "MGET": lambda key: [["EVAL", "return redis.call('MGET', 'a', 'b', 'c', ARGV[1])", 0, key]],
}


def assert_reads_are_tracked(sim: Sim, through: str, shards: int, mode: str = "ON") -> None:
    writer, client = sim.connect("a"), tracking(sim, through, mode=mode)
    writer(
        [
            "FUNCTION",
            "LOAD",
            LIBRARY,
        ]
    )
    for number, (name, read) in enumerate(READS.items()):
        for shard in range(shards):
            for key in sim.keys_of_shard(shard, 2, f"{number}:"):  # a script's first call may take another route
                client.pipeline(*read(key))
                writer(f"SET {key} 1")
                assert not is_silent(client, 0.2), f"{name} on shard {shard}"
                assert client.reply() == invalidation(key)


@pytest.mark.parametrize("through", ["a", "b"], ids=["leader", "follower"])
def test_an_undeclared_key_is_invalidated(through: str):
    with Sim() as sim:
        assert_reads_are_tracked(sim, through, 1)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(("nodes", "through", "mode"), [(3, "c", "ON"), (1, "a", "ON NOLOOP"), (3, "a", "ON NOLOOP")])
def test_an_undeclared_key_of_any_shard_is_invalidated(nodes: int, through: str, mode: str):
    with Sim(nodes=nodes, shards=3) as sim:
        assert_reads_are_tracked(sim, through, 3, mode)


@finds("participant_reports_no_reads")
def test_the_sources_of_a_call_across_shards_are_invalidated():
    with Sim(shards=3) as sim:
        keys, writer = [sim.keys_of_shard(shard)[0] for shard in range(3)], sim.connect("a")
        writer.pipeline(*(f"SADD {key} 1" for key in keys))
        client = tracking(sim, "c")
        assert client(["EVAL", "return #redis.call('SUNION', unpack(ARGV))", 0, *keys]) == 1
        for key in keys:
            writer(f"SADD {key} 2")
            assert not is_silent(client, 0.2)
            assert client.reply() == invalidation(key)


def test_a_write_directly_after_the_read_is_invalidated_after_the_reply():
    with Sim() as sim:
        client, response = tracking(sim, "b"), sim.hold(READ_DONE)
        client.send(["EVAL_RO", GET, 0, "k"])
        sim.run_until(lambda: response.messages, "the leader has read the key")
        sim.call("a", "SET k 1")
        sim.run(0.1)
        response.release()
        assert client.replies(2) == [None, invalidation("k")]


@finds("invalidation_only_before_a_script")
def test_an_invalidation_that_precedes_the_reply_is_repeated_after_it():
    with Sim() as sim:
        client, response = tracking(sim, "b"), sim.hold(READ_DONE)
        client.send("GET k", ["EVAL_RO", GET, 0, "k"])
        sim.run(0.1)
        sim.call("a", "SET k 1")
        sim.run(0.1)
        response.release()
        assert client.replies(3) == [None, invalidation("k"), None]
        assert not is_silent(client, 0.2)
        assert client.reply() == invalidation("k")


@pytest.mark.parametrize("write", ["SET k 1", "FLUSHALL"])
def test_a_key_stays_tracked_if_a_redirected_invalidation_overtakes_the_reply(write: str):
    with Sim() as sim:
        target = sim.connect("b")
        target("HELLO 3")
        client = tracking(sim, "b", mode=f"ON REDIRECT {target('CLIENT ID')}")
        response = sim.hold(READ_DONE)
        client.send(["EVAL_RO", GET, 0, "k"])
        sim.run(0.1)
        sim.call("a", write)
        target.reply()
        response.release()
        client.reply()
        sim.call("a", "SET k 2")
        assert target.reply() == invalidation("k")


def test_a_flush_is_reported_after_the_reply():
    with Sim() as sim:
        client, response = tracking(sim, "b"), sim.hold(READ_DONE)
        client.send("GET other", ["EVAL_RO", GET, 0, "k"])
        sim.run(0.1)
        sim.call("a", "FLUSHALL")
        sim.run(0.1)
        response.release()
        assert client.replies(3) == [None, None, FULL_INVALIDATION]


def test_a_script_after_its_clients_flush_is_tracked():
    with Sim() as sim:
        client = tracking(sim, "b", "other")
        client.send("FLUSHALL", ["EVAL", GET, 0, "k"])
        assert client.replies(3) == [b"OK", FULL_INVALIDATION, None]
        sim.call("a", "SET k 1")
        assert client.reply() == invalidation("k")


@finds("script_holds_no_shard")
def test_the_cache_is_invalidated_if_the_report_of_the_read_is_lost():
    with Sim() as sim:
        client = tracking(sim, "b")
        sim.hold(SCRIPT_READ, CHANGED)
        assert client(["EVAL_RO", GET, 0, "k"]) is None
        sim.kill("a")
        assert not is_silent(client, 5)
        assert client.reply() == FULL_INVALIDATION


def test_only_the_reads_of_a_client_that_caches_them_are_reported():
    with Sim() as sim:
        reports = sim.record(SCRIPT_READ)
        for mode in ("OFF", "ON BCAST", "ON OPTIN"):
            client = tracking(sim, "b", mode=mode)
            client(["EVAL_RO", GET, 0, "k"])
        tracking(sim, "b")(["EVAL", "redis.call('SET', ARGV[1], 1) redis.call('GET', KEYS[1])", 1, "declared", "k"])
        assert not reports
        client.pipeline("CLIENT CACHING YES", ["EVAL_RO", GET, 0, "k"])
        sim.call("a", "SET k 2")
        assert client.reply() == invalidation("k")


def test_a_noloop_clients_own_write_leaves_the_key_tracked():
    with Sim() as sim:
        client = tracking(sim, "b", mode="ON NOLOOP")
        client.pipeline(["EVAL_RO", GET, 0, "k"], "SET k 1")
        assert is_silent(client, 0.2)
        sim.call("a", "SET k 2")
        assert client.reply() == invalidation("k")


def test_a_postponed_read_does_not_put_its_mark_on_another_clients_write():
    with Sim(nodes=1) as sim:
        client, writer = tracking(sim, "a", "k", mode="ON NOLOOP"), sim.connect("a")
        with patch.object(Keys, "__len__", side_effect=ChangeInFlight):
            client.send("DBSIZE")
            sim.run(0.01)
        writer("INCR k")
        assert client.reply() == 0
        assert not is_silent(client, 0.2)
        assert client.reply() == invalidation("k")
