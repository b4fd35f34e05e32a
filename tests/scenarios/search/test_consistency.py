"""A query sees every acknowledged write, and no other."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.raft.messages import APPEND
from respkv.shard.protocol.messages import READ
from tests.scenarios.search.support import CREATE, RED, add_red, found, indexes_of, red, stall_indexing
from tests.sim.cluster import Sim
from tests.sim.slot_moves import begin_move, finish_move
from tests.sim.storage import SMALL_FILES, trim_logs


@pytest.fixture(params=[1, 3], ids=lambda shards: f"{shards} shards")
def sim(request) -> Iterator[Sim]:
    with Sim(shards=request.param) as sim:
        assert sim.call("a", CREATE) == b"OK"
        yield sim


def test_a_query_does_not_depend_on_background_indexing(sim: Sim) -> None:
    for shard in sim.world.shards:
        stall_indexing(sim, sim.leader(shard), shard)
    keys = add_red(sim, 12)
    assert [red(sim, name) for name in "abc"] == [keys] * 3
    assert sim.connect("b").pipeline("HSET doc:0 color blue", "DEL doc:1", "RENAME doc:10 other") == [0, 1, b"OK"]
    assert found(sim.connect("c", cluster_view=True)(RED)) == keys[3:]


def test_a_query_sees_the_earlier_writes_of_its_pipeline_and_transaction(sim: Sim) -> None:
    wire = sim.connect("b")
    replies = wire.pipeline("HSET doc:1 color red", RED, "HSET doc:2 color red", "DEL doc:1", RED, "DEL doc:2")
    assert (found(replies[1]), found(replies[4])) == (["doc:1"], ["doc:2"])
    replies = wire.pipeline("MULTI", "HSET doc:3 color red", RED, "DEL doc:3", RED, "EXEC")[-1]
    assert (found(replies[1]), found(replies[3]), red(sim)) == (["doc:3"], [], [])


@pytest.mark.slow
def test_a_transaction_can_query_an_index_that_it_creates_after_a_flush(sim: Sim) -> None:
    add_red(sim, 5)
    replies = sim.connect("b").pipeline("MULTI", "FLUSHDB", CREATE, "HSET doc:x color red", RED, "EXEC")[-1]
    assert found(replies[-1]) == red(sim) == ["doc:x"]


def test_a_script_sees_its_own_writes_on_all_shards(sim: Sim) -> None:
    keys = add_red(sim, 6)
    script = "redis.call('HSET', 'doc:x', 'color', 'red') return redis.call(unpack(ARGV))"
    assert found(sim.call("b", ["EVAL", script, 0, *RED.split()])) == [*keys, "doc:x"]
    assert found(sim.call("b", ["EVAL_RO", "return redis.call(unpack(ARGV))", 0, *RED.split()])) == [*keys, "doc:x"]


@pytest.mark.slow
def test_expired_keys_and_fields_are_not_found_before_they_are_removed(sim: Sim) -> None:
    for name in "abc":
        assert sim.call(name, "DEBUG SET-ACTIVE-EXPIRE 0") == b"OK"
    keys = add_red(sim, 5)
    wire = sim.connect("a")
    wire.pipeline("PEXPIRE doc:0 500", "HPEXPIRE doc:1 500 FIELDS 1 color", "PEXPIRE doc:2 500", "PERSIST doc:2")
    wire.pipeline("HSET doc:3 size 1", "HPEXPIRE doc:3 1000 FIELDS 1 color")
    assert red(sim) == keys
    sim.run(0.6)
    assert red(sim, "b") == keys[2:]
    sim.run(0.6)
    assert red(sim, "c") == ["doc:2", "doc:4"]
    assert found(wire("FT.SEARCH docs * NOCONTENT")) == keys[2:]


@pytest.mark.slow
def test_only_database_0_is_indexed(sim: Sim) -> None:
    keys, wire = add_red(sim, 4), sim.connect("b")
    assert wire.pipeline("MOVE doc:0 1", "SELECT 1", "HSET doc:x color red") == [1, b"OK", 1]
    assert red(sim) == keys[1:]
    assert wire("SWAPDB 0 1") == b"OK"
    assert red(sim) == ["doc:0", "doc:x"]
    assert wire("FLUSHDB") == b"OK"
    assert red(sim) == ["doc:0", "doc:x"]


@pytest.mark.slow
def test_a_new_leader_answers_without_a_build(sim: Sim) -> None:
    keys = add_red(sim, 20)
    sim.run(0.5)
    assert sum(len(each.index) for shard in sim.world.shards for each in indexes_of(sim, "c", shard).started) == 20
    sim.kill("a")
    assert red(sim, "c") == keys


@pytest.mark.slow
def test_a_query_fails_if_one_shard_cannot_answer() -> None:
    with Sim(shards=3, replicas=1) as sim:
        sim.call("a", CREATE)
        add_red(sim, 20)
        sim.kill("c")
        for cluster_view in (False, True):
            assert "CLUSTERDOWN" in str(sim.connect("a", cluster_view=cluster_view)(RED))


def test_a_write_that_was_queried_but_never_committed_leaves_no_trace() -> None:
    with Sim() as sim:
        sim.call("a", CREATE)
        keys = add_red(sim, 2)
        appends = sim.hold(APPEND, sources="a")
        sim.send("a", "MULTI", "DEL doc:0", "HSET doc:lost color red", RED, "EXEC").socket.close()
        (indexer,) = indexes_of(sim, "a").started
        stall_indexing(sim, "a")
        sim.run_until(lambda: indexer.index.number_of(b"doc:lost") is not None)
        sim.isolate("a")
        appends.discard()
        sim.elect("b")
        sim.heal()
        sim.transfer(0, "a")
        assert red(sim) == keys


@pytest.mark.slow
def test_a_query_waits_for_a_committed_transaction_that_a_shard_has_not_applied() -> None:
    with Sim(shards=3) as sim:
        sim.call("a", CREATE)
        sim.run(1)
        sim.send("a", "MULTI", "HSET doc:{a} color red", "HSET doc:{g} color red", "EXEC")
        sim.run_until("decision_committed")
        sim.kill("a")
        assert sim.replica("b", 1).machine.locks.has_intent
        assert red(sim, "b") == ["doc:{a}", "doc:{g}"]


def test_a_replica_indexes_a_snapshot() -> None:
    with Sim(**SMALL_FILES) as sim:
        sim.call("a", CREATE)
        sim.call("a", "HSET doc:old color red")
        sim.wait_caught_up()
        sim.isolate("c")
        sim.call("a", "DEL doc:old")
        keys = add_red(sim, 10)
        trim_logs(sim, "ab")
        sim.heal()
        sim.run_until("snapshot_installed", on="c")
        sim.transfer(0, "c")
        assert red(sim, "c") == keys


@pytest.mark.slow
def test_each_document_is_found_once_throughout_a_migration() -> None:
    with Sim(shards=3, tunables=replace(DEFAULT_TUNABLES, page_items_max=4)) as sim:
        sim.call("a", CREATE)
        keys = add_red(sim, 8, "doc:{a}")
        sim.call("a", ["HSET", keys[0], *range(200)])  # it is copied in pages
        begin_move(sim, "{a}", target=1)
        sim.run_until(lambda: red(sim, "b") != keys or indexes_of(sim, "b", 1).started[0].index.numbers)
        assert red(sim, "b") == keys
        sim.connect("c").pipeline(f"DEL {keys.pop()}", "HSET doc:{a}new color red")
        keys.append("doc:{a}new")
        sim.world.delays_handover = False
        sim.run_until(lambda: red(sim, "c") != keys or not sim.world.cluster_map.change)
        finish_move(sim)
        assert (sim.shard_of("{a}"), red(sim, "c")) == (1, keys)
        sim.run_until(lambda: not indexes_of(sim, "a").started[0].index.numbers, "the source has dropped them")


@pytest.mark.slow
def test_added_and_removed_shards_keep_the_index_whole() -> None:
    with Sim() as sim:
        sim.call("a", CREATE)
        keys = add_red(sim, 30)
        for change in ("ADD-SHARD 1", "REMOVE-SHARD 1"):
            sim.operate(change, wait=False)
            sim.run_until(lambda: red(sim, "b") != keys or not sim.world.cluster_map.change)
            assert red(sim, "b") == keys
            sim.wait_for_change()


def test_a_script_on_the_cluster_port_cannot_query_only_its_own_shard(sim: Sim) -> None:
    keys, wire = add_red(sim, 9), sim.connect("a", cluster_view=True)
    assert wire("READONLY") == b"OK"
    for declared in ([0], [1, "doc:0"], [1, "doc:1"]):
        reply = wire(["EVAL_RO", "return redis.pcall(unpack(ARGV))", *declared, *RED.split()])
        if len(sim.world.shards) == 1:
            assert found(reply) == keys
        else:
            assert "FT.SEARCH is not allowed from a script on cluster-port" in str(reply)


@pytest.mark.slow
@pytest.mark.parametrize("command", [RED.replace("docs", "live"), "FT.TAGVALS live color", "FT.INFO live"])
def test_the_results_of_two_definitions_are_not_merged(command: str) -> None:
    with Sim(shards=3) as sim:
        sim.connect("a").pipeline(CREATE, "FT.CREATE new PREFIX 1 new: SCHEMA color TAG", "FT.ALIASADD live docs")
        sim.connect("a").pipeline(*(f"HSET doc:{number} color red,old" for number in range(20)))
        add_red(sim, 9, "new:")
        sim.wait_caught_up()
        before, requests = sim.call("b", command), sim.hold(READ, sources="b", targets="c")
        waiting = sim.send("b", command)
        sim.run(0.05)
        assert sim.call("a", "FT.ALIASUPDATE live new") == b"OK"
        requests.release()
        assert waiting.reply() == sim.call("b", command) != before
