"""Reads see every acknowledged write, and no other."""

from __future__ import annotations

from respkv.raft.messages import ACK, PREVOTE
from respkv.shard.protocol.messages import READ_DONE
from tests.sim.cluster import Sim
from tests.sim.executions import fill_read_requests
from tests.sim.mutations import finds
from tests.sim.network import raft


def read_from_a_deposed_leader(sim, *, freezes_clocks):
    client = sim.connect("a")
    assert [client("SET key old"), client("GET key")] == [b"OK", b"old"]
    sim["a"].pause(60, freezes_clocks=freezes_clocks)
    news = sim.hold(targets="a")
    sim.elect("b")
    sim.call("b", "SET key new")
    client.send("GET key")
    sim.run(0.01)
    sim["a"].resume()
    sim.run(0.05)
    news.release()
    return client.reply()


@finds("answered_without_lease")
def test_a_leader_that_was_paused_does_not_answer_from_its_old_data():
    with Sim(read_mode="lease") as sim:
        assert read_from_a_deposed_leader(sim, freezes_clocks=False) == b"new"


@finds("lease_in_a_paused_machine")
def test_readindex_mode_does_not_depend_on_clocks():
    with Sim(read_mode="readindex") as sim:
        assert read_from_a_deposed_leader(sim, freezes_clocks=True) == b"new"


@finds("reads_before_first_entry", "runs_before_first_entry")
def test_a_new_leader_waits_for_the_last_write_of_the_old_one():
    with Sim() as sim:
        reader, writer = sim.connect("b"), sim.connect("b")
        assert sim.call("a", "INCR key") == 1
        sim.kill("a")
        sim.hold(PREVOTE, sources="c")
        sim.run_until("leader_elected", on="b")
        assert sim.replica("b").group.applied == sim.replica("b").group.log.last_index - 2
        sim.slow_disk("c", 0.4)  # it still answers heartbeats
        reader.send("GET key")
        writer.send("INCR key")
        assert (reader.reply() in (b"1", b"2"), writer.reply()) == (True, 2)


@finds("reads_before_puts_are_applied", "cache_not_invalidated")
def test_a_read_sees_the_write_that_was_just_acknowledged():
    with Sim() as sim:
        reader = sim.connect("a")
        for number, through in enumerate("aabb"):
            assert sim.call(through, f"SET key {number}") == b"OK"
            assert reader("GET key") == b"%d" % number


@finds("own_writes_unseen")
def test_a_read_sees_the_earlier_writes_of_its_pipeline():
    with Sim(read_mode="lease") as sim:
        client, acks = sim.connect("a"), sim.hold(ACK, targets="a")
        client.send("INCR key")
        sim.run(0.01)
        client.send("GET key")
        sim.run(0.01)
        acks.release()
        assert [client.reply(), client.reply()] == [1, b"1"]


@finds("reads_left_behind")
def test_a_pending_read_does_not_see_the_later_writes_of_its_pipeline():
    with Sim() as sim:
        client, responses = sim.connect("b"), sim.hold(READ_DONE, sources="a", targets="b")
        fill_read_requests(sim, "b", "GET other")
        sim.run(0.01)
        client.send("GET key", "INCR key")
        sim.run(0.05)
        responses.release()
        assert [client.reply(), client.reply()] == [None, 1]


@finds("reads_uncommitted_writes", "dropped_run_leaves_strings")
def test_a_read_does_not_see_an_uncommitted_write():
    with Sim() as sim:
        sim.call("a", [b"SET", b"key", bytes(20_000)])
        assert sim.call("a", "SETBIT key 0 1") == 0
        sim.hold(targets="a", where=raft)
        sim.connect("a").send("SETBIT key 1 1", "INCR counter")
        sim.run(0.05)
        assert [sim.call("b", read) for read in ("GETBIT key 1", "BITCOUNT key", "EXISTS counter")] == [0, 1, 0]
