"""Commands that wait for the disk keep their connection's order, and see what has changed during the wait."""

from itertools import product

from respkv.shard.pipeline.leading.execution import State
from tests.sim import cold, slot_moves
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

WAIT_S = 0.1  # long enough for a leader to report that a forwarded read waits
GET_UNDECLARED = ["EVAL", "redis.call('SET', KEYS[1], 1) return redis.call('GET', '{k}cold')", 1, "{k}hot"]


def make_cold(sim):
    """Sets two keys to `old`. On the leader `a`, `{k}hot` is cached, and reading `{k}cold` hangs."""
    sim.call("a", "MSET {k}cold old {k}hot old")
    sim.run(WAIT_S)
    cold.evict(sim, "a", page_bytes=1)
    assert sim.call("a", "GET {k}hot") == b"old"
    cold.hang(sim, "a")


def send_both(sim, name, first, second, gap_s):
    """Pipelines two commands, in one packet or `gap_s` apart, and gives the second the time to overtake the first."""
    make_cold(sim)
    if gap_s:
        wire = sim.send(name, first)
        sim.run(gap_s)
        wire.send(second)
    else:
        wire = sim.send(name, first, second)
    sim.run(WAIT_S)
    assert not wire.has_reply
    return wire


@finds("write_overtakes_cold_read")
def test_a_cold_read_does_not_see_the_next_write_of_its_connection():
    with Sim(shards=2, ordered_pipelines=False) as sim:  # or the write would not even be submitted
        (other,) = sim.keys_of_shard(1 - sim.shard_of("k"))
        writes = ("SET {k}cold new", "DEL {k}cold", f"MSET {{k}}cold new {other} new", "FLUSHALL")
        for case in product("ac", ["GET {k}cold"], writes, (0, WAIT_S)):
            sim.transfer(sim.shard_of("k"), "a")
            wire = send_both(sim, *case)
            cold.release(sim)
            assert wire.outcomes()[0] == b"old", case


@finds("write_overtakes_cold_write", "forwarded_write_overtakes_its_client")
def test_a_write_follows_the_cold_write_of_its_connection():
    with Sim(shards=2) as sim:
        (other,) = sim.keys_of_shard(1 - sim.shard_of("k"))
        writes = ("SET {k}cold new", f"MSET {{k}}cold new {other} new")
        for case in product("ac", ["GETSET {k}cold first"], writes, (0, WAIT_S)):
            sim.transfer(sim.shard_of("k"), "a")
            wire = send_both(sim, *case)
            cold.release(sim)
            assert (wire.outcomes(), sim.call("a", "GET {k}cold")) == ([b"old", b"OK"], b"new"), case


@finds("provisional_ok_shared")
def test_an_applied_set_keeps_its_reply_when_the_rest_of_its_pipeline_fails():
    with Sim() as sim:
        make_cold(sim)
        wire = sim.send("a", "SET {k}hot first", "MULTI", "APPEND {k}cold er", "EXEC", "SET {k}hot second")
        sim.run_until(lambda: sim.call("b", "GET {k}hot") == b"first")
        sim.isolate("a")
        first, *_, second = wire.outcomes()
        assert first == b"OK"
        assert "CLUSTERDOWN" in str(second)


def check_reads_in_order(name):
    with Sim() as sim:
        for case in product(["GET {k}cold"], ("GET {k}hot", "GETRANGE {k}hot 0 -1"), (0, WAIT_S)):
            wire = send_both(sim, name, *case)
            writer = sim.send("a", "MSET {k}cold new {k}hot new")
            sim.run(WAIT_S)
            cold.release(sim)
            assert wire.outcomes() in ([b"old", b"old"], [b"old", b"new"], [b"new", b"new"]), case
            assert writer.reply() == b"OK"


@finds("read_overtakes_cold_read")
def test_a_read_sees_no_older_state_than_the_cold_read_before_it():
    check_reads_in_order("a")


@finds("read_overtakes_separate_request")
def test_a_forwarded_read_sees_no_older_state_than_the_cold_read_before_it():
    check_reads_in_order("b")


@finds("lease_not_checked_after_fetch")
def test_a_leader_that_was_replaced_during_a_fetch_serves_no_stale_read():
    with Sim() as sim:
        make_cold(sim)
        wire = sim.send("a", "GET {k}cold")
        sim.run(WAIT_S)
        sim.isolate("a")
        sim.elect("b")
        sim.call("b", "SET {k}cold new")
        wire.send("GET {k}cold")
        sim.run(WAIT_S)
        cold.release(sim)
        sim.run(WAIT_S)
        sim.heal()
        assert wire.outcomes()[1] == b"new"


@finds("slot_epoch_not_checked_after_fetch")
def test_a_key_that_has_moved_during_its_fetch_is_not_read_from_its_old_shard():
    with Sim(shards=2) as sim:
        (key,) = sim.keys_of_shard(1)
        sim.call("b", f"SET {key} value")
        slot_moves.stage(sim, key, target=0)
        sim.disconnect("c", "a")  # it misses the gate
        slot_moves.run_handover_until(sim, "gate_closed", on="b")
        messages = sim.hold(sources="a", targets="b")
        sim.run(0.01)
        cold.evict(sim, "b", page_bytes=1)
        cold.set_latency(sim, 1.9)
        wire = sim.send("c", f"GET {key}")
        sim.run(0.01)
        messages.release()
        cold.set_latency(sim, 0.001)
        slot_moves.hand_over(sim, "b")
        assert wire.outcome() == "CLUSTERDOWN"


@finds("location_kept_during_fetch")
def test_an_execution_finds_a_record_that_a_merge_has_moved_during_its_fetch():
    with Sim(nodes=1, engine="bitcask") as sim:
        sim.call("a", GET_UNDECLARED)
        sim.call("a", ["SET", "{k}cold", bytes(200_000)])  # dead bytes, which justify a merge
        make_cold(sim)
        cold.release(sim)
        cold.set_latency(sim, 1.9)
        wire = sim.send("a", GET_UNDECLARED)
        sim.run(WAIT_S)  # the first execution is abandoned for a prefetch
        assert sim.handle("a").attachment.leader_role.execution.state is State.AWAITS_DISK
        cold.set_latency(sim, 0.001)
        files = list(filter(None, sim.replica("a").engine.numbered))
        sim.replica("a").engine.reclaim(wholly=True)
        sim.run_until(lambda: all(file.retired for file in files), "the files are merged")
        assert not wire.has_reply
        assert wire.reply() == b"old"


@finds("acknowledged_before_fetch")
def test_a_write_is_not_acknowledged_while_applying_it_waits_for_the_disk():
    with Sim(engine="rocksdb") as sim:
        sim.call("a", "SET key old")
        wire = sim.send("a", "SET key new")
        sim.run_until(lambda: sim.handle("a").inflight.proposals)
        cold.evict(sim, "a")
        cold.hang(sim, "a")
        sim.run(WAIT_S)
        assert not wire.has_reply
        cold.release(sim)
        assert (wire.reply(), sim.call("a", "GET key")) == (b"OK", b"new")


@finds("miss_counts_as_corruption", "cold_read_blocks", "cold_execution_blocks")
def test_uncached_data_is_fetched():
    with Sim(nodes=1, engine="bitcask") as sim:
        sim.call("a", "SET {k}cold value")
        for command in ("GETRANGE {k}cold 0 -1", "GET {k}cold", GET_UNDECLARED):
            cold.evict(sim, page_bytes=1)
            assert sim.call("a", command) == b"value"
        assert not sim.events("replica_damaged")


@finds("hung_leader_stays")
def test_another_leader_serves_the_commands_of_a_leader_whose_reads_hang():
    with Sim() as sim:
        make_cold(sim)
        wires = [sim.send(name, command) for name in "ab" for command in ("STRLEN {k}cold", "SETRANGE {k}cold 0 new")]
        sim.run_until(lambda: sim.leaders in "bc", "another node leads", seconds=5)
        assert [wire.outcome() for wire in wires] == [3] * 4
