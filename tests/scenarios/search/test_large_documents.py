"""A node that stalls while it parses a long string in a JSON document keeps every shard that it leads."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from respkv.documents import codec
from respkv.tunables import DEFAULT_TUNABLES
from tests.scenarios.search.support import indexes_of, slow_down_queries, stall_indexing
from tests.sim.cluster import Sim

CREATE = "FT.CREATE docs ON JSON SCHEMA $.color AS color TAG"
SEARCH = "FT.SEARCH docs @color:{red} RETURN 1 color TIMEOUT 0"
KEY = "doc:{a}"
FOUND = [1, KEY.encode(), [b"color", b"red"]]
TEXT = json.dumps({"color": "red", "filler": "x" * 600_000})
PARSE_S = 2.0


@pytest.fixture
def sim() -> Iterator[Sim]:
    """Node a leads shards 0 and 3, and `KEY` is on the first."""
    with Sim(shards=4, tunables=replace(DEFAULT_TUNABLES, slow_load_bytes=4 << 20)) as sim:
        assert (sim.leaders, sim.shard_of(KEY)) == ("abca", 0)
        elections = len(sim.events("leader_elected"))
        yield sim
        sim.run(2 * PARSE_S)
        assert len(sim.events("leader_elected")) == elections


def stall_parsing(sim: Sim, monkeypatch, seconds: float = PARSE_S) -> list[bytes]:
    """Makes each parse on node a block it. Returns the list that receives the parsed texts."""
    parsed, node = [], sim["a"]

    def decode(text: bytes) -> object:
        if asyncio.get_running_loop() is node.loop:
            parsed.append(text)
            if seconds:
                node.pause(seconds)
        return json.loads(text)

    monkeypatch.setattr(codec, "_decode", decode)
    return parsed


def store(sim: Sim, key: str = KEY) -> None:
    """Writes a document, and waits until no announcement of that write is in force."""
    assert sim.call("b", ["JSON.SET", key, "$", TEXT]) == b"OK"
    sim.run(6)


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("shard", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("has_deltas", [False, True])
def test_background_indexing(sim: Sim, monkeypatch, shard: int, has_deltas: bool) -> None:
    (key,) = sim.keys_of_shard(shard)
    store(sim, key)
    if has_deltas:
        assert sim.call("b", f"JSON.SET {key} $.size 1") == b"OK"
        sim.run(6)
    parsed = stall_parsing(sim, monkeypatch)
    assert sim.call("b", CREATE) == b"OK"
    sim.run_until(lambda: parsed)


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("is_indexed", [False, True])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_query(sim: Sim, monkeypatch, is_indexed: bool, in_transaction: bool) -> None:
    sim.call("b", CREATE)
    if not is_indexed:
        stall_indexing(sim, "a")
    store(sim)
    parsed, wire = stall_parsing(sim, monkeypatch), sim.connect("b")
    assert (wire.pipeline("MULTI", SEARCH, "EXEC")[-1][0] if in_transaction else wire(SEARCH)) == FOUND
    assert len(parsed) == (1 if is_indexed else 2)


@pytest.mark.slow
def test_a_command_with_a_path(sim: Sim, monkeypatch) -> None:
    store(sim)
    parsed = stall_parsing(sim, monkeypatch)
    assert (sim.call("b", f"JSON.GET {KEY} $.color"), len(parsed)) == (b'["red"]', 1)


@pytest.mark.slow
def test_a_pin_keeps_a_document_without_parsing_it(sim: Sim, monkeypatch) -> None:
    sim.call("b", CREATE)
    sim.connect("b").pipeline(*(["JSON.SET", f"{KEY}{number}", "$", "{}"] for number in range(20)))
    store(sim)
    slow_down_queries(sim.replica("a"))
    slow = sim.send("b", "FT.SEARCH docs * NOCONTENT TIMEOUT 0")
    (indexer,) = indexes_of(sim, "a").started
    sim.run_until(lambda: indexer.pin is not None and indexer.pin.is_ready)
    parsed = stall_parsing(sim, monkeypatch)
    assert (sim.call("b", f"DEL {KEY}"), indexer.pin is not None, parsed) == (1, True, [])
    assert slow.reply()[0] == 21


def test_queries_do_not_make_background_indexing_parse_a_document_again(sim: Sim, monkeypatch) -> None:
    sim.call("a", CREATE)
    parsed, wires = stall_parsing(sim, monkeypatch, seconds=0), [sim.connect("a") for _ in range(20)]
    assert sim.call("a", ["JSON.SET", KEY, "$", TEXT]) == b"OK"
    for wire in wires:
        wire.send("FT.SEARCH docs @color:{red} NOCONTENT")
        sim.run(0.002)
    assert ([wire.reply() for wire in wires], len(parsed)) == ([FOUND[:2]] * 20, 2)  # once for JSON.SET


@pytest.mark.parametrize("line", ["JSON.GET k $.a", "JSON.SET k $.a 2", "EVAL return(redis.call('JSON.TYPE','k')) 1 k"])
def test_a_command_that_runs_out_of_memory_says_so_and_changes_nothing(monkeypatch, line: str) -> None:
    with Sim(nodes=1) as sim:
        sim.expects_internal_errors = True
        sim.call("a", ["JSON.SET", "k", "$", '{"a":1}'])
        with monkeypatch.context() as patched:
            patched.setattr(codec, "_decode", Mock(side_effect=MemoryError))
            assert "OOM not enough memory" in str(sim.call("a", line.split()))
        assert sim.call("a", "JSON.GET k $.a") == b"[1]"
