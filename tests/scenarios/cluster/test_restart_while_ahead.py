"""A shard whose time is ahead keeps counting across restarts, without taking a corrected clock for downtime."""

from __future__ import annotations

import pytest

from tests.sim import cold
from tests.sim.archiver import UNIX_S, set_clocks
from tests.sim.cluster import Sim

AHEAD_S = 8 * 3600
TTL_S = 6000


def put_ahead(sim: Sim) -> float:
    """Sets a key with a TTL on a shard that is ahead, leaves the shard idle, and returns when the key expires."""
    set_clocks(sim, **dict.fromkeys(sim.running, AHEAD_S))
    sim.call("a", "SET first 1")
    set_clocks(sim, **dict.fromkeys(sim.running, 0))
    assert sim.call("a", f"SET lock 1 EX {TTL_S}") == b"OK"
    expires_at = sim.world.now + TTL_S
    sim.run(10)
    return expires_at


def late_s(sim: Sim, expires_at: float) -> float:
    return float(sim.call("a", "PTTL lock") / 1000 - (expires_at - sim.world.now))


@pytest.mark.parametrize(("names", "power"), [("a", False), ("abc", True)])
def test_idle_time_and_downtime_count(names: str, power: bool) -> None:
    with Sim(len(names)) as sim:
        expires_at = put_ahead(sim)
        for _ in range(2):
            sim.kill(names, power=power)
            sim.run(15)
            sim.rejoin(names)
            assert 0 <= late_s(sim, expires_at) < 1


def test_an_idle_leader_does_not_wait_for_the_disk_to_keep_the_time() -> None:
    with Sim(1) as sim:
        expires_at = put_ahead(sim)
        cold.evict(sim)
        sim.run(3)
        assert not cold.counts(sim, "a").blocking
        assert 0 <= late_s(sim, expires_at) < 1


def test_a_restarted_follower_has_the_time_when_it_leads() -> None:
    with Sim() as sim:
        expires_at = put_ahead(sim)
        sim.kill("b")
        sim.rejoin("b")
        sim.transfer(0, "b")
        assert 0 <= late_s(sim, expires_at) < 1


def test_one_wrong_clock_at_a_restart_expires_nothing() -> None:
    with Sim() as sim:
        expires_at = put_ahead(sim)
        sim.kill("abc")
        sim["b"].wall_offset_s = UNIX_S + 1800
        sim.rejoin("abc")
        sim.transfer(0, "b")
        assert 0 <= late_s(sim, expires_at) < 1


@pytest.mark.parametrize(("forward_s", "early_s_max"), [(AHEAD_S, 0), (AHEAD_S - 600, 3600)])
def test_clocks_that_are_set_forward_meanwhile_are_not_taken_for_downtime(forward_s: int, early_s_max: int) -> None:
    with Sim(1) as sim:
        expires_at = put_ahead(sim)
        set_clocks(sim, a=forward_s)
        assert late_s(sim, expires_at) >= -early_s_max - 0.1


def test_an_idle_shard_rarely_writes_its_time() -> None:
    with Sim(1) as sim:
        sim.call("a", "SET lock 1 EX 100")
        applied = sim.replica("a").machine.applied
        sim.run(10)
        assert sim.replica("a").machine.applied == applied
        put_ahead(sim)
        applied = sim.replica("a").machine.applied
        sim.run(30)
        assert sim.replica("a").machine.applied == applied


def test_a_restart_before_the_correction_is_accepted_lengthens_no_ttl() -> None:
    with Sim(1) as sim:
        sim.call("a", f"SET lock 1 EX {TTL_S}")
        expires_at = sim.world.now + TTL_S
        sim.run(20)
        sim["a"].wall_offset_s = UNIX_S - AHEAD_S
        sim.run(5)
        sim.kill("a")
        sim.rejoin("a")
        assert abs(late_s(sim, expires_at)) < 1
