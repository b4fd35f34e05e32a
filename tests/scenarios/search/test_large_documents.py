"""A large document is indexed in steps. One that exceeds a limit makes queries fail instead of missing it."""

from __future__ import annotations

import pytest

from respkv.search.aggregate import functions
from respkv.search.index import extraction
from tests.scenarios.search.support import found
from tests.sim.cluster import Sim

pytestmark = pytest.mark.slow

CREATE = "FT.CREATE docs PREFIX 1 doc: SCHEMA title TEXT body TEXT tags TAG"


def words(prefix: str, count: int, separator: str = " ") -> str:
    return separator.join(f"{prefix}{number}" for number in range(count))


def search(sim: Sim, query: str) -> list[str]:
    return found(sim.call("a", ["FT.SEARCH", "docs", query, "NOCONTENT"]))


def test_a_long_text_and_many_tags_are_found_until_they_are_replaced() -> None:
    with Sim(1) as sim:
        sim.call("a", CREATE)
        body = words("old", 25_000) + " " * (2 << 20)
        sim.call("a", ["HSET", "doc:1", "title", "manual", "body", body, "tags", words("old", 25_000, ",")])
        for query in ("@title:manual", "@body:old24999", '"old24998 old24999"', "@tags:{old24999}"):
            assert search(sim, query) == ["doc:1"]
        sim.call("a", "HSET doc:1 body new tags new")
        assert search(sim, "old7 | @tags:{old7}") == []
        assert search(sim, "@body:new @tags:{new}") == ["doc:1"]


@pytest.mark.parametrize(
    ("create", "write", "reason"),
    [
        (CREATE, f"HSET doc:big title manual body {'x' * 101}", "longer than 100 bytes"),
        (CREATE, f"HSET doc:big title manual tags {words('', 11, ',')}", "more than 10 values"),
        (
            "FT.CREATE docs PREFIX 1 doc: FILTER strlen(lower(@title))>0 SCHEMA title TEXT",
            f"HSET doc:big title {'x' * 51}",
            "limit of 50 bytes",
        ),
    ],
    ids=["text", "tags", "filter"],
)
def test_queries_fail_while_a_document_exceeds_a_limit(
    monkeypatch: pytest.MonkeyPatch, create: str, write: str, reason: str
) -> None:
    monkeypatch.setattr(extraction, "STRINGS_BYTES_MAX", 100)
    monkeypatch.setattr(extraction, "VALUES_MAX", 10)
    monkeypatch.setattr(functions, "STRING_BYTES_MAX", 50)
    with Sim(1, shards=2) as sim, sim.connect("a") as wire:
        wire.pipeline(create, "HSET doc:1 title manual", write)
        for query in ("FT.SEARCH docs manual", "FT.AGGREGATE docs * GROUPBY 0 REDUCE COUNT 0"):
            error = str(wire(query))
            assert error.startswith("ERR index docs cannot hold `doc:big`")
            assert reason in error
        assert b"doc:big" in wire.raw("FT.INFO docs")
        wire("DEL doc:big")
        assert search(sim, "manual") == ["doc:1"]
