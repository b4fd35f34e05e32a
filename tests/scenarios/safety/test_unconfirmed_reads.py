"""Reads without a lease: what confirms the leader, what a confirmation may cost, and when replies are withdrawn."""

from __future__ import annotations

from functools import partial
from itertools import count
from socket import SHUT_WR
from unittest.mock import patch

import pytest

from respkv.raft.messages import ACK, APPEND, TIMEOUT_NOW
from respkv.shard.overload.budget import SHARE_S
from respkv.shard.protocol.messages import READ
from tests.sim.cluster import Sim

PIPELINES = {
    "GET": ["GET key"],
    "another read": ["GETRANGE key 0 -1"],
    "a pipeline": ["GET key", "GETRANGE key 0 -1"] * 8,
    "a long pipeline": ["GET key"] * 1000,
    "a pipeline with a server command": ["GET key", "ECHO new", "GET key"],
    "a script": [[b"EVAL_RO", b"return redis.call('GET', KEYS[1])", b"1", b"key"]],
}
all_pipelines = pytest.mark.parametrize("commands", PIPELINES.values(), ids=PIPELINES)


def test_reads_are_confirmed_by_default_and_a_single_voter_needs_no_confirmation():
    with Sim() as sim:
        assert sim.info("a")["read_mode"] == "readindex"
        assert not sim.handle("a").reads.are_immediate
    with Sim(nodes=1) as sim:
        assert sim.handle("a").reads.are_immediate


@all_pipelines
def test_a_leader_that_was_replaced_while_its_clock_stood_still_answers_no_read(commands):
    with Sim() as sim:
        client = sim.connect("a")
        assert client("SET key old") == b"OK"
        sim.run(0.05)
        acks, news = sim.hold(ACK, targets="a"), sim.hold(targets="a")
        sim.act("a", sim.replica("a").group.replicator.heartbeat)  # it has the clock reading at which the reads arrive
        sim.run(0)
        sim["a"].pause(60, freezes_clocks=True)
        sim.run(0.005)
        later = sim.hold(APPEND, sources="a")
        sim.elect("b")
        sim.call("b", "SET key new")
        client.send(*commands)
        sim.run(0.01)
        sim["a"].resume()
        sim.run(0.001)
        acks.release()
        sim.run(0.05)
        later.release()
        news.release()
        assert client.replies(len(commands)) == [b"new"] * len(commands)


@all_pipelines
def test_reads_need_one_round_of_probes_and_no_disk_while_others_write(commands):
    with Sim() as sim:
        reader, writer = sim.connect("a"), sim.connect("a")
        assert writer("SET key new") == b"OK"
        reader.send(*commands)
        reader.replies(len(commands))
        for name in "abc":
            sim.slow_disk(name, 0.2)
        assert [writer("INCR other") for _ in range(3)] == [1, 2, 3]  # by now they sync on a thread
        probes, sent_at = sim.hold(APPEND), sim.world.now
        writer.send("INCR other")
        reader.send(*commands)
        sim.run(0.01)
        later = sim.hold(APPEND)
        probes.release()
        assert reader.replies(len(commands)) == [b"new"] * len(commands)
        assert sim.world.now - sent_at < 0.05
        later.release()
        assert writer.reply() == 4


def test_a_mixed_pipeline_needs_only_the_round_trip_of_its_entry():
    with Sim() as sim:
        client = sim.connect("a")
        assert client("SET key 1") == b"OK"
        first = sim.hold(APPEND)
        client.send("GET key", "INCR key", "GET key")
        sim.run(0.01)
        sim.hold(APPEND)
        first.release()
        assert client.replies(3) == [b"1", 2, b"2"]


@pytest.mark.parametrize(
    ("options", "through", "is_enough"),
    [({}, "b", True), ({"nodes": 4}, "d", False), ({"nodes": 5, "replicas": 5}, "b", False)],
    ids=["one of three voters", "no replica", "one of five voters"],
)
def test_a_forwarded_read_confirms_the_leader_only_if_the_two_are_a_majority(options, through, is_enough):
    with Sim(**options) as sim:
        client = sim.connect(through)
        assert sim.call("a", "SET key 1") == b"OK"
        acks = sim.hold(ACK)
        client.send("GET key")
        assert client.socket.wait(0.05) == is_enough
        acks.release()
        assert client.reply() == b"1"


def test_a_follower_that_has_voted_for_a_successor_does_not_confirm_the_old_leader():
    with Sim() as sim:
        client = sim.connect("c")
        assert client("SET key old") == b"OK"
        sim.run(0.05)
        news = sim.hold(targets="a", where=lambda message: message[0] != READ)
        sim.deliver("a", "b", (TIMEOUT_NOW, 0, sim.replica("a").group.term))
        sim.run_until("leader_elected", on="b")
        assert sim.call("b", "SET key new") == b"OK"
        assert sim.replica("a").group.leader
        assert client("GET key") == b"new"
        news.release()


@pytest.mark.parametrize("voters", [3, 5])
def test_a_read_asks_only_a_majority_and_the_others_if_that_is_late(voters):
    with Sim(nodes=voters, replicas=voters) as sim:
        client = sim.connect("a")
        sim.run(0.3)
        asked = sim.record(APPEND)
        assert [client("GET key") for _ in range(10)] == [None] * 10
        assert 10 * (voters // 2) <= len(asked) <= 10 * (voters // 2) + voters - 1
        for name in sim.running[1:]:
            sim[name].pause(0.2)
            client.send("GET key")
            assert client.socket.wait(0.05)
            assert client.reply() is None
            sim.run(0.3)


def test_each_read_of_a_client_needs_its_own_confirmation():
    with Sim() as sim:
        client = sim.connect("a")
        acks = sim.hold(ACK)
        client.send("GET key")
        sim.run_until(lambda: acks.messages)
        later = sim.hold(APPEND)
        client.send("STRLEN key")
        sim.run(0.002)
        acks.release()
        assert client.reply() is None
        assert not client.socket.wait(0.02)
        later.release()
        assert client.reply() == 0


@pytest.mark.parametrize("is_replaced", [False, True])
def test_unconfirmed_reads_stay_ahead_of_their_clients_later_commands_and_are_counted_once(is_replaced):
    with Sim() as sim:
        client = sim.connect("a")
        assert client("SET key 1") == b"OK"
        held = sim.hold(sources="a")
        for command in "GET key", "STRLEN key", "SET key 22", "GET key":
            client.send(command)
            sim.run(0.001)
        if is_replaced:
            sim.elect("b")
        held.release()
        assert client.replies(4) == [b"1", 1, b"OK", b"22"]
        assert sim.info("a")["cmdstat_strlen"].startswith("calls=1,")


def test_a_confirmation_in_a_later_term_does_not_release_an_earlier_reply():
    with Sim() as sim:
        client = sim.connect("a")
        assert client("SET key old") == b"OK"
        sim.run(0.05)
        news = sim.hold(targets="a")
        sim.deliver("a", "b", (TIMEOUT_NOW, 0, sim.replica("a").group.term))
        sim.run_until("leader_elected", on="b")
        assert sim.call("b", "SET key new") == b"OK"
        client.send("GET key")
        sim.run(0.001)
        news.release()
        sim.run(0.005)
        sim.begin_transfer("b", "a")
        assert client.reply() == b"new"


@pytest.mark.parametrize("commands", [["GET {0}", "GET {1}"], ["MGET {0} {1}"]], ids=["pipeline", "MGET"])
def test_reads_of_two_shards_wait_for_one_confirmation_of_each(commands):
    with Sim(shards=2) as sim:
        sim.transfer(1, "a")
        client, keys = sim.connect("a"), [sim.keys_of_shard(shard)[0] for shard in range(2)]
        sim.run(0.05)
        of_shard = [sim.hold(ACK, where=lambda message, shard=shard: message[1] == shard) for shard in range(2)]
        client.send(*[command.format(*keys) for command in commands])
        sim.run(0.01)
        sim.hold(APPEND)
        of_shard[0].release()
        assert not client.socket.wait(0.01)
        of_shard[1].release()
        assert client.replies(len(commands)) in ([None, None], [[None, None]])


def test_the_leader_of_a_minority_answers_no_read():
    with Sim(nodes=5, replicas=5) as sim:
        clients = [sim.connect(name) for name in "aab"]
        sim.partition("ab", "cde")
        for client, reads in zip(clients, (1, 3, 1), strict=True):
            client.send(*["GET key"] * reads)
        for client in clients:
            assert str(client.reply()).startswith("CLUSTERDOWN")


def test_a_client_that_has_closed_its_side_gets_its_deferred_replies():
    with Sim() as sim:
        client = sim.connect("a")
        acks = sim.hold(ACK)
        client.send("GET key", "STRLEN key")
        client.socket.shutdown(SHUT_WR)
        sim.run(0.45)  # they are withdrawn meanwhile
        acks.release()
        assert client.replies(2) == [None, 0]


def test_a_pipeline_that_outlasts_its_time_slice_joins_the_line_without_waiting_for_its_confirmation():
    with Sim() as sim:
        server, client, acks = sim["a"].server, sim.connect("a"), sim.hold(ACK)
        slow_clock = partial(next, count(sim["a"].clock(), SHARE_S / 10))
        with (
            patch.object(server.runner, "_now", slow_clock),
            patch.object(server.runner._batched, "_now", slow_clock),
            patch.object(server.shares, "defer_commands", wraps=server.shares.defer_commands) as join_line,
        ):
            client.send(*["STRLEN key"] * 50)
            sim.run(0.01)
        assert join_line.call_count > 2
        assert not client.has_reply
        acks.release()
        assert client.replies(50) == [0] * 50


def test_a_subscriber_continues_after_its_unconfirmed_reads_were_withdrawn_ahead_of_a_message():
    with Sim() as sim:
        client = sim.connect("a")
        client.raw("HELLO 3")
        client.raw("SUBSCRIBE news")
        acks = sim.hold(ACK)
        client.send("GET key")
        sim.run(0.002)
        sim.send("a", "PUBLISH news today")
        sim.run(0.002)
        client.send("SET key 1")
        sim.run(0.002)
        acks.release()
        sim.run(0.1)
        assert client.socket.received.endswith(b"today\r\n_\r\n+OK\r\n")
