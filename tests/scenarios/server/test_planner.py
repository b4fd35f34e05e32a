"""The planner keeps a pipeline's order and shares its log entries, also with earlier commands in flight."""

from __future__ import annotations

from random import Random
from unittest.mock import patch

import pytest

from respkv.server.dispatch.general import GeneralRoute
from respkv.server.limits.degradation import CONFIRM_S
from tests.sim.cluster import Sim
from tests.sim.faults.capacity import Capacity, remove_limit
from tests.sim.faults.degraded import degrade, free_disk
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
        commits = sim.hold_commits()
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
def test_a_message_precedes_the_notifications_of_later_writes(through, publish):
    with Sim(notify_keyspace_events="E$") as sim, sim.connect("b") as listener:
        listener.pipeline("SUBSCRIBE __keyevent@0__:set", "SUBSCRIBE news")
        sim.connect(through).pipeline("SET key1 1", *publish, "SET key2 1")
        assert [message[-1] for message in listener.replies(3)] == [b"key1", b"m", b"key2"]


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
        client, commits = sim.connect("a"), sim.hold_commits()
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


PUSH = ["EVAL", "return redis.call('RPUSH', KEYS[1], 'x')", 1, "jobs"]
POP = ["EVAL", "return redis.call('LPOP', KEYS[1])", 1, "jobs"]


def outcomes(client, *commands) -> list:
    """Returns the replies to a pipeline, with each error as its code."""
    return [str(each).split()[0] if isinstance(each, Exception) else each for each in client.pipeline(*commands)]


@pytest.mark.parametrize(("nodes", "through"), [(1, "a"), (3, "b")])
def test_a_pipeline_on_a_nearly_full_disk_is_refused_only_what_adds_data(nodes, through):
    with Sim(nodes=nodes) as sim:
        subscriber, client = sim.connect("a"), sim.connect(through)
        subscriber("SUBSCRIBE news")
        client.pipeline("RPUSH jobs 1 2 3 4 5", "SET old 1")
        for name in sim.running:
            degrade(sim[name])
        sim.run(CONFIRM_S + 0.5)
        steps = [
            ("LPOP jobs", b"1"), ("RPUSH jobs x", "MISCONF"), ("BLPOP jobs 0", [b"jobs", b"2"]),
            ("MULTI", b"OK"), ("LPOP jobs", b"QUEUED"), ("SET new 1", "MISCONF"), ("PUBLISH news lost", b"QUEUED"),
            ("EXEC", "EXECABORT"),
            ("MULTI", b"OK"), ("LPOP jobs", b"QUEUED"), ("PUBLISH news sent", b"QUEUED"), ("EXEC", [b"3", 1]),
            (PUSH, "MISCONF"), (POP, b"4"), ("DEL old", 1), ("BLMOVE jobs done LEFT LEFT 0", "MISCONF"),
            ("LRANGE jobs 0 -1", [b"5"]), ("EXISTS old new done", 0),
        ]  # fmt: skip
        assert outcomes(client, *(command for command, _ in steps)) == [reply for _, reply in steps]
        assert subscriber.reply() == [b"message", b"news", b"sent"]
        for name in sim.running:
            degrade(sim[name], 0.1)  # now every write is refused
        sim.run(CONFIRM_S + 0.5)
        assert outcomes(client, "DEL old", "BLPOP jobs 0", POP, "MULTI", "LPOP jobs", "EXEC", "LLEN jobs") == [
            *("MISCONF", "MISCONF", "MISCONF", b"OK", "MISCONF", "EXECABORT", 1)
        ]
        for name in sim.running:
            free_disk(sim[name])
        sim.run_until(lambda: client("SET new 1") == b"OK", "writes resume")
        assert client.pipeline(PUSH, "MULTI", "LPOP jobs", "EXEC", "BLPOP jobs 0")[3:] == [[b"5"], [b"jobs", b"x"]]


def test_a_pipeline_in_flight_when_the_disk_fills_is_applied_once_and_in_order():
    with Sim(nodes=1, journal_segment_bytes=64 << 10) as sim:
        subscriber, client, large = sim.connect("a"), sim.connect("a"), Random(0).randbytes(48 << 10)
        subscriber("SUBSCRIBE news")
        client(["SET", "padding", large])
        Capacity(sim["a"].disk, 0, is_contended=True)
        transaction = ["MULTI", "LPOP jobs", "PUBLISH news sent", "EXEC"]
        client.send(["RPUSH", "jobs", 1, large], PUSH, *transaction)
        sim.run_until(lambda: sim["a"].journal.is_full, "the journal is full")
        assert not client.socket.wait(0.2)
        assert not subscriber.has_reply
        remove_limit(sim["a"].disk)
        assert client.replies(6) == [2, 3, b"OK", b"QUEUED", b"QUEUED", [b"1", 1]]
        assert subscriber.reply() == [b"message", b"news", b"sent"]
        assert client("LRANGE jobs 0 -1") == [large, b"x"]
