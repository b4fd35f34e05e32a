"""Queries and indexing when the documents are on the disk. Any unlisted blocking read fails a scenario."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES
from tests.scenarios.search.support import CREATE, RED, add_red, found, indexes_of, red, stall_indexing
from tests.sim import cold
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.sockets import SimWire

LATENCY_S = 0.05
COLORS = "FT.SEARCH docs * RETURN 1 color LIMIT 0 100 TIMEOUT 0"
TUNABLES = replace(DEFAULT_TUNABLES, page_items_max=4, index_save_bytes_min=0, index_save_every_s=0.1)
ENGINES = ["bitcask", pytest.param("rocksdb", marks=pytest.mark.slow)]


@pytest.fixture(params=ENGINES)
def sim(request) -> Iterator[Sim]:
    with Sim(nodes=1, engine=request.param, tunables=TUNABLES) as sim:
        yield sim


def evict(sim: Sim) -> None:
    """Leaves only the definition and the key `other` cached."""
    cold.evict(sim, page_bytes=1)
    assert sim.connect("a").pipeline("SET other 0", "FT.EXPLAIN docs *")[0] == b"OK"


@contextmanager
def fetched_together(sim: Sim, documents: int) -> Iterator[None]:
    evict(sim)
    cold.set_latency(sim, LATENCY_S)
    began_at = sim.world.now
    yield
    assert cold.counts(sim, "a").requests
    assert sim.world.now - began_at < documents * LATENCY_S / 3


def in_background(sim: Sim, query: str) -> SimWire:
    """Sends a query behind a write, so that it is first tried in an execution."""
    return sim.send("a", "INCR other", query)


def begin_pinned(sim: Sim, query: str = COLORS) -> SimWire:
    """Returns when the query waits for the disk under its pin."""
    evict(sim)
    cold.hang(sim)
    wire = in_background(sim, query)
    sim.run_until(lambda: sim.replica("a").machine.slow_queries.suspender.fetch)
    assert indexes_of(sim, "a").started[0].pin
    return wire


def colors(reply: Any) -> dict[str, str]:
    assert isinstance(reply, list), reply
    return {key.decode(): fields[1].decode() for key, fields in zip(reply[1::2], reply[2::2], strict=True)}


@pytest.mark.slow
def test_the_documents_of_a_result_are_fetched_together(sim: Sim) -> None:
    wire = sim.connect("a")
    wire(f"{CREATE} text TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2")
    wire.pipeline(*(f"HSET doc:{at} color red text {'x' * 40}{at} note {at % 3} v {at}AA" for at in range(10, 50)))
    for query in (
        COLORS,
        "FT.SEARCH docs * NOCONTENT SORTBY text",
        "FT.AGGREGATE docs * LOAD *",
        "FT.AGGREGATE docs * LOAD 1 note GROUPBY 1 @note REDUCE COUNT 0",
        "FT.HYBRID docs SEARCH * VSIM @v $v KNN 2 K 40 LOAD 1 @note LIMIT 0 40 PARAMS 2 v AAAA",
    ):
        expected = wire(query)
        assert isinstance(expected, list), expected
        with fetched_together(sim, 40):
            assert wire(query) == expected
        with fetched_together(sim, 40):
            assert in_background(sim, query).replies(2)[1] == expected
        with fetched_together(sim, 40):
            assert wire.pipeline("MULTI", "INCR other", query, "EXEC")[-1][1] == expected


def test_a_query_without_contents_reads_no_document(sim: Sim) -> None:
    sim.call("a", CREATE)
    assert add_red(sim, 10) == red(sim)
    evict(sim)
    cold.hang(sim)
    assert len(red(sim)) == 10
    cold.release(sim)


@pytest.mark.slow
def test_the_pages_of_large_hashes_are_fetched_together(sim: Sim) -> None:
    wire = sim.connect("a")
    wire.pipeline(CREATE, *(["HSET", f"doc:{at}", *range(20)] for at in range(10)), ["HSET", "doc:0", *range(400)])
    expected = wire("FT.SEARCH docs * TIMEOUT 0")
    with fetched_together(sim, 100):
        assert in_background(sim, "FT.SEARCH docs * TIMEOUT 0").replies(2)[1] == expected


@pytest.mark.slow
def test_a_build_and_a_drop_fetch_documents_together(sim: Sim) -> None:
    keys = add_red(sim, 60)
    sim.call("a", ["MSET", *range(2000)])
    with fetched_together(sim, 60):
        sim.call("a", CREATE)
        sim.run_until(lambda: not indexes_of(sim, "a").is_building)
    assert red(sim) == keys
    with fetched_together(sim, 60):
        assert sim.call("a", "FT.DROPINDEX docs DD") == b"OK"


def test_a_query_fetches_the_pending_documents_together(sim: Sim) -> None:
    assert (sim.call("a", CREATE), red(sim)) == (b"OK", [])
    stall_indexing(sim, "a")
    keys = add_red(sim, 40)
    with fetched_together(sim, 40):
        assert red(sim) == keys


@pytest.mark.slow
def test_a_saved_index_is_compared_with_documents_that_are_fetched_together(sim: Sim) -> None:
    sim.call("a", CREATE)
    keys = add_red(sim, 60)
    sim.run_until("index_saved")
    sim.kill("a")
    sim.start("a")
    sim.run_until(lambda: sim["a"].replicas)
    resume = stall_indexing(sim, "a")
    sim.run_until(lambda: sim.events("index_loaded"))
    with fetched_together(sim, 60):
        resume()
        sim.run_until(lambda: not indexes_of(sim, "a").is_building)
    assert red(sim) == keys


@finds("pending_key_taken_before_read")
def test_a_query_includes_the_document_for_which_indexing_waits() -> None:
    with Sim(nodes=1) as sim:
        assert (sim.call("a", CREATE), red(sim)) == (b"OK", [])
        resume, keys = stall_indexing(sim, "a"), add_red(sim, 1)
        evict(sim)
        cold.hang(sim)
        resume()
        sim.run_until(lambda: indexes_of(sim, "a").suspender.fetch)
        waiting = sim.send("a", RED)
        sim.run(0.05)
        cold.release(sim)
        assert found(waiting.reply()) == keys


@finds("pin_ignores_writes_during_fetch")
def test_a_query_that_waits_for_the_disk_neither_delays_nor_shows_later_writes() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", CREATE)
        keys = add_red(sim, 5)
        assert red(sim) == keys
        slow, suspender = begin_pinned(sim), sim.replica("a").machine.slow_queries.suspender
        assert sim.call("a", "INCR other") == 2
        suspender.resume = lambda: False
        cold.release(sim)
        assert sim.connect("a").pipeline(*(f"HSET {key} color blue" for key in keys)) == [0] * 5
        del suspender.resume
        assert colors(slow.replies(2)[1]) == dict.fromkeys(keys, "red")


def test_an_entry_waits_for_the_documents_that_a_pin_keeps(sim: Sim) -> None:
    sim.call("a", CREATE)
    keys = add_red(sim, 5)
    assert red(sim) == keys
    slow, suspender = begin_pinned(sim), sim.replica("a").machine.slow_queries.suspender
    suspender.resume = lambda: False
    cold.release(sim)
    sim.run(0.05)
    for command in (f"SET {keys[0]} string", f"DEL {keys[1]}", "FT.CREATE others PREFIX 1 x SCHEMA color TAG"):
        cold.evict(sim, page_bytes=1)
        assert sim.call("a", command) in (1, b"OK")
        sim.run(0.01)
    del suspender.resume
    assert colors(slow.replies(2)[1]) == dict.fromkeys(keys, "red")


def test_a_query_fails_if_its_index_is_dropped_during_a_fetch(sim: Sim) -> None:
    sim.call("a", CREATE)
    assert add_red(sim, 5) == red(sim)
    slow, flush = begin_pinned(sim), sim.send("a", "FLUSHALL")
    assert flush.reply() == b"OK"
    cold.release(sim)
    assert "no such index" in str(slow.replies(2)[1]).lower()
    assert not sim.events("index_failed")


def write_at_random(wire: SimWire, rng: random.Random, kind: str, model: dict[str, str]) -> dict[str, str]:
    key, color = f"doc:{rng.randrange(15)}", rng.choice(["red", "blue", "green", ""])
    if not color:
        wire(rng.choice([f"DEL {key}", f"SET {key} string"]))
        return {name: each for name, each in model.items() if name != key}
    if key not in model:
        wire(f"DEL {key}")
    if kind == "HASH":
        wire(["HSET", key, "color", color, *range(rng.choice([0, 0, 20]))])
    elif key in model:
        wire(["JSON.SET", key, "$.color", json.dumps(color)])
    else:
        wire(["JSON.SET", key, "$", json.dumps({"color": color, "filler": "x" * rng.choice([1, 9000])})])
    return model | {key: color}


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("kind", ["HASH", "JSON"])
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_each_result_is_a_state_of_the_model_despite_writes_and_evictions(engine: str, kind: str, seed: int) -> None:
    rng, query = random.Random(seed), COLORS.replace("*", "-@color:{green}")
    with Sim(engine=engine, tunables=TUNABLES) as sim:
        # An eviction may fall between the prefetch for an entry and these.
        cold.allow_blocking(sim, "*:RocksDB.append", "*:Indexes.load_definitions")
        wire, states = sim.connect("c"), [{}]
        for name in "abc":
            sim[name].reads.latency_s = lambda: rng.choice([0.001, 0.001, 0.03])
        wire(f"FT.CREATE docs ON {kind} PREFIX 1 doc: SCHEMA {'$.' * (kind == 'JSON')}color AS color TAG")
        for step in range(20):
            if step == 8:
                assert wire("FT.ALTER docs SCHEMA ADD $.size AS size NUMERIC") == b"OK"  # builds it again
            elif step == 14:
                sim.kill("a")
                sim.elect("b")
            cold.evict(sim, page_bytes=1)
            commands = rng.choice([[query], ["INCR other", query], ["MULTI", "INCR other", query, "EXEC"]])
            waiting, states = sim.send(rng.choice(sim.running), *commands), states[-1:]
            for _ in range(4):
                states.append(write_at_random(wire, rng, kind, states[-1]))
                if rng.random() < 0.3:
                    cold.evict(sim, page_bytes=1)
            reply = waiting.replies(len(commands))[-1]
            expected = [{key: color for key, color in state.items() if color != "green"} for state in states]
            assert colors(reply[-1] if "EXEC" in commands else reply) in expected
        assert not sim.events("index_failed")
