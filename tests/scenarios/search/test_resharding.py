"""No query waits for the keys that a migration copies or drops, or for a new replica."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from respkv.control.migration import index_wait
from respkv.keyspace.suspension import ReadTooSlow
from respkv.search.index.core import Index
from respkv.shard.migration import dropper
from respkv.shard.migration.copy import SlotCopy
from respkv.shard.state.index_access import IndexAccess
from respkv.shard.state.slow_queries import SlowQueries
from tests.scenarios.search.support import CREATE, RED, SMALL_STEPS, add_red, found, indexes_of, red, stall_indexing
from tests.sim import cold
from tests.sim.cluster import Sim
from tests.sim.slot_moves import Handovers, begin_move, finish_move, hand_over, stage, wait_until_staged

TUNABLES = replace(SMALL_STEPS, page_items_max=4)
MOVING = "doc:{a}"
PADDING = list(range(10))  # makes a hash span several pages


def prepare(sim: Sim) -> list[str]:
    """Creates the index, and returns the keys of its documents. They are all in one slot of shard 0."""
    sim.call("a", CREATE)
    keys = add_red(sim, 12, MOVING)
    sim.run(0.2)
    assert sim.shard_of(MOVING) == 0
    return keys


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, shards=3, tunables=TUNABLES) as sim:
        yield sim


def indexed(sim: Sim, name: str, shard: int) -> list[int]:
    """The number of documents in each index of a replica, including hidden ones."""
    return [len(indexer.index) for indexer in indexes_of(sim, name, shard).started]


def test_the_migration_waits_for_indexing_but_queries_and_writes_do_not(sim: Sim) -> None:
    keys, (own,) = prepare(sim), sim.keys_of_shard(1, prefix="doc:")
    resume_source, resume_target = stall_indexing(sim, "a", 0), stall_indexing(sim, "a", 1)
    begin_move(sim, MOVING, target=1)
    sim.world.delays_handover = False
    sim.run(1)
    assert b"shard 1 is indexing the copied keys on a" in sim.call("a", "CLUSTER CHANGE STATUS")
    assert (sim.call("a", f"HSET {own} color blue"), red(sim), indexed(sim, "a", 1)) == (1, keys, [1])
    resume_target()
    sim.run_until("handover_started")
    assert indexed(sim, "a", 1) == [13]
    sim.run(1)
    assert (red(sim), indexed(sim, "a", 0), bool(sim.world.cluster_map.change)) == (keys, [12], True)
    resume_source()
    finish_move(sim)
    assert (indexed(sim, "a", 0), red(sim)) == ([0], keys)


@pytest.mark.slow
def test_a_new_shard_follows_the_definitions_before_its_first_handover() -> None:
    with Sim(nodes=1, tunables=TUNABLES) as sim:
        sim.call("a", "FT.CREATE dropped SCHEMA size NUMERIC")
        handovers = Handovers(sim)
        keys = sorted(handovers.keys(12))
        writes = [f"HSET {key} color red" for key in keys]
        create = "FT.CREATE docs SCHEMA color TAG"
        for commands in (writes, ["FT.DROPINDEX dropped", create], ["FLUSHALL", create, *writes]):
            sim.connect("a").pipeline(*commands)
            sim.run(1)
            assert indexes_of(sim, "a", 1).indexers.keys() == indexes_of(sim, "a").indexers.keys()
            assert indexed(sim, "a", 1) == [12]
        stall_indexing(sim, "a", 1)
        handovers.hand_over()
        assert (indexed(sim, "a", 1), red(sim)) == ([12], keys)


@pytest.mark.slow
def test_the_handover_waits_for_a_follower_through_a_failover_and_a_restart() -> None:
    with Sim(shards=3, tunables=TUNABLES) as sim:
        keys, resume = prepare(sim), stall_indexing(sim, "c", 1)
        stage(sim, MOVING, target=1)
        sim.world.delays_handover = False
        sim.kill("b")
        sim.elect("c", 1)
        assert red(sim) == keys
        sim.start("b")
        sim.wait_caught_up()
        assert (red(sim), sim.events("handover_started")) == (keys, [])
        resume()
        sim.run_until("handover_started")
        assert [indexed(sim, name, 1) for name in "abc"] == [[12]] * 3
        finish_move(sim)
        assert red(sim) == keys


@pytest.mark.slow
def test_a_slow_query_is_not_started_again_by_every_handover() -> None:
    with Sim(nodes=1, tunables=TUNABLES) as sim:
        keys, handovers = prepare(sim), Handovers(sim)
        with (
            patch.object(IndexAccess, "open", side_effect=ReadTooSlow),
            patch.object(SlowQueries, "advance", lambda *_, **_options: None),
        ):
            slow = sim.send("a", RED)
            sim.run(0.1)
            handovers.hand_over()
            sim.run(0.2)
            handovers.release()
            sim.run(1)
            assert len(sim.events("handover_committed")) == 1
            assert b"a slow search query is running on a" in sim.call("a", "CLUSTER CHANGE STATUS")
        assert found(slow.reply()) == keys
        sim.run_until("handover_committed", seconds=1)


def test_a_cancelled_migration_leaves_no_document_on_the_target(sim: Sim) -> None:
    keys = prepare(sim)
    stage(sim, MOVING, target=1)
    sim.run_until(lambda: indexed(sim, "a", 1) == [12])
    sim.operate("CANCEL", wait=False)
    sim.run_until(lambda: red(sim) != keys or not sim.world.cluster_map.change)
    assert (indexed(sim, "a", 1), red(sim)) == ([0], keys)


def test_a_failed_index_does_not_delay_the_handover(sim: Sim, monkeypatch) -> None:
    prepare(sim)
    monkeypatch.setattr(Index, "put", lambda *_: 1 // 0)
    begin_move(sim, MOVING, target=1)
    finish_move(sim)
    assert (len(sim.events("index_failed")), sim.events("index_wait_abandoned")) == (1, [])


def test_indexing_that_makes_no_progress_only_delays_the_change(sim: Sim, monkeypatch) -> None:
    monkeypatch.setattr(index_wait, "SAMPLE_EVERY_S", 0.2)
    monkeypatch.setattr(dropper, "_INDEXING_TICKS_MAX", 3)
    keys = prepare(sim)
    stall_indexing(sim, "a", 0)
    stall_indexing(sim, "a", 1)
    stage(sim, MOVING, target=1)
    finish_move(sim)
    assert (len(sim.events("index_wait_abandoned", nodes="a")), red(sim)) == (1, keys)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_a_hash_whose_pages_arrive_one_by_one_is_indexed_before_the_handover(engine: str) -> None:
    with Sim(nodes=1, shards=3, engine=engine, tunables=replace(TUNABLES, migration_part_rows=1)) as sim:
        sim.connect("a").pipeline(CREATE, ["HSET", MOVING, "color", "red", *PADDING])
        begin_move(sim, MOVING, target=1)
        sim.run_until(lambda: any(each.deferred.unreadable for each in indexes_of(sim, "a", 1).started))
        cold.evict(sim)
        sim.run_until(lambda: indexed(sim, "a", 1) == [1])
        sim.call("a", f"HSET {MOVING} color blue")
        wait_until_staged(sim)
        hand_over(sim)
        assert (red(sim), found(sim.call("a", "FT.SEARCH docs @color:{blue} NOCONTENT"))) == ([], [MOVING])


def test_a_page_that_the_handover_carries_without_its_root_is_indexed(sim: Sim, monkeypatch) -> None:
    sim.connect("a").pipeline(CREATE, ["HSET", MOVING, "color", "blue", *PADDING])
    stage(sim, MOVING, target=1)
    sim.run_until(lambda: indexed(sim, "a", 1) == [1])
    monkeypatch.setattr(SlotCopy, "_fill", lambda *_: None)
    sim.call("a", f"HSET {MOVING} color red")
    del sim.replica("a").machine.migration.copy._dirty[MOVING.encode()]  # as if the last part had ended after it
    hand_over(sim)
    assert red(sim) == [MOVING]


def test_a_page_is_indexed_for_a_renamed_hash_whose_old_key_is_still_staged(sim: Sim, monkeypatch) -> None:
    old = MOVING.encode() + b"old"
    sim.connect("a").pipeline(CREATE, ["HSET", old, "color", "blue", *PADDING])
    resume = stall_indexing(sim, "a", 1)
    stage(sim, MOVING, target=1)
    copy = sim.replica("a").machine.migration.copy
    with patch.object(SlotCopy, "_fill", lambda *_: None):
        sim.call("a", ["RENAME", old, MOVING])
        deletion = copy._dirty.pop(old)  # as if the next part had ended before it
    wait_until_staged(sim)
    resume()
    sim.run_until(lambda: indexed(sim, "a", 1) == [2])
    monkeypatch.setattr(SlotCopy, "_fill", lambda *_: None)
    sim.call("a", f"HSET {MOVING} color red")
    copy._dirty[old] = deletion
    del copy._dirty[MOVING.encode()]
    hand_over(sim)
    assert red(sim) == [MOVING]


def test_scores_and_counts_ignore_the_copies_in_hidden_slots(sim: Sim) -> None:
    sim.call("a", "FT.CREATE docs SCHEMA text TEXT color TAG size NUMERIC")
    for number, key in enumerate(f"{{{tag}}}{at}" for tag in ("a", "m", "g") for at in range(2)):
        sim.call("a", ["HSET", key, "text", "run " * number + "running tea", "color", ["red", "blue"][number % 2]])
    sim.call("a", f"HSET {MOVING} size invalid")

    def results() -> list[Any]:
        info = sim.client("a", protocol=3).execute_command("FT.INFO", "docs")
        queries = ("run", "tea", "ru*", "tea ~@color:{red}")
        ranked = [sim.call("a", ["FT.SEARCH", "docs", query, "WITHSCORES", "NOCONTENT"]) for query in queries]
        return [info[b"num_docs"], info[b"hash_indexing_failures"], *ranked]

    expected = results()
    stage(sim, MOVING, target=1)
    sim.run_until(lambda: not indexes_of(sim, "a", 1).has_work)
    assert results() == expected
    stall_indexing(sim, "a", 0)
    hand_over(sim)
    assert results() == expected


def test_a_follower_with_a_large_backlog_is_unready() -> None:
    with Sim(tunables=TUNABLES) as sim:
        prepare(sim)
        resume = stall_indexing(sim, "b")
        add_red(sim, 50)
        sim.run_until(lambda: sim["a"].server.changes.view().reports["b"].building, seconds=1)
        resume()
        sim.run_until(lambda: not sim["a"].server.changes.view().reports["b"].building)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_replacement_leads_only_after_its_build(nodes: int) -> None:
    with Sim(nodes=nodes, tunables=TUNABLES) as sim:
        keys, new = prepare(sim), sim.join()
        sim.operate(f"REPLACE a {new}", wait=False)
        sim.run_until(lambda: sim[new].replicas)
        resume = stall_indexing(sim, new)
        sim.run(5)
        assert (red(sim, new), sim.leader() != new) == (keys, True)
        resume()
        sim.wait_for_leaders(new)
        assert red(sim, new) == keys


def test_a_document_whose_vectors_still_await_their_graphs_counts_as_progress(sim: Sim, monkeypatch) -> None:
    """Otherwise the coordinator would give up on a build, during which no graph grows."""
    monkeypatch.setattr("respkv.search.index.vectors.hnsw.HnswVectors.unlinked", property(len))
    vector = "VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    sim.call("a", f"FT.CREATE docs PREFIX 1 doc: SCHEMA v {vector} w {vector}")
    sim.connect("a").pipeline(*(f"HSET {MOVING}{number} v abcd w abcd" for number in range(40)))
    sim.run(1)
    stall_indexing(sim, "a", 1)
    stage(sim, MOVING, target=1)
    indexes = indexes_of(sim, "a", 1)
    before = indexes.unindexed_keys
    sim.act("a", lambda: type(indexes).advance(indexes))
    assert 0 < indexes.unindexed_keys < before
