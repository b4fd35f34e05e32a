"""Pipelines wait on their connections until their shard has room, and overload ends when its load does."""

import pytest

from respkv.server.dispatch import windows
from respkv.shard.protocol.messages import FORWARD
from tests.sim.cluster import Sim
from tests.sim.costs import charge

PIPELINE = ["INCR counter"] * 100


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_MIN", 200)
    monkeypatch.setattr(windows, "OVERLOADED_WINDOW_MIN", 100)


def slow_increments(sim):
    charge(sim.world, lambda spec, _args: 0.00015 * (spec.name == "incr"))


def count(sim):
    return int(sim.call("a", "GET counter") or 0)


@pytest.mark.slow
@pytest.mark.parametrize(("node", "login"), [("a", []), ("b", ["HELLO 2 AUTH default any"])])
def test_the_hot_key_is_free_soon_after_the_clients_give_up(node, login):
    with Sim(follow_clients=False) as sim:
        slow_increments(sim)
        clients = [sim.send(node, *login, *PIPELINE) for _ in range(200)]  # three seconds of work
        sim.run(0.8)
        assert sim.send(node, "SET bystander 1").outcome(0.4) == b"OK"
        for client in clients:
            client.socket.close_quietly()
        executed = sim.send(node, "INCR counter").outcome(0.6) - 1
        sim.run(0.5)
        assert count(sim) == executed + 1
        assert executed % len(PIPELINE) == 0
        assert int(sim.info(node)["dropped_commands"]) == pytest.approx(20_000 - executed, rel=0.05)
        assert not sim[node].server.windows.waiting
        sim.run(2)
        assert "incr=" in sim.events("node_overloaded")[0]["commands"]


@pytest.mark.slow
def test_a_client_that_stays_is_not_refused_and_one_that_half_closes_gets_errors():
    with Sim(follow_clients=False, cluster_timeout_ms=800) as sim:
        slow_increments(sim)
        clients = [sim.send("a", *PIPELINE) for _ in range(130)]
        sim.run(0.8)
        leaving = sim.send("a", *["INCR dropped"] * 100)
        leaving.socket.shutdown(0)
        assert leaving.outcomes() == ["TRYAGAIN"] * 100
        assert {type(each) for client in clients for each in client.outcomes()} == {int}
        assert sim.call("a", "MGET counter dropped") == [b"13000", None]


@pytest.mark.slow
def test_departures_that_wait_for_each_others_fences_are_dropped_under_overload():
    with Sim(follow_clients=False) as sim:
        slow_increments(sim)
        for _ in range(1500):  # each is too short for a window
            sim.send("a", *["INCR counter"] * 7).socket.shutdown(0)
            sim.run(0.0001)
        assert sim.send("a", "INCR counter").outcome() < 7 * 1500
        assert int(sim.info("a")["dropped_commands"]) > 0


@pytest.mark.slow
def test_pipelines_that_are_left_during_a_failure_still_run_before_later_writes():
    with Sim() as sim:
        commits = sim.hold_commits()
        clients = [sim.send("a", *PIPELINE) for _ in range(60)]
        sim.run(0.01)
        assert len(sim["a"].server.windows.waiting) > 50
        for client in clients:
            client.socket.close()
        sim.run(0.7)
        later = sim.send("a", "INCR counter")
        commits.release()
        assert later.outcome() == 6001


@pytest.mark.slow
def test_a_stalled_shard_delays_no_pipeline_of_another_and_fails_its_own_in_time():
    with Sim(shards=3, cluster_timeout_ms=1000) as sim:
        (stalled,), (healthy,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        sim.hold_from(FORWARD, "c", "a")
        clients = [sim.send("c", *[f"SET {stalled}{{{stalled}}}{i} 1"] * 100) for i in range(20)]
        sim.run(0.01)
        assert sim["c"].server.windows.waiting
        assert sim.send("c", *[f"INCR {healthy}"] * 100).outcome(0.1) == 1
        sim.run(2.2)
        assert all(client.has_reply for client in clients)


def test_reads_do_not_wait_behind_stalled_writes():
    with Sim(read_mode="lease") as sim:
        sim.hold_commits()
        for _ in range(5):
            sim.send("a", *PIPELINE)
        sim.run(0.01)
        assert sim["a"].server.windows.waiting
        assert sim.send("a", *["GET counter"] * 100).outcome(0.05) is None


@pytest.mark.slow
def test_a_short_pipeline_does_not_wait_for_the_end_of_long_ones():
    with Sim(follow_clients=False) as sim:
        slow_increments(sim)
        for _ in range(3):
            sim.send("a", *PIPELINE * 80)
        sim.run(0.2)
        assert sim.send("a", *["INCR other"] * 10).outcome(1.0) == 1
        assert count(sim) < 12_000


def test_a_long_pipeline_that_is_closed_before_it_starts_overwrites_nothing():
    with Sim() as sim:
        commits = sim.hold_commits()
        sim.send("a", *PIPELINE * 3)
        sim.run(0.01)
        old = sim.send("a", "SET order pending", *PIPELINE)
        for _ in range(10):
            old.send(f"SET padding {'v' * 100_000}")
        old.socket.close_quietly()
        sim.run(0.001)
        new = sim.send("a", "SET order paid")
        sim.run(0.3)
        commits.release()
        assert new.outcome() == b"OK"
        sim.run(0.5)
        assert sim.call("a", "GET order") == b"paid"


def test_paused_writes_take_no_room_from_reads():
    with Sim() as sim:
        sim.call("a", "CLIENT PAUSE 5000 WRITE")
        for _ in range(10):
            sim.send("a", "SET key 1", *["GET key"] * 100)
        sim.run(0.01)
        assert sim.send("a", *["GET key"] * 100).outcome(0.05) is None
