"""The request latency that a node reports is the one that its clients measure."""

from __future__ import annotations

from statistics import median
from unittest.mock import patch

import pytest

from respkv.server.metrics.request_latency import RECENT_S, UNANSWERED_MAX
from tests.sim import cold
from tests.sim.cluster import Sim

SYNC_S = 0.03


def reported_s(sim, name, kind, percentile="p50"):
    return int(sim.info(name, "respkv")[f"{kind}_latency_{percentile}_usec"]) / 1e6


def counted(sim, name, kind):
    parts = sim.info(name, "respkv")[f"{kind}_latency_counts"].split(",")
    return sum(int(part.split("=")[1]) for part in parts if part)


def timed(sim, client, *commands):
    began_at = sim.world.now
    client.pipeline(*commands)
    return sim.world.now - began_at


@pytest.mark.parametrize("through", ["a", "b"], ids=["leader", "follower"])
@pytest.mark.parametrize(
    "write",
    [["SET k v"], ["INCR n"], ["MULTI", "INCR n", "EXEC"], ["EVAL return(redis.call('incr','n')) 0"]],
    ids=["SET", "INCR", "transaction", "script"],
)
def test_the_median_is_that_of_the_clients_clock_with_a_slow_sync(through, write):
    with Sim(follow_clients=False) as sim:
        for name in "abc":
            sim.slow_disk(name, SYNC_S)
        client = sim.connect(through)
        writes, reads = zip(
            *[(timed(sim, client, *write), timed(sim, client, "GET k")) for _ in range(15)], strict=True
        )
        assert median(writes) >= SYNC_S
        assert reported_s(sim, through, "write") == pytest.approx(median(writes), rel=0.12)
        assert 0 < reported_s(sim, through, "read") == pytest.approx(median(reads), abs=0.001)
        assert reported_s(sim, "c", "write") == 0


@pytest.mark.parametrize(
    ("requests", "reads", "writes"),
    [
        ([["MULTI", "GET k", "GET k", "INCR n", "EXEC"]], 0, 1),
        ([["MULTI", "GET k", "EXEC"]], 0, 1),
        ([["MULTI"], ["GET k"], ["INCR n"], ["EXEC"]], 0, 1),
        ([["MULTI", "INCR n", "EXEC", "MULTI"], ["GET k", "EXEC"]], 0, 2),
        ([["WATCH k", "GET k"], ["MULTI", "SET k v", "EXEC"]], 1, 1),
        ([["GET k", "INCR n", "GET k", "PING"]], 0, 1),
        ([["PING", "GET k", "PING"]], 1, 0),
        ([["EVAL return(1) 0"], ["EVAL_RO return(1) 0"], ["PING"]], 1, 1),
    ],
    ids=["transaction", "reading", "unpipelined", "split", "watch", "mixed pipeline", "reads", "scripts"],
)
def test_a_request_is_a_write_if_any_of_its_commands_is(requests, reads, writes):
    with Sim(nodes=1) as sim:
        client = sim.connect("a")
        for commands in requests * 8:
            sim.run(0.06)
            client.pipeline(*commands)
        assert (counted(sim, "a", "read"), counted(sim, "a", "write")) == (8 * reads, 8 * writes)


def test_requests_that_wait_through_a_stall_keep_their_weight():
    with Sim(nodes=1) as sim:
        sim.call("a", "CLIENT PAUSE 2000 WRITE")
        for _ in range(60):
            sim.run(0.03)
            sim.send("a", "INCR n")
        sim.run(0.3)
        client = sim.connect("a")
        for _ in range(20):
            sim.run(0.03)
            client("INCR n")
        assert counted(sim, "a", "write") == 80
        assert reported_s(sim, "a", "write") == pytest.approx(0.8, rel=0.5)  # the waits are spread from 0.2 to 2 s


def test_a_client_that_always_has_commands_in_flight_is_measured_per_command():
    with Sim() as sim:
        for name in "abc":
            sim.slow_disk(name, SYNC_S)
        client = sim.connect("b")
        for _ in range(100):
            client.send("INCR n")
            sim.run(SYNC_S / 3)
        assert SYNC_S <= reported_s(sim, "b", "write") <= reported_s(sim, "b", "write", "p99") < 4 * SYNC_S


@pytest.mark.parametrize("blocking", ["BLPOP absent 0.3", "XREAD BLOCK 300 STREAMS absent 0", "WAIT 5 300"])
def test_the_time_for_which_a_client_asks_to_block_is_left_out(blocking):
    with Sim() as sim:
        client = sim.connect("b")
        for _ in range(4):
            assert timed(sim, client, "SET k v", blocking, "GET k", "SET k v") > 0.29
            client.send(blocking)
            sim.run(0.05)
            client.send("GET k")
            client.replies(2)
        assert max(reported_s(sim, "b", kind, "p99") for kind in ("read", "write")) < 0.1


def test_reads_are_measured_while_many_writes_wait():
    with Sim(nodes=1) as sim:
        sim.call("a", "CLIENT PAUSE 60000 WRITE")
        for _ in range(3 * UNANSWERED_MAX):
            sim.send("a", "INCR n")
            sim.run(0.03)
        for _ in range(3):
            sim.call("a", "GET k")
            sim.run(0.03)
        assert reported_s(sim, "a", "read") > 0


def test_a_failover_shows_until_it_is_no_longer_recent():
    with Sim() as sim:
        client = sim.connect("b")
        sim.kill("a")
        sim.run(0.1)
        took_s = timed(sim, client, "INCR n")
        assert reported_s(sim, "b", "write", "p99") == pytest.approx(took_s, rel=0.1)
        sim.run(RECENT_S + 0.1)
        assert sim.info("b", "respkv")["write_latency_counts"] == ""


def test_a_sample_counts_for_the_requests_that_it_stands_for():
    with Sim(nodes=1) as sim:
        clients = [sim.connect("a") for _ in range(10)]
        for _ in range(100):
            for client in clients:
                client.send("GET k")
            sim.run(0.005)
        assert 800 < counted(sim, "a", "read") < 1200


def test_the_percentiles_follow_bursts_between_the_requests_of_a_steady_client():
    with Sim(nodes=1) as sim:
        steady, others, waits_s = sim.connect("a"), [sim.connect("a") for _ in range(40)], []
        for _ in range(10):
            for _ in range(10):
                sim.run(0.03)
                waits_s.append(timed(sim, steady, "INCR n"))
            steady("CLIENT PAUSE 100 WRITE")
            began_at = sim.world.now
            for client in others:
                client.send("INCR n")
            for client in others:
                client.replies(1)
                waits_s.append(sim.world.now - began_at)
        assert median(waits_s) > 0.09
        assert reported_s(sim, "a", "write") == pytest.approx(median(waits_s), rel=0.15)
        assert counted(sim, "a", "write") == pytest.approx(len(waits_s), rel=0.2)


def test_a_parked_read_is_measured_instead_of_the_request_after_it():
    with Sim(nodes=1) as sim:
        client = sim.connect("a")
        client.pipeline(*(f"SET k{number} v" for number in range(30)))
        cold.set_latency(sim, 0.01)
        sim.wait_caught_up()
        cold.evict(sim, page_bytes=1)
        for number in range(30):
            assert timed(sim, client, f"GET k{number}") >= 0.01
            client("PING")
        assert counted(sim, "a", "read") == pytest.approx(30, rel=0.35)
        assert reported_s(sim, "a", "read") == pytest.approx(0.01, rel=0.25)


def test_a_burst_takes_few_samples():
    with Sim(nodes=1) as sim:
        client, latency = sim.connect("a"), sim["a"].core.server.timekeeper.requests
        sim.run(0.1)
        with patch.object(latency, "sample", wraps=latency.sample) as sample:
            for _ in range(128):
                client("GET k")
        assert 1 < sample.call_count < 16


def test_the_round_trip_tells_a_slow_follower_from_a_fast_one():
    with Sim() as sim:
        sim.slow_disk("c", 0.01)
        client = sim.connect("a")
        for _ in range(40):
            client("INCR n")
            sim.run(0.012)
        round_trips_s = sim.replica("a").group.replicator.round_trips_s()
        assert 0 < round_trips_s["b"] < round_trips_s["c"] - 0.003 < 0.02
        assert sim.replica("b").group.replicator.round_trips_s() == {}
