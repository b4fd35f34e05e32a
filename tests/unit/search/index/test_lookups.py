"""Cached bitmaps, kept records and hidden documents change no result."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from pyroaring import BitMap

from respkv.keyspace.suspension import ReadTooSlow
from respkv.search.arrays import to_array
from respkv.search.index import Index, layers, terms
from respkv.search.index.postings import no_check
from respkv.search.query.parser import parse_query
from tests.support.indexes import found, new_index, put, scores_of, select

SCHEMA = "SCHEMA title TEXT WEIGHT 1.7 body TEXT kind TAG"
WORDS = ["walk", "walks", "walked", "tea", *(f"w{number}" for number in range(12))]
QUERIES = ["tea", "walks", "w*", "@title:w*", "@title:tea w1*|w1", "walk @kind:{3}", '"tea w1" | ~@kind:{3}']


def document(rng: Random) -> dict[str, Any]:
    texts = {name: " ".join(rng.choices(WORDS, k=rng.randrange(6))) for name in ("title", "body")}
    return texts | {"kind": rng.randrange(30)}


def best(index: Index, visible: BitMap) -> list[Any]:
    queries = [parse_query(query.encode(), {}, 2) for query in QUERIES]
    selections = [index.select(query, visible, no_check, scorer="BM25STD", visible=visible) for query in queries]
    return [(len(each.numbers), scores_of(index, each, 5)) for each in selections]


@pytest.mark.parametrize("records_together", [200, layers.RECORDS_TOGETHER])
def test_results_are_those_of_a_new_index_of_the_visible_documents(
    records_together: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, index, documents = Random(1), new_index(SCHEMA), {}
    for writes, hidden in [(150, ""), (1, ""), (20, "3"), (20, "0123456789")]:
        for key in (str(rng.randrange(100)) for _ in range(writes)):
            documents[key] = document(rng)
            put(index, key, documents[key])
        index.remove(documents.popitem()[0].encode())
        shown = {key: content for key, content in documents.items() if key[-1] not in hidden}
        with monkeypatch.context() as patch:
            patch.setattr(layers, "_COMMON_RECORDS_MIN", 1)
            patch.setattr(layers, "_RECORDS_PER_LAYER", 0)
            patch.setattr(layers, "RECORDS_TOGETHER", records_together)
            patch.setattr(terms, "RECORDS_TOGETHER", records_together)
            results = best(index, BitMap(index.number_of(key.encode()) for key in shown))
        fresh = new_index(SCHEMA, **shown)
        assert results == best(fresh, fresh.numbers)


@pytest.mark.parametrize("scorer", ["BM25STD", "TFIDF"])
def test_scores_on_arrays_equal_those_of_the_evidence_to_the_last_bit(scorer: str) -> None:
    rng = Random(2)
    index = new_index(SCHEMA, **{str(key): document(rng) for key in range(100)})
    for query in (*QUERIES, "(tea)=>{$weight: 0.3} | walks | (w1)=>{$weight: 0}"):
        selection = select(index, query, scorer=scorer)
        expected = [selection.score(each, no_check) for each in selection.evidence(list(selection.numbers), no_check)]
        [order] = selection.by_score(no_check)
        assert order.values_of(to_array(selection.numbers)).tolist() == expected, query


def test_a_cached_bitmap_is_counted_and_does_not_pass_to_the_next_term_with_its_code() -> None:
    keys = [str(number) for number in range(300)]
    index = new_index("SCHEMA t TEXT", **{key: {"t": "red pad"} for key in keys})
    index.counts()
    before = index.memory_bytes
    assert len(select(index, "red").numbers) == 300
    assert index.memory_bytes > before
    for text, count in (("pad", 300), ("blue pad", 280)):
        for key in keys[:count]:
            put(index, key, {"t": text})
        assert found(index, "red") == ""
    assert found(index, "blue").split() == sorted(keys[:280])
    for key in keys:
        index.remove(key.encode())
    index.counts()
    assert index.memory_bytes == 0


def test_only_a_wide_pattern_that_is_scored_skips_the_brief_attempt(shard: Any) -> None:
    shard("FT.CREATE i SCHEMA t TEXT")
    shard([b"HSET", b"a", b"t", b" ".join(b"ww%d" % number for number in range(1000))])
    assert shard("FT.SEARCH i ww* NOCONTENT").resp2 == [1, b"a"]
    with shard.context.indexes.briefly(shard.db):
        assert shard("FT.SEARCH i ww1*").resp2[0] == shard("FT.SEARCH i ww* LIMIT 0 0").resp2[0] == 1
        with pytest.raises(ReadTooSlow):
            shard("FT.SEARCH i ww*")
