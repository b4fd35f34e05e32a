"""A ranking over several shards is exact, also if it needs a second pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.search.index import scoring
from respkv.server.dispatch.index_query import IndexQuery
from tests.scenarios.search.support import slow_down_queries
from tests.sim.cluster import Sim

SEARCH = "FT.SEARCH live red|bl* NOCONTENT LIMIT 0 2 TIMEOUT 0"
# `red` is the rarer word on shard 0, but `blue` is in the whole index.
TEXTS = {"{a}": ["blue"] * 6 + ["red"] * 3, "{g}": ["red"] * 20}
BEST = [29, b"doc:{a}0", b"doc:{a}1"]


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(shards=3, tunables=Tunables(search_surplus_max=0)) as sim:
        wire = sim.connect("a")
        wire.pipeline("FT.CREATE docs PREFIX 1 doc: SCHEMA t TEXT", "FT.ALIASADD live docs")
        for tag, texts in TEXTS.items():
            wire.pipeline(*(f"HSET doc:{tag}{number} t {text}" for number, text in enumerate(texts)))
        assert sim.shard_of("{a}") != sim.shard_of("{g}")
        yield sim


@pytest.mark.slow
@pytest.mark.parametrize("cluster_view", [False, True])
def test_the_page_is_that_of_the_combined_statistics(sim: Sim, cluster_view: bool) -> None:
    assert [sim.connect(name, cluster_view=cluster_view)(SEARCH) for name in "abc"] == [BEST] * 3


@pytest.mark.slow
def test_both_passes_may_be_slow_and_keep_their_place_in_a_pipeline(sim: Sim) -> None:
    slow_down_queries(sim.replica(sim.leader(0)))
    assert sim.connect("b").pipeline(SEARCH, "DEL doc:{a}0") == [BEST, 1]


@pytest.mark.slow
def test_a_read_only_transaction_takes_the_second_pass(sim: Sim) -> None:
    assert sim.connect("b").pipeline("MULTI", SEARCH, "GET other", "EXEC")[-1] == [BEST, None]


@pytest.mark.slow
def test_a_transaction_that_writes_or_a_script_fails_instead_of_ranking_wrongly(sim: Sim) -> None:
    queued, _ = sim.connect("b").pipeline("MULTI", SEARCH, "DEL other", "EXEC")[-1]
    scripted = sim.call("b", ["EVAL", "return redis.call(unpack(ARGV))", 0, *SEARCH.split()])
    for reply in (queued, scripted):
        assert "a transaction or script cannot do; send it as a separate command" in str(reply)


def between_passes(sim: Sim, monkeypatch, change: Callable[[], object]) -> Any:
    """Returns the reply to `SEARCH`, whose second pass begins after `change`."""
    held = []
    with monkeypatch.context() as patch:
        patch.setattr(IndexQuery, "_pause", lambda *_: (step for step in [held.append]))
        wire = sim.send("b", SEARCH)
        sim.run_until(lambda: held)
    change()
    sim.act("b", held[0])
    return wire.reply()


def test_the_second_pass_finds_a_term_that_the_statistics_lack(sim: Sim, monkeypatch) -> None:
    reply = between_passes(sim, monkeypatch, lambda: sim.call("a", "HSET doc:new t black"))
    assert reply == [30, b"doc:new", b"doc:{a}0"]


@pytest.mark.slow
def test_the_hits_are_merged_by_the_statistics_that_the_shards_were_given(sim: Sim, monkeypatch) -> None:
    writes = [f"HSET doc:{{two}}{number} t blue" for number in range(40)]  # makes `red` the rarer word
    assert between_passes(sim, monkeypatch, lambda: sim.connect("a").pipeline(*writes)) == [69, *BEST[1:]]


@pytest.mark.slow
def test_the_statistics_are_not_used_for_another_index(sim: Sim, monkeypatch) -> None:
    writes = ["HSET new:1 t blue", "HSET new:2 t blue", "HSET new:3 t red"]
    sim.connect("a").pipeline("FT.CREATE new PREFIX 1 new: SCHEMA t TEXT", *writes)
    assert between_passes(sim, monkeypatch, lambda: sim.call("a", "FT.ALIASUPDATE live new")) == [3, b"new:3", b"new:1"]


@pytest.mark.slow
def test_the_query_starts_again_if_slots_have_moved_to_a_new_shard(sim: Sim, monkeypatch) -> None:
    sim.connect("a").pipeline(*(f"HSET doc:{number} t red" for number in range(40)))
    monkeypatch.setattr(scoring, "growth_max", lambda *_: math.inf)  # these even out the shards
    reply = between_passes(sim, monkeypatch, lambda: sim.operate("ADD-SHARD 3"))
    assert reply == [69, *BEST[1:]]
