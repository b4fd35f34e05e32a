"""A read from a follower sees the preceding write, unless that follower lags."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import ACK, APPEND
from respkv.server.dispatch.stale_reads import CATCH_UP_S, REPORTED_S
from tests.sim.cluster import Sim


def reader_on(sim: Sim, name: str):
    reader = sim.connect(name, cluster_view=True)
    assert reader("READONLY") == b"OK"
    return reader


def test_reads_see_back_to_back_writes_from_the_first_on(sim):
    writer, reader, stale = sim.connect("a", cluster_view=True), reader_on(sim, "b"), []
    for number in range(40):
        assert writer("SET other 1") == writer(f"SET k {number}") == b"OK"
        sim.run(max(sim.world.network.latency_s))  # simulated clients have almost no latency
        stale.append(reader("GET k") != b"%d" % number)
        sim.run(0.03)
    assert not any(stale)


def messages_per_write(sim: Sim, pause_s: float = 0) -> float:
    writer, sent = sim.connect("a"), sim.record(APPEND, targets="b")
    for _ in range(40):
        writer("INCR k")
        sim.run(pause_s)
    return len(sent) / 40


def test_the_next_entry_announces_the_commit_while_writes_keep_coming(sim):
    assert messages_per_write(sim, pause_s=0.008) < 1.5


def test_the_last_commit_is_announced_while_a_stale_read_waits(sim):
    writer, leader, follower = sim.connect("a"), sim.replica("a").group, sim.replica("b").group
    for phase_ms in range(0, 25, 2):  # relative to the leader's tick
        sim.run(phase_ms / 1000)
        assert writer("SET other 1") == writer("SET k 1") == b"OK"
        sim.run(0.9 * CATCH_UP_S)
        assert follower.applied == leader.applied


def test_a_follower_with_a_full_window_does_not_delay_the_announcement_to_another():
    with Sim(tunables=Tunables(replication_window_bytes=1)) as sim:
        writer, leader, follower = sim.connect("a"), sim.replica("a").group, sim.replica("b").group
        sim.hold(ACK, sources="c")
        for _ in range(5):
            assert writer("SET other 1") == writer("SET k 1") == b"OK"
            for _ in range(9):
                writer("LPOP missing")  # wakes the leader without adding an entry
                sim.run(0.1 * CATCH_UP_S)
            assert follower.applied == leader.applied


def test_a_change_of_users_between_writes_is_announced_at_once(sim):
    writer, leader, follower = sim.connect("a"), sim.replica("a").group, sim.replica("b").group
    for number in range(5):
        assert writer("SET k 1") == writer(f"ACL SETUSER user{number}") == b"OK"
        sim.run(max(sim.world.network.latency_s))
        assert follower.applied == leader.applied


def test_a_followers_clients_do_not_wait_for_the_announcement(sim):
    caching, writer = sim.send("b", "HELLO 3", "CLIENT TRACKING ON", "GET k"), sim.connect("b")
    caching.replies(3)
    blocked = sim.send("b", "BLPOP list 0")
    sim.run(0.2)
    applied = sim.replica("b").group.applied
    sim.hold(APPEND, targets="b")
    assert writer.pipeline("SET k 1", "RPUSH list x", "WAIT 1 0") == [b"OK", 1, 1]
    assert blocked.reply() == [b"list", b"x"]
    assert caching.reply() == [b"invalidate", [b"k"]]
    assert sim.replica("b").group.applied == applied


@pytest.mark.slow
def test_commits_are_announced_separately_only_while_a_follower_is_read(sim):
    reader = reader_on(sim, "b")
    sim.run(0.5)
    assert messages_per_write(sim) < 1.5
    reader("GET k")
    sim.run(0.5)
    assert messages_per_write(sim) > 1.9
    sim.run(REPORTED_S)
    assert messages_per_write(sim) < 1.5


def test_a_pipeline_waits_only_once_for_an_entry_that_is_not_committed(sim):
    reader = reader_on(sim, "b")
    sim.call("a", "SET k old")
    sim.hold(ACK)
    sim.send("a", "SET k new")
    sim.run(0.02)
    began_at = sim.world.now
    assert reader.pipeline(*["GET k"] * 10) == [b"old"] * 10
    assert CATCH_UP_S <= sim.world.now - began_at < 2 * CATCH_UP_S
