"""Idle indexes cost nothing, and a start lists the keys once for all of them."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from respkv.search.indexer import Indexer
from respkv.search.key_scan import Listing
from tests.scenarios.search.support import add_red, found, indexes_of
from tests.sim.cluster import Sim

TENANTS = range(5)


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, maxmemory_bytes=1 << 30) as sim:
        for number in TENANTS:
            sim.call("a", f"FT.CREATE i{number} PREFIX 1 t{number}: SCHEMA color TAG")
            add_red(sim, 2, f"t{number}:")
        sim.run(0.5)
        yield sim


def test_writes_and_ticks_do_not_visit_idle_indexes(sim: Sim) -> None:
    visited, indexes = set(), indexes_of(sim, "a")

    def visit(indexer: Indexer, name: str) -> object:
        visited.add(object.__getattribute__(indexer, "definition").name)
        return object.__getattribute__(indexer, name)

    sim.act("a", sim.replica("a").index_files.stop)  # it looks at each index once per second
    with patch.object(Indexer, "__getattribute__", visit):
        sim.connect("a").pipeline("SET other 1", "HSET t1:new color blue", "INCR other")
        sim.run(0.5)
    assert visited == {b"i1"}
    assert indexes.memory_bytes == sum(each.memory_bytes for each in indexes.started)


def test_a_start_lists_the_keys_once(sim: Sim) -> None:
    with patch.object(Listing, "_rest", autospec=True, side_effect=Listing._rest) as listings:
        sim.restart("a")
        sim.wait_ready()
        sim.run_until(lambda: not indexes_of(sim, "a").has_work)
    assert listings.call_count == 1
    for number in TENANTS:
        assert found(sim.call("a", f"FT.SEARCH i{number} * NOCONTENT")) == [f"t{number}:0", f"t{number}:1"]
