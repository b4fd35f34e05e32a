"""Building an index, keeping up with writes, and faults in either."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from itertools import count, repeat
from unittest.mock import patch

import pytest

from respkv.search import libraries
from respkv.search.index.core import Index
from respkv.shard.state.indexes import Indexes
from tests.scenarios.search.support import CREATE, RED, SMALL_STEPS, add_red, found, indexes_of, red, stall_indexing
from tests.sim.cluster import Sim
from tests.sim.storage import SMALL_FILES, trim_logs
from tests.support.one_leader import corrupt_on_disk


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(tunables=SMALL_STEPS) as sim:
        yield sim


def test_a_query_waits_for_a_build_that_writes_overtake(sim: Sim) -> None:
    keys, resume = add_red(sim, 60), stall_indexing(sim, "a")
    sim.call("a", CREATE)
    waiting = sim.send("b", RED, "PING")
    sim.run(0.3)
    assert sim.connect("c").pipeline(f"DEL {keys.pop()}", "HSET doc:x color red") == [1, 1]
    assert sim.info("a", "search")["search_indexing"] == "1"
    assert sim.events("index_build_started", on="a", shard=0)
    assert not sim.events("index_build_finished", on="a")
    resume()
    assert (found(waiting.reply()), waiting.reply()) == ([*keys, "doc:x"], b"PONG")
    assert sim.info("a", "search")["search_indexing"] == "0"
    sim.run(0.01)
    assert len(sim.events("index_build_finished", on="a", shard=0)) == 1


@pytest.mark.slow
def test_a_query_fails_if_a_build_outlasts_the_request_timeout(sim: Sim) -> None:
    add_red(sim, 60)
    stall_indexing(sim, "a")
    sim.call("a", CREATE)
    assert str(sim.call("b", RED)).startswith("TRYAGAIN index docs is being built (0% done")
    assert "TRYAGAIN" in str(sim.connect("b").pipeline("MULTI", RED, "EXEC")[-1][0])


@pytest.mark.slow
def test_a_restarted_node_leads_again_only_after_its_build(sim: Sim) -> None:
    sim.call("a", CREATE)
    keys = add_red(sim, 60)
    sim.wait_caught_up()
    sim.run(10)
    sim.kill("a")
    sim.elect("b")
    sim.start("a")
    sim.run_until(lambda: sim["a"].replicas)
    resume = stall_indexing(sim, "a")
    sim.run(20)
    assert (sim.leaders, red(sim)) == ("b", keys)
    resume()
    sim.wait_for_leaders("a")
    assert red(sim) == keys


def test_a_corrupt_document_fails_the_query_until_it_is_replaced() -> None:
    with Sim(nodes=1, engine="bitcask", read_cache_bytes=0, **SMALL_FILES) as sim:
        keys = add_red(sim, 3)
        sim.call("a", ["HSET", "doc:0", "filler", b"x" * 9000])
        trim_logs(sim)
        corrupt_on_disk(sim.replica("a").engine, b"x" * 9000)
        sim.call("a", CREATE)
        sim.run(1)
        assert "corrupt on disk" in str(sim.call("a", RED))
        assert sim.call("a", "DEL doc:0") == 1
        assert red(sim) == keys[1:]


def test_a_bug_in_indexing_fails_only_its_index(sim: Sim, monkeypatch) -> None:
    sim.connect("a").pipeline(CREATE, "FT.CREATE others PREFIX 1 other: SCHEMA color TAG")
    put = Index.put
    monkeypatch.setattr(Index, "put", lambda index, key, entry: 1 // 0 if key == b"doc:1" else put(index, key, entry))
    keys, others = add_red(sim, 3), add_red(sim, 3, "other:")
    sim.run(0.5)
    assert (sim.running, len(sim.events("index_failed"))) == ("abc", 3)
    assert "index docs has failed" in str(sim.call("b", RED))
    assert found(sim.call("b", "FT.SEARCH others * NOCONTENT")) == others
    monkeypatch.undo()
    assert sim.connect("b").pipeline("FT.DROPINDEX docs", CREATE) == [b"OK", b"OK"]
    assert red(sim) == keys


def test_a_document_that_cannot_be_indexed_is_counted_until_it_is_corrected(sim: Sim) -> None:
    sim.connect("a").pipeline(CREATE, "HSET doc:1 color red size 1", "HSET doc:1 size large")
    assert (red(sim), sim.info("a", "search")["search_indexing_failures"]) == ([], "1")
    sim.call("a", "HSET doc:1 size 2")
    assert (red(sim), sim.info("a", "search")["search_indexing_failures"]) == (["doc:1"], "0")


def test_a_dropped_index_leaves_no_work_on_any_replica(sim: Sim) -> None:
    add_red(sim, 60)
    assert sim.connect("a").pipeline(CREATE, "FT.DROPINDEX docs", CREATE) == [b"OK"] * 3
    sim.run(0.01)
    assert sim.call("a", "FT.DROPINDEX docs") == b"OK"
    sim.run(0.5)
    assert not any(indexes_of(sim, name).has_work or indexes_of(sim, name).memory_bytes for name in "abc")


def test_writes_do_not_wait_until_a_large_dropped_index_is_freed(sim: Sim) -> None:
    sim.connect("a").pipeline(CREATE, "FT.CREATE large PREFIX 1 other: SCHEMA color TAG")
    sim.run(0.5)
    indexes = indexes_of(sim, "a")
    (large,) = (each.index for each in indexes.started if each.definition.name == b"large")
    large.release, indexes.suspender.now = lambda: repeat(None), count(step=0.001).__next__
    assert sim.call("a", "FT.DROPINDEX large") == b"OK"
    sim.run(0.2)
    add_red(sim, 11)
    assert sim.call("a", "HSET doc:x color red") == 1


def test_only_queries_wait_while_a_thread_imports_the_libraries(sim: Sim, monkeypatch) -> None:
    keys, imported = add_red(sim, 3), sim["a"].loop.create_future()
    monkeypatch.setattr(
        libraries, "are_loaded", lambda _definitions: imported.done() or sim.world.current is not sim["a"]
    )
    worker = sim.replica("a").indexing._worker = copy(sim.replica("a").indexing._worker)
    worker.run = lambda _job: imported
    sim.call("a", CREATE)
    waiting = sim.send("b", RED)
    sim.run(0.1)
    assert (sim.call("b", "INCR other"), waiting.has_reply, indexes_of(sim, "a").started) == (1, False, [])
    sim.act("a", lambda: imported.set_result(None))
    assert found(waiting.reply()) == keys


def test_an_index_without_an_initial_scan_has_the_keys_that_were_written_before_its_indexer_started() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", "HSET doc:old n 1")
        with patch.object(Indexes, "has_work", False):  # postpones the start until the query
            sim.call("a", "FT.CREATE i PREFIX 1 doc: SKIPINITIALSCAN SCHEMA n NUMERIC")
            sim.call("a", "HSET doc:new n 1")
            assert not sim.replica("a").machine.indexes.started
        assert sim.call("a", "FT.SEARCH i * NOCONTENT") == [1, b"doc:new"]
