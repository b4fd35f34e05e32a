"""The planner keeps a pipeline's order and shares its log entries, also with earlier commands in flight."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.raft.messages import ACK
from respkv.server.dispatch.general import GeneralRoute
from tests.sim.cluster import Sim
from tests.sim.sockets import LATENCY_S

SCRIPT = "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])"


@pytest.fixture
def general():
    with patch.object(GeneralRoute, "dispatch", autospec=True, side_effect=GeneralRoute.dispatch) as dispatch:
        yield dispatch


@pytest.mark.parametrize("through", ["a", "c"])
def test_a_push_and_its_blocking_pop_share_an_entry(through, general):
    with Sim() as sim:
        log = sim.replica("a").group.log
        before = log.last_index
        general.reset_mock()
        assert sim.connect(through).pipeline("RPUSH jobs 1 2", "BLPOP jobs 0") == [2, [b"jobs", b"1"]]
        assert (log.last_index - before, general.called) == (1, False)


def test_a_blocked_pop_delays_later_commands_but_not_earlier_replies():
    with Sim() as sim:
        client = sim.send("b", "INCR before", "BLPOP jobs 0", "INCR after")
        assert client.reply() == 1
        sim.run(0.1)
        assert sim.call("a", "GET after") is None
        sim.call("a", "RPUSH jobs one")
        assert client.replies(2) == [[b"jobs", b"one"], 1]


@pytest.mark.parametrize("through", ["a", "c"])
def test_commands_in_flight_do_not_force_the_general_route(through, general):
    with Sim() as sim:
        subscriber, client = sim.connect("b"), sim.connect(through)
        subscriber("SUBSCRIBE news")
        client("XGROUP CREATE s g $ MKSTREAM")
        commits = sim.hold(ACK)
        general.reset_mock()
        for burst in (
            ["XADD s 1 f v"],
            ["XREADGROUP GROUP g c STREAMS s >"],
            ["MULTI", "PUBLISH news m", "XLEN s", "EXEC"],
        ):
            client.send(*burst)
            sim.run(0.01)
        assert not subscriber.has_reply
        commits.release()
        assert client.replies(6) == [b"1-0", [[b"s", [[b"1-0", [b"f", b"v"]]]]], b"OK", b"QUEUED", b"QUEUED", [1, 1]]
        assert (subscriber.reply()[-1], client("GET missing"), general.called) == (b"m", None, False)


def test_an_aborted_transaction_publishes_nothing():
    with Sim() as sim:
        subscriber, client = sim.connect("b"), sim.connect("a")
        subscriber("SUBSCRIBE news")
        client("WATCH key")
        sim.call("c", "SET key changed")
        replies = client.pipeline("MULTI", "SET key 1", "PUBLISH news aborted", "EXEC", "PUBLISH news next")
        assert (replies[-2:], subscriber.reply()[-1]) == ([None, 1], b"next")


@pytest.mark.parametrize("through", ["a", "c"])
@pytest.mark.parametrize("publish", [["PUBLISH news m"], ["MULTI", "INCR n", "PUBLISH news m", "EXEC"]], ids=len)
def test_a_message_precedes_the_invalidations_of_later_writes(through, publish):
    with Sim() as sim, sim.connect("b") as listener:
        listener.pipeline("HELLO 3", "CLIENT TRACKING ON", "MGET key1 key2", "SUBSCRIBE news")
        sim.connect(through).pipeline("SET key1 1", *publish, "SET key2 1")
        expected = [[b"invalidate", [b"key1"]], [b"message", b"news", b"m"], [b"invalidate", [b"key2"]]]
        assert listener.replies(3) == expected


@pytest.mark.parametrize("padding", [0, 510, 511])
def test_a_pipelined_script_that_needs_another_shard_keeps_its_place(padding):
    with Sim(shards=2) as sim, sim.connect("a") as client:
        (other,), (own,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        assert client(["EVAL", SCRIPT, 1, own, own]) == 2  # so that it is tentative next time
        before = [f"INCR {own}"] * (1 + padding)
        replies = client.pipeline(*before, ["EVAL", SCRIPT, 1, own, other], f"INCR {other}", f"GET {own}")
        assert replies[padding:] == [3 + padding, 1, 2, b"%d" % (4 + padding)]
        assert sim.client("a").info("commandstats")["cmdstat_eval"]["calls"] == 2


@pytest.mark.parametrize("is_pipelined", [False, True])
@pytest.mark.parametrize("end", ["reset", "protocol error"])
def test_a_tentative_script_is_repeated_although_its_connection_closes(end, is_pipelined):
    with Sim(shards=2) as sim:
        (other,), (own,), client = sim.keys_of_shard(0), sim.keys_of_shard(1), sim.connect("a")
        client(["EVAL", SCRIPT, 1, own, own])
        client.send(*[f"INCR {own}"] * is_pipelined, ["EVAL", SCRIPT, 1, own, other])
        sim.run(2 * LATENCY_S)
        if end == "reset":
            client.socket.close()
        else:
            client.socket.sendall(b"*1\r\n$x\r\n")
            *_, reply, error = client.replies(2 + is_pipelined)
            assert (reply, "Protocol error" in str(error)) == (1, True)
        sim.run(1)
        assert sim.call("a", f"GET {other}") == b"1"


def test_a_script_that_waits_for_a_subscriber_does_not_delay_other_writes():
    with Sim() as sim:
        sim.connect("c")("SUBSCRIBE news")
        scripter, writer = sim.connect("a"), sim.connect("a")
        sim.isolate("c")
        scripter.send(["EVAL", "redis.call('PUBLISH', 'news', 'm') return redis.call('INCR', KEYS[1])", 1, "key"])
        writer.send("INCR other")
        assert (writer.outcome(0.1), scripter.has_reply) == (1, False)


@pytest.mark.parametrize("command", ["SUBSCRIBE news", "CLIENT TRACKING ON BCAST"])
def test_a_transaction_subscribes_no_client_that_has_gone(command):
    with Sim() as sim:
        client, commits = sim.connect("a"), sim.hold(ACK)
        client("HELLO 3")
        client.send("MULTI", "SET key value", command, "EXEC")
        sim.run(0.01)
        client.socket.close()
        sim.run(0.01)
        commits.release()
        sim.run(1)
        assert (sim.call("a", "PUBSUB NUMSUB news"), sim.info("a")["tracking_clients"]) == ([b"news", 0], "0")


def test_a_read_of_several_shards_waits_for_a_transaction_that_has_locked_its_keys():
    with Sim(shards=2) as sim:
        name = sim.leader(0)
        sim.transfer(1, name)
        (first,), (second,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        reader = sim.connect(name)
        for value in range(5):
            writer = sim.send(name, f"MSET {first} {value} {second} {value}")
            while not writer.has_reply:
                assert len(set(reader(f"MGET {first} {second}"))) == 1
            assert reader(f"MGET {first} {second}") == [b"%d" % value] * 2
