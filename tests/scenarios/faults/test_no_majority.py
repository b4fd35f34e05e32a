"""Errors without a majority must be accurate: "not applied" is a guarantee, and "may have been applied" is unknown."""

from __future__ import annotations

import re

import pytest

NOT_APPLIED = "CLUSTERDOWN .*the command was not applied"
UNKNOWN = "TIMEOUT .*the command may have been applied"


def pause(sim, names):
    for name in names:
        sim[name].pause()


def resume(sim, names):
    for name in names:
        sim[name].resume()


@pytest.mark.parametrize("cluster_view", [False, True], ids=["standalone view", "cluster view"])
def test_without_a_leader_a_command_waits_and_then_fails_as_not_applied(sim, cluster_view):
    sim.kill("bc")
    sim.wait_for_leaders("-")
    lines = ("SET refused x", "INCR refused", "GET refused", "DEL refused {refused}", "DBSIZE", "KEYS *", "SCAN 0")
    clients = [sim.connect("a", cluster_view=cluster_view) for _ in lines]
    for client, line in zip(clients, lines, strict=True):
        client.send(line)
    sim.run(0.9 * sim.world.timeout_ms / 1000)
    assert not any(client.socket.received for client in clients)
    sim.run(0.2 * sim.world.timeout_ms / 1000)
    for client in clients:
        assert client.socket.received
        assert re.fullmatch(NOT_APPLIED, str(client.reply()))
    assert sim.call("a", "PING") == b"PONG"
    sim.rejoin("bc")
    for name in "abc":
        assert (sim.call(name, "GET refused"), sim.call(name, "EXISTS refused")) == (None, 0)


def test_a_command_waiting_for_a_leader_runs_once_one_is_elected(sim):
    sim.kill("bc")
    sim.wait_for_leaders("-")
    waiting, reading = sim.connect("a"), sim.connect("a")
    waiting.send("INCR waited", "INCR waited")
    reading.send("GET nothing")
    sim.run(1)
    sim.start("b")
    assert [waiting.reply(), waiting.reply(), reading.reply()] == [1, 2, None]


def test_a_write_with_unknown_outcome_resolves_the_same_way_on_all_nodes(sim):
    assert sim.call("a", "SET key before") == b"OK"
    pause(sim, "bc")
    assert re.fullmatch(UNKNOWN, str(sim.call("a", "SET key after")))
    resume(sim, "bc")
    sim.assert_replicas_equal()
    assert {sim.call(name, "GET key") for name in "abc"} in ({b"before"}, {b"after"})


def test_a_forwarded_write_with_unknown_outcome_is_reported_as_possibly_applied(sim):
    assert sim.call("b", "SET key before") == b"OK"
    pause(sim, "ac")
    assert re.fullmatch(UNKNOWN, str(sim.call("b", "SET key after")))
    resume(sim, "ca")
    sim.assert_replicas_equal()


def test_a_leader_without_a_majority_serves_no_stale_reads(sim):
    assert sim.call("a", "SET key value") == b"OK"
    pause(sim, "bc")
    sim.run_until(lambda: sim.replica("a").group.lease_until <= sim["a"].clock(), "the lease is over")
    assert re.fullmatch(NOT_APPLIED, str(sim.call("a", "GET key")))
    resume(sim, "bc")
    assert sim.call("a", "GET key") == b"value"
