"""WAIT reports how many followers have a write, through every node, even while one node is unresponsive."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim


@pytest.fixture
def sim():
    """Three nodes, of which a and b each lead a shard."""
    with Sim(shards=2) as sim:
        yield sim


def wait_after_write(sim, name, command):
    with sim.connect(name) as wire:
        assert wire("SET key value") == b"OK"
        return wire(command)


def assert_times_out(sim, name, followers):
    """Checks a WAIT for one follower more than there are."""
    began = sim.world.now
    assert wait_after_write(sim, name, f"WAIT {followers + 1} 300") == followers
    assert 0.3 <= sim.world.now - began < 0.4


@pytest.mark.slow
def test_wait_counts_followers_and_returns_when_there_are_enough(sim):
    for name in "abc":
        for required, timeout_ms in ((0, 0), (1, 0), (2, 100_000)):
            assert required <= wait_after_write(sim, name, f"WAIT {required} {timeout_ms}") <= 2
    assert_times_out(sim, "a", followers=2)

    sim["c"].pause()
    for name in "ab":
        assert wait_after_write(sim, name, "WAIT 1 0") == 1
        assert_times_out(sim, name, followers=1)
    wire = sim.connect("a")
    assert wire("SET key again") == b"OK"
    wire.send("WAIT 2 0")
    assert not wire.socket.wait(1)
    assert sim.info("a", "clients")["blocked_clients"] == "1"
    sim["c"].resume()
    assert wire.reply() == 2


def test_wait_covers_the_earlier_writes_of_its_pipeline(sim):
    with sim.connect("c") as wire:
        wire.send(*(f"INCR key:{number}" for number in range(50)), "WAIT 2 100000", "WAIT 2 100000", "GET key:7")
        assert wire.replies(53) == [1] * 50 + [2, 2, b"1"]
    sim["c"].pause()
    with sim.connect("a") as wire:
        assert [wire(f"SET key:{number} new") for number in range(50)] == [b"OK"] * 50
        wire.send("WAIT 2 0")
        assert not wire.socket.wait(1)
        assert sim.info("a", "clients")["blocked_clients"] == "1"
    sim.run(0.1)
    assert sim.info("a", "clients")["blocked_clients"] == "0"
    assert sim.call("a", "CLIENT LIST").count(b"id=") == 1
