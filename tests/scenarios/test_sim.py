"""The controls of the simulated cluster."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import redis

from respkv.raft.messages import APPEND
from tests.sim.checks.invariants import Broken
from tests.sim.cluster import Sim
from tests.sim.mutations import MUTATIONS, seeded
from tests.sim.storage import files_of, refusal, replace_directory, start_refused


def test_a_write_survives_the_loss_of_the_coordinator_during_a_handover():
    with Sim(nodes=3, shards=2) as sim:
        keys = [f"key{number}" for number in range(20)]
        sim.client("b").mset(dict.fromkeys(keys, "value"))
        sim.operate("ADD-SHARD 2", wait=False)
        sim.run_until("gate_closed")
        sim.kill(sim.leader(0))
        sim.wait_for_change()
        assert 2 in map(sim.shard_of, keys)
        assert sim.client("c").mget(keys) == [b"value"] * len(keys)


def test_timers_and_expiry_follow_simulated_time():
    with Sim(nodes=1) as sim:
        client, began = sim.client("a"), sim.world.now
        client.set("key", "value", ex=20)
        assert client.blpop("list", 19) is None
        assert (round(sim.world.now - began), client.ttl("key")) == (19, 1)
        sim.run(1)
        assert client.get("key") is None


@pytest.mark.slow
def test_tasks_run_on_the_simulated_loop():
    with Sim() as sim:
        client = sim.connect("b")
        assert [client("SET key value"), client("WAIT 2 0"), client("ACL SETUSER reader on")] == [b"OK", 2, b"OK"]
        sim.restart("abc", power=True)
        sim.wait_caught_up()
        assert b"reader" in sim.call("c", "ACL USERS")


def test_held_messages_arrive_when_they_are_released():
    with Sim() as sim:
        hold, client = sim.hold(APPEND, sources="a", targets="bc"), sim.connect("a")
        client.send("SET key value")
        assert not client.socket.wait(0.2)
        hold.release()
        assert client.reply() == b"OK"


def test_a_killed_node_closes_and_refuses_connections():
    with Sim() as sim:
        client = sim.client("a")
        assert client.ping()
        sim.kill("a")
        with pytest.raises(redis.ConnectionError):
            client.ping()
        assert sim.leader() in "bc"
        sim.start("a")
        assert client.ping()


def test_a_client_that_does_not_read_fills_its_output_buffer():
    with Sim(nodes=1) as sim:
        subscriber, message = sim.connect("a"), b"x" * (1 << 20)
        subscriber("SUBSCRIBE channel")
        subscriber.socket.stop_reading()
        sim.call("a", [b"PUBLISH", b"channel", message])
        assert subscriber.socket.protocol.is_write_blocked
        subscriber.socket.resume_reading()
        assert subscriber.reply() == [b"message", b"channel", message]


@pytest.mark.slow
def test_a_joined_node_replaces_a_member():
    with Sim() as sim:
        sim.call("a", "SET key value")
        sim.operate(f"REPLACE a {sim.join()}")
        sim.run_until(lambda: sim.running == "bcd")
        assert sim.info("d")["peers_connected"] == "2"
        assert sim.call("d", "GET key") == b"value"


def test_a_wrong_directory_fails_the_scenario_unless_it_is_expected():
    with Sim(nodes=2) as sim:
        shard = {name: content for name, content in files_of(sim, "a").items() if name.startswith("shard-0/")}
        replace_directory(sim, "b", files_of(sim, "b") | shard)
        start_refused(sim, "b")
        assert "holds shard 0 of node a" in refusal(sim, "b")
        with pytest.raises(Broken, match="b fails: WrongDirectory"):
            sim.start("b")


def test_a_wait_that_never_ends_fails():
    with Sim(nodes=1) as sim, pytest.raises(Broken, match="timed out after 1 simulated seconds: gate_closed"):
        sim.run_until("gate_closed", seconds=1)


def test_every_planted_bug_has_a_recorded_seed_or_a_scenario():
    sources = "".join(path.read_text() for path in Path(__file__).parent.rglob("test_*.py"))
    arguments = "".join(re.findall(r"^@finds\(([^)]*)\)", sources, re.MULTILINE))
    assert MUTATIONS.keys() == {*seeded(), *re.findall(r'"(\w+)"', arguments)}


def test_every_bug_can_be_planted() -> None:
    for mutation in MUTATIONS.values():
        with mutation.planted():  # raises if a name is missing
            pass


def test_the_trace_does_not_depend_on_the_inode_of_an_unnamed_file():
    def trace(inode):
        with Sim(nodes=1) as sim:
            sim.world.logged("log_spool_dropped", "warning", {"reason": f"'/a/#{inode} (deleted)'"})
            return sim.world.event_log.trace

    assert trace(1) == trace(2)
