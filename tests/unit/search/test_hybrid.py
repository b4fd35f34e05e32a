from __future__ import annotations

import random
from typing import Any

import pytest

from respkv.replies.reply import RespError, Simple
from tests.support import aggregation
from tests.support.searching import vector

SCHEMA = "t TEXT kind TAG price NUMERIC v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC "
HASHES = {
    b"a": {b"t": b"red shoes", b"kind": b"x", b"price": b"1", b"v": vector(4, 0)},
    b"b": {b"t": b"red running shoes for trails", b"kind": b"y", b"price": b"2", b"v": vector(1, 0)},
    b"c": {b"t": b"blue hat", b"kind": b"x", b"price": b"3", b"v": vector(1, 1)},
    b"d": {b"t": b"shoes shoes", b"kind": b"x", b"price": b"4"},
}


class Shards(aggregation.HybridShards):
    def ask(self, line: str) -> Any:
        return self([*aggregation.arguments(line), b"PARAMS", b"2", b"q", vector(1, 0)])


def rows(line: str, metric: str = "L2") -> list[dict[bytes, bytes]]:
    return Shards(SCHEMA + metric, HASHES, 2).ask(f"SEARCH shoes {line}")[Simple(b"results")]


def scores(line: str, name: bytes = b"__score", metric: str = "L2") -> dict[bytes, float]:
    return {row[b"__key"]: float(row[name]) for row in rows(line, metric) if name in row}


def test_rrf_adds_the_reciprocal_positions() -> None:
    expected = {b"b": 1 / 63 + 1 / 61, b"a": 1 / 62 + 1 / 63, b"d": 1 / 61, b"c": 1 / 62}
    assert list(found := scores("VSIM @v $q")) == list(expected)
    assert found == pytest.approx(expected)
    assert scores("VSIM @v $q COMBINE RRF 4 WINDOW 1 CONSTANT 1") == {b"b": 0.5, b"d": 0.5}


def test_linear_weighs_the_scores_of_the_subqueries() -> None:
    line = "YIELD_SCORE_AS text VSIM @v $q YIELD_SCORE_AS near COMBINE LINEAR 6 ALPHA 2 BETA 3 YIELD_SCORE_AS sum"
    text, near = scores(line, b"text"), scores(line, b"near")
    assert near == {b"b": 1, b"c": 0.5, b"a": 0.1}
    assert scores(line, b"sum") == pytest.approx({key: 2 * text.get(key, 0) + 3 * near.get(key, 0) for key in HASHES})
    assert scores(line, b"near", "COSINE") == pytest.approx({b"a": 1, b"b": 1, b"c": (1 + 0.5**0.5) / 2})


def test_tags_filter_without_adding_to_the_score() -> None:
    shards, tail = Shards(SCHEMA + "L2", HASHES), "VSIM @v $q COMBINE LINEAR 2 WINDOW 9"
    assert shards.ask(f"SEARCH 'shoes @kind:{{x|y}}' {tail}") == shards.ask(f"SEARCH shoes {tail}")


def test_properties_are_in_the_order_of_load() -> None:
    row = rows("VSIM @v $q YIELD_SCORE_AS near LOAD 2 @__score @kind SORTBY 1 @price")[0]
    assert list(row) == [b"__score", b"kind", b"near", b"price"]


@pytest.mark.parametrize(
    ("clause", "keys"),
    [
        ("KNN 4 K 1 EF_RUNTIME 10", b"b"),
        ("KNN 2 K 1 FILTER @kind:{x}", b"c"),
        ("FILTER 3 @kind:{x} POLICY BATCHES", b"ac"),
        ("RANGE 4 RADIUS 1 EPSILON 0.01", b"bc"),
        ("RANGE 2 RADIUS 1 FILTER @kind:{x}", b"c"),
    ],
)
def test_vsim_selects_the_neighbors(clause: str, keys: bytes) -> None:
    assert b"".join(sorted(scores(f"VSIM @v $q {clause} YIELD_SCORE_AS near", b"near"))) == keys


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("LOAD 1 @price LIMIT 1 2", [{b"price": b"1"}, {b"price": b"4"}]),
        ("APPLY @p*2 AS p LOAD 3 @price AS p SORTBY 2 @p DESC LIMIT 0 1", [{b"p": b"8"}]),
        ("LOAD * FILTER @price>3", [HASHES[b"d"]]),
        ("GROUPBY 1 @kind REDUCE COUNT 0 AS n", [{b"kind": b"x", b"n": b"3"}, {b"kind": b"y", b"n": b"1"}]),
        ("LOAD 2 @__key @__score FILTER @__score>0.0321 APPLY 0 AS __score", [{b"__key": b"b", b"__score": b"0"}]),
    ],
)
def test_steps_process_the_fused_rows(steps: str, expected: list[dict[bytes, bytes]]) -> None:
    assert rows(f"VSIM @v $q {steps}") == expected


@pytest.mark.parametrize("combine", ["RRF 2 WINDOW 7", "LINEAR 2 WINDOW 12"])
def test_the_reply_does_not_depend_on_the_number_of_shards(combine: str) -> None:
    rng, words = random.Random(1), [b"red", b"shoes", b"hat", b"blue"]
    hashes = {
        b"%d" % key: {b"t": b" ".join(rng.choices(words, k=key % 7 + 1)), b"v": vector(key % 9, key % 2)}
        for key in range(60)
    }
    line = f"SEARCH red|hat VSIM @v $q KNN 2 K 9 COMBINE {combine}"
    one, three = (Shards(SCHEMA + "L2", hashes, count).ask(line) for count in (1, 3))
    assert one == three
    assert len(one[Simple(b"results")]) == 10 < one[Simple(b"total_results")]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("VSIM @t $q", "Expected a VECTOR field"),
        ("VSIM @v $other", "No such parameter"),
        ("VSIM @v $q KNN 2 EF_RUNTIME 5", "Missing required argument K"),
        ("VSIM @v $q KNN 4 K 1 K 2", "Duplicate K"),
        ("VSIM @v $q FILTER '-@v:[VECTOR_RANGE 1 $q]'", "Vector expressions are not allowed"),
        ("VSIM @v $q COMBINE LINEAR 2 ALPHA 1", "Missing required argument BETA"),
        ("VSIM @v $q COMBINE RRF 2 WINDOW 4001", "from 1 to 4000"),
        ("VSIM @v $q COMBINE RRF 2 CONSTANT -1", "must not be negative"),
        ("YIELD_SCORE_AS s VSIM @v $q YIELD_SCORE_AS s", "already exists"),
        ("VSIM @v $q SORTBY 1 @nothing", "not loaded nor in schema"),
        ("VSIM @v $q WITHCURSOR", "WITHCURSOR in FT.HYBRID is not supported"),
    ],
)
def test_a_bad_request_is_refused(line: str, message: str) -> None:
    error = Shards(SCHEMA + "L2", HASHES).ask(f"SEARCH shoes {line}")
    assert isinstance(error, RespError)
    assert message in error.text
