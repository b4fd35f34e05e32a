"""A node announces the stalls that large requests cause, and they then cause no election."""

from __future__ import annotations

import asyncio

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import ACK, EXTEND_TIMEOUT, PREVOTE
from respkv.resp.encoder import encode_commands
from respkv.server.limits import stalls
from respkv.shard.protocol.messages import READ_DONE
from tests.sim import costs
from tests.sim.cluster import Sim
from tests.sim.executions import ENDLESS, slow_scripts
from tests.sim.mutations import finds

STALL_S = 2.0
WORDS = [b"%d" % number for number in range(100)]


@pytest.fixture
def sim():
    with Sim(shards=2, tunables=Tunables(slow_arguments=50, slow_request_bytes=5000, slow_entry_records=10)) as sim:
        yield sim


def assert_leaders_survive_a_stall_of(sim, names):
    terms = [sim.replica("c", shard).group.term for shard in (0, 1)]
    for name in names:
        sim[name].pause(STALL_S)
    sim.run(STALL_S + 1)
    assert (sim.leaders, [sim.replica("c", shard).group.term for shard in (0, 1)]) == ("ab", terms)


@pytest.mark.parametrize("words", [WORDS, [bytes(10_000)]], ids=["arguments", "bytes"])
def test_the_node_that_receives_a_large_request_keeps_its_shards(sim, words):
    client, request = sim.connect("b"), encode_commands([[b"SADD", sim.keys_of_shard(0)[0].encode(), *words]])
    announced = sim.record(EXTEND_TIMEOUT, sources="b", targets="c")
    client.socket.sendall(request[:-1])
    sim.run(0.05)
    assert bool(announced) == (len(words) == 1)  # the buffer of a large argument may have to be copied as it grows
    client.socket.sendall(request[-1:])
    sim.run(0.05)
    assert_leaders_survive_a_stall_of(sim, "b")


@pytest.mark.parametrize("words", [WORDS, [bytes(10_000)]], ids=["arguments", "bytes"])
def test_the_leader_announces_a_large_write(sim, words):
    assert sim.call("c", [b"SADD", sim.keys_of_shard(0)[0].encode(), *words]) == len(words)
    assert_leaders_survive_a_stall_of(sim, "a")


def test_the_leader_announces_large_replies_that_follow_a_write():
    with Sim(shards=2, tunables=Tunables(slow_request_bytes=500_000)) as sim:
        large, small = sim.keys_of_shard(0, 2)
        sim.call("a", ["SET", large, bytes(100_000)])
        sim.connect("a").pipeline(f"INCR {small}", *[f"GET {large}"] * 6)
        assert_leaders_survive_a_stall_of(sim, "a")


def test_the_node_that_routes_a_long_transaction_keeps_its_shards(sim):
    client = sim.send("b", "MULTI", *[f"INCR {sim.keys_of_shard(0)[0]}"] * 30)
    client.outcomes()
    assert client("EXEC")[-1] == 30
    assert_leaders_survive_a_stall_of(sim, "b")


@pytest.mark.parametrize("disconnects", [False, True])
def test_removing_many_subscriptions_is_announced(sim, disconnects):
    client = sim.send("b", [b"SUBSCRIBE", *WORDS])
    sim.run(0.01)
    announced = sim.record(EXTEND_TIMEOUT, sources="b")
    if disconnects:
        client.socket.close()
    else:
        client.send("UNSUBSCRIBE")
    sim.run(0.01)
    assert announced


@pytest.mark.slow
@pytest.mark.parametrize("names", ["bc", "ac"])
def test_a_majority_may_stall_while_it_applies_many_records(sim, names):
    sim.call("a", ["MSET", *(word for key in sim.keys_of_shard(0, 10) for word in (key, "v"))])
    sim.wait_caught_up()
    assert_leaders_survive_a_stall_of(sim, names)


def test_followers_announce_that_they_decode_a_large_entry():
    with Sim(tunables=Tunables(log_chunk_bytes=1000, slow_request_bytes=5000)) as sim:
        announced = sim.record(EXTEND_TIMEOUT, sources="b", targets="a")
        sim.call("a", [b"SET", b"key", bytes(2000)])
        assert not announced
        sim.call("a", [b"SET", b"key", bytes(3000)])
        sim.wait_caught_up()
        assert announced


@pytest.mark.slow
def test_replicas_announce_stalls_until_a_large_value_is_synced():
    with Sim(tunables=Tunables(log_chunk_bytes=1000, slow_request_bytes=200_000)) as sim:
        sim.run(stalls.RENEW_AFTER_S)
        leader, follower = (sim.record(EXTEND_TIMEOUT, sources=name) for name in "ab")
        sim.send("a", [b"SET", b"key", bytes(600_000)])
        sim.run_until(lambda: follower)
        assert sim.replica("a").group.appending
        for is_synced, seconds in (False, 2), (True, Tunables().data_sync_every_s):
            sim.run(seconds)
            leader.clear()
            follower.clear()
            sim.run(1.5)
            assert bool(leader) == bool(follower) == (not is_synced)


@pytest.mark.slow
@pytest.mark.parametrize("slow_request_bytes", [100_000, 1 << 20])
def test_a_node_announces_a_large_response_before_it_arrives(slow_request_bytes):
    with Sim(shards=2, tunables=Tunables(slow_response_bytes=50_000, slow_request_bytes=slow_request_bytes)) as sim:
        key = sim.keys_of_shard(0)[0].encode()
        sim.call("a", [b"RPUSH", key, *WORDS * 40])
        sim.run(stalls.STALL_S)
        sim.hold(READ_DONE, targets="b")
        sim.send("b", [b"LRANGE", key, b"0", b"-1"])
        sim.run(1)
        assert_leaders_survive_a_stall_of(sim, "b")


@pytest.mark.slow
def test_deleting_many_journal_segments_is_announced():
    with Sim(tunables=Tunables(slow_request_bytes=5000), journal_segment_bytes=8192) as sim:
        sim.run(stalls.RENEW_AFTER_S)
        announced, journal = sim.record(EXTEND_TIMEOUT, sources="a"), sim["a"].core.journal
        for _ in range(100):
            sim.call("a", [b"SET", b"key", bytes(1000)])
        announced.clear()
        sim.run_until(lambda: journal.file_bytes < 50_000, seconds=120)
        sim.run(0.01)
        assert announced


@pytest.mark.slow
def test_a_leader_sends_heartbeats_between_consecutive_short_stalls(sim):
    term = sim.replica("c").group.term
    for _ in range(10):
        sim["a"].pause(0.3)
        sim.run(0.305)
    assert (sim.leaders, sim.replica("c").group.term) == ("ab", term)


def test_a_slow_command_protects_the_other_shards_of_its_node(sim):
    sim.transfer(1, "a")
    slow_scripts(sim)
    announced = sim.record(EXTEND_TIMEOUT, sources="a", targets="c")
    sim.send("a", ["EVAL", ENDLESS, 1, sim.keys_of_shard(0)[0]])
    sim.run(0.3)
    assert [message[1] for message in announced].count(1) == 1
    sim.call("b", "SCRIPT KILL")


@pytest.mark.slow
def test_a_leader_steps_down_if_its_followers_stay_silent_after_their_announcement(sim):
    sim.act("c", sim["c"].server.stalls.announce)
    sim.run(0.05)
    sim.isolate("a")
    sim.run(stalls.STALL_S + 1)
    assert not sim.replica("a").group.leader


def test_ordinary_requests_announce_nothing(sim):
    announced = sim.record(EXTEND_TIMEOUT)
    client = sim.send("c", *(["SADD", "key", *WORDS[:40]] for _ in range(5)))
    assert client.outcomes() == [40, 0, 0, 0, 0]
    assert not announced


def test_a_command_with_many_arguments_is_parsed_one_read_per_loop_iteration(sim):
    client, request = sim.connect("a"), encode_commands([[b"SADD", b"key", *WORDS]])
    sim.run(0.01)
    (connection,) = sim["a"].server.clients.values()
    sim.act("a", lambda: [connection.transport.arrive(part) for part in (request[:-20], request[-20:])])
    assert connection.parser.pending_bytes == len(request) - 20
    assert client.reply() == len(WORDS)


def test_the_reads_that_a_node_forwards_together_are_spread_over_loop_iterations() -> None:
    with Sim() as sim:
        sim.call("a", "HSET h f v")
        wires, batcher, machine = (
            [sim.connect("b") for _ in range(30)],
            sim.handle("a").batcher,
            sim.replica("a").machine,
        )
        bursts, read, now = [0], machine.answer, batcher.now

        def slow_read(*args, **options):
            bursts[-1] += 1
            asyncio.get_running_loop().call_soon(bursts.append, 0)
            return read(*args, **options)

        machine.answer, batcher.now = slow_read, lambda: now() + 0.004 * sum(bursts)
        sim["b"].pause(0.05)  # so that it forwards all reads in one request
        for wire in wires:
            wire.send("HGETALL h")
        assert [wire.reply() for wire in wires] == [[b"f", b"v"]] * len(wires)
        assert 1 < max(bursts) <= 6


def test_a_shorter_announcement_does_not_end_a_longer_one(sim) -> None:
    sim.act("a", sim["a"].server.stalls.announce)
    sim.act("a", lambda: sim.handle("a").attachment.announce_stall(1))
    sim.run(0.05)
    assert_leaders_survive_a_stall_of(sim, "a")


def test_a_replica_serves_a_stale_read_with_many_arguments(sim) -> None:
    wire = sim.connect("c", cluster_view=True)
    assert wire("READONLY") == b"OK"
    sim.kill("a")
    sim.kill("b")
    assert wire([b"MGET", *(b"{k}" + word for word in WORDS)]) == [None] * len(WORDS)


def test_the_leader_announces_that_it_decodes_a_large_forwarded_batch():
    with Sim(tunables=Tunables(slow_response_bytes=300)) as sim:
        announced = sim.record(EXTEND_TIMEOUT, sources="a", targets="c")
        assert (sim.call("b", [b"SADD", b"key", *WORDS[:10]]), announced) == (10, [])
        assert sim.call("b", [b"SADD", b"key", *WORDS]) == 90
        assert announced


def test_an_announced_stall_does_not_delay_the_election_after_its_leader_has_stepped_down():
    with Sim() as sim:
        sim.act("a", lambda: sim.handle("a").attachment.announce_stall(stalls.STALL_S))
        silence = sim.hold(ACK)
        sim.run_until("leader_lost")
        silence.discard()
        sim.run(2)
        assert any(sim.replica(name).group.readable for name in "abc")


def test_a_follower_that_announces_stalls_does_not_block_an_election(sim):
    """With `c` down, shard 0 needs the vote of `a`, which `b` still considers its leader."""
    slow_scripts(sim)
    sim.kill("c")
    silence = sim.hold(ACK, targets="a")
    sim.run_until(lambda: not sim.replica("a").group.leader)
    campaigns = sim.hold(PREVOTE)
    silence.discard()
    sim.send("b", ["EVAL", ENDLESS, 1, sim.keys_of_shard(1)[0]])
    sim.run(0.2)
    campaigns.discard()
    assert sim.call("a", ["SET", sim.keys_of_shard(0)[0], "v"]) == b"OK"
    assert sim.call("a", "SCRIPT KILL") == b"OK"


def test_the_announcement_of_one_follower_does_not_excuse_the_silence_of_the_others():
    with Sim(nodes=5, replicas=5) as sim:
        sim.act("b", lambda: sim.handle("b").attachment.announce_stall(stalls.STALL_S))
        sim.kill("cde")
        sim.run(STALL_S)
        assert not sim.replica("a").group.leader


# -- the end of a stall


def assert_silent_leader_is_replaced_in_time(sim):
    sim["a"].pause(STALL_S)
    assert sim.send("b", ["SET", sim.keys_of_shard(0)[0], 1]).outcome(within_s=1.1) == b"OK"


@finds("stall_outlives_its_work")
def test_a_slow_command_that_has_ended_does_not_delay_a_silent_failover():
    for cost_s, quiet_s in (0.012, 0.06), (1.5, 0.2):
        with Sim() as sim:
            costs.charge(sim.world, lambda spec, _args, cost_s=cost_s: cost_s * (spec.name == "sunionstore"))
            announced = sim.record(EXTEND_TIMEOUT, sources="a")
            assert sim.call("a", "SUNIONSTORE all some") == 0
            sim.run(quiet_s)
            assert announced
            assert_silent_leader_is_replaced_in_time(sim)


def test_a_large_request_that_has_its_reply_does_not_delay_a_silent_failover(sim):
    assert sim.call("a", [b"SADD", sim.keys_of_shard(0, 2)[1].encode(), *WORDS]) == len(WORDS)
    sim.run(0.2)
    assert_silent_leader_is_replaced_in_time(sim)


@finds("stall_ends_within_a_chain")
def test_an_announcement_lasts_through_a_chain_of_stalls():
    with Sim(shards=2) as sim:
        sim.act("a", sim["a"].server.stalls.announce)
        for _ in range(2 * stalls.QUIET_TICKS):
            sim["a"].pause(0.2)
            sim.run(0.21)
        assert_leaders_survive_a_stall_of(sim, "a")


@finds("stall_ends_before_the_reply")
def test_an_announcement_lasts_while_a_large_request_waits_for_its_reply():
    with Sim(shards=2, tunables=Tunables(slow_arguments=50)) as sim:
        sim.hold(READ_DONE)
        client, request = sim.connect("b"), encode_commands([[b"SMISMEMBER", sim.keys_of_shard(0)[0].encode(), *WORDS]])
        client.socket.sendall(request[:-1])
        sim.run(0.01)
        client.socket.sendall(request[-1:])
        sim.run(1)
        assert_leaders_survive_a_stall_of(sim, "b")


def test_a_client_that_has_blocked_after_a_large_request_keeps_no_later_announcement():
    with Sim(tunables=Tunables(slow_arguments=50)) as sim:
        client, request = sim.connect("a"), encode_commands([[b"SADD", b"set", *WORDS]])
        client.socket.sendall(request[:-1])
        sim.run(0.01)
        client.socket.sendall(request[-1:] + encode_commands([[b"BLPOP", b"jobs", b"0"]]))
        sim.run(stalls.STALL_S + 1)
        sim.act("a", sim["a"].server.stalls.renew)
        sim.run(0.5)
        assert_silent_leader_is_replaced_in_time(sim)


def test_an_announcement_lasts_while_a_large_batch_waits_for_its_commit():
    with Sim(shards=2, tunables=Tunables(slow_response_bytes=300)) as sim:
        for name in "abc":
            sim.slow_disk(name, 2)
        sim.send("b", [b"SADD", sim.keys_of_shard(0)[0].encode(), *WORDS])
        sim.run(1)
        assert_leaders_survive_a_stall_of(sim, "a")


def test_slow_work_is_announced_again_right_after_a_withdrawal(sim):
    sim.act("a", sim["a"].server.stalls.renew)
    sim.run(0.2)
    sim.act("a", sim["a"].server.stalls.renew)
    assert_leaders_survive_a_stall_of(sim, "a")
