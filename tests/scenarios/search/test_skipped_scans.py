"""SKIPINITIALSCAN leaves existing keys alone until they are written, or the index is built again."""

from __future__ import annotations

import pytest

from tests.scenarios.search.support import CREATE, add_red, found, red, stall_indexing
from tests.sim.cluster import Sim

SKIPPING = CREATE.replace("SCHEMA", "SKIPINITIALSCAN SCHEMA")


@pytest.mark.slow
def test_skipped_keys_stay_out_after_a_failover_but_not_after_a_restart() -> None:
    with Sim(nodes=3) as sim:
        keys = add_red(sim, 3)
        for name in "abc":
            stall_indexing(sim, name)  # the write below then precedes the indexer
        assert sim.call("a", SKIPPING) == b"OK"
        sim.call("a", "HSET doc:1 size 1")
        assert red(sim) == ["doc:1"]
        sim.kill(leader := sim.leader(0))
        sim.run(5)
        assert red(sim, sim.running[0]) == ["doc:1"]
        for name in list(sim.running):
            sim.kill(name)
        for name in "abc":
            sim.start(name)
        sim.wait_ready()
        assert red(sim, leader) == keys


def test_documents_get_added_fields_when_they_are_written() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", "FT.CREATE docs SCORE_FIELD score SCHEMA color TAG")
        for key in "ab":
            sim.call("a", f"HSET {key} color red t word n 1 at 1,1")
        assert red(sim) == ["a", "b"]
        assert sim.call("a", "FT.ALTER docs SKIPINITIALSCAN SCHEMA ADD t TEXT n NUMERIC at GEO") == b"OK"
        for name in ("t", "n", "at"):
            assert found(sim.call("a", f"FT.SEARCH docs * NOCONTENT SORTBY {name}")) == ["a", "b"]
        sim.call("a", "HSET b other 1")
        assert (red(sim), found(sim.call("a", "FT.SEARCH docs word NOCONTENT"))) == (["a", "b"], ["b"])
        assert sim.call("a", "FT.ALTER docs SCHEMA ADD other TAG") == b"OK"
        assert found(sim.call("a", "FT.SEARCH docs word NOCONTENT")) == ["a", "b"]


def test_load_finds_the_values_of_a_field_that_was_added_without_a_scan() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", "FT.CREATE docs SCHEMA color TAG")
        for number in range(30):
            sim.call("a", f"HSET {number} color red n 1 t 1")
        red(sim)
        assert sim.call("a", "FT.ALTER docs SKIPINITIALSCAN SCHEMA ADD n NUMERIC t TAG") == b"OK"
        for name in "nt":
            assert sim.call("a", f"FT.AGGREGATE docs * LOAD 1 @{name} GROUPBY 1 @{name}") == [1, [name.encode(), b"1"]]


@pytest.mark.slow
def test_a_new_shard_indexes_the_keys_that_it_receives() -> None:
    with Sim(nodes=1, shards=2) as sim:
        add_red(sim, 9, "doc:old")
        assert (sim.call("a", SKIPPING), red(sim)) == (b"OK", [])
        keys = add_red(sim, 30)
        sim.operate("ADD-SHARD 2")
        assert set(red(sim)) >= set(keys)
