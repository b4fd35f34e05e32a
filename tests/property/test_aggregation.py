"""Compares FT.AGGREGATE on one shard and on several with a model that runs each step on a list of all rows."""

from __future__ import annotations

import math
import statistics
import struct
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from tests.support.aggregation import Hashes, Shards, rows_of

SCHEMA = "a NUMERIC b NUMERIC tag TAG text TEXT"
Rows = list[dict[str, Any]]
Step = tuple[str, Callable[[Rows], Rows]]

REDUCERS: dict[str, Callable[[list[float]], Any]] = {
    "COUNT_DISTINCT 1 {}": lambda numbers: len(set(numbers)),
    "COUNT_DISTINCTISH 1 {}": lambda numbers: len(set(numbers)),
    "SUM 1 {}": math.fsum,
    "MIN 1 {}": min,
    "MAX 1 {}": max,
    "AVG 1 {}": statistics.mean,
    "STDDEV 1 {}": lambda numbers: math.sqrt(statistics.variance(numbers)) if len(numbers) > 1 else 0,
    "QUANTILE 2 {} 0.5": statistics.median_low,
    "TOLIST 1 {}": lambda numbers: sorted(set(numbers)),
    "FIRST_VALUE 4 {0} BY {0} DESC": max,
}


def some_hashes(rng: Random) -> Hashes:
    hashes = {}
    for _ in range(rng.randrange(40)):
        fields = {b"a": b"%d" % rng.randrange(-3, 4), b"b": b"%r" % (rng.uniform(-1, 1) * 10 ** rng.randrange(9))}
        fields[b"text"] = b" ".join(rng.choices([b"red", b"green", b"blue"], k=rng.randrange(1, 5)))
        fields[b"v"] = struct.pack("f", rng.randrange(8))
        if rng.randrange(5):
            fields[b"tag"] = rng.choice([b"x", b"X", b"xy", b"z"])
        hashes[b"k%d" % rng.randrange(1000)] = fields
    return hashes


def ordered(rows: Rows, name: str, *, descending: bool = False) -> Rows:
    """A missing property is last. The group of such rows has null, which is the lowest value."""
    present = sorted((row for row in rows if row.get(name) is not None), key=lambda row: row[name], reverse=descending)
    nulls = [row for row in rows if row.get(name, 0) is None]
    return (present + nulls if descending else nulls + present) + [row for row in rows if name not in row]


def arrange(rng: Random) -> Step:
    name, descending = rng.choice(["a", "b", "tag"]), rng.random() < 0.5
    offset, count = rng.randrange(3), rng.randrange(1, 30)
    return (
        f"SORTBY 2 @{name} {'DESC' if descending else 'ASC'} LIMIT {offset} {count}",
        lambda rows: ordered(rows, name, descending=descending)[offset : offset + count],
    )


def apply(rng: Random) -> Step:
    factor = rng.randrange(-2, 3)
    return f"APPLY @b*{factor}+@a AS b", lambda rows: [row | {"b": row["b"] * factor + row["a"]} for row in rows]


def filter_(rng: Random) -> Step:
    low = rng.randrange(-3, 3)
    return f"FILTER '@a >= {low} || !exists(@tag)'", lambda rows: [r for r in rows if r["a"] >= low or "tag" not in r]


def group(rng: Random) -> Step:
    """Its rows again have the properties `tag`, `a` and `b`, so that any step can follow."""
    first, second = (rng.choice([each for each in REDUCERS if "TOLIST" not in each]), rng.choice(list(REDUCERS)))

    def run(rows: Rows) -> Rows:
        groups: dict[Any, Rows] = {}
        for row in sorted(rows, key=lambda row: (row.get("tag") is None, row.get("tag"))):
            groups.setdefault(row.get("tag"), []).append(row)
        return [
            {
                "tag": tag,
                "a": len(members),
                "b": REDUCERS[first]([member["b"] for member in members]),
                "c": REDUCERS[second]([member["a"] for member in members]),
            }
            for tag, members in groups.items()
        ]

    return f"GROUPBY 1 @tag REDUCE COUNT 0 AS a REDUCE {first.format('@b')} AS b REDUCE {second.format('@a')} AS c", run


def printed(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(printed, value))
    if isinstance(value, int | float):
        return str(int(value)) if value == int(value) else f"{value:.12g}"
    return value


@pytest.mark.sample(4)
@pytest.mark.parametrize("seed", range(20))
def test_any_number_of_shards_agrees_with_the_model(seed: int) -> None:
    rng = Random(seed)
    hashes = some_hashes(rng)
    one, several = Shards(SCHEMA, hashes), Shards(SCHEMA, hashes, rng.randrange(2, 6))
    for _ in range(20):
        rows: Rows = [
            {"__key": key.decode(), "a": float(fields[b"a"]), "b": float(fields[b"b"])}
            | ({"tag": fields[b"tag"].decode()} if b"tag" in fields else {})
            for key, fields in sorted(hashes.items())
        ]
        request = "* LOAD 4 @__key @a @b @tag"
        for make in rng.choices([arrange, apply, filter_, group], k=rng.randrange(5)):
            text, run = make(rng)
            request, rows = f"{request} {text}", run(rows)
        assert rows_of(one(request)) == [{name: printed(value) for name, value in row.items()} for row in rows], request
        assert several(request) == one(request), request


@pytest.mark.parametrize("seed", range(5))
def test_scores_samples_and_nearest_documents_do_not_depend_on_the_shards(seed: int) -> None:
    pytest.importorskip("usearch")
    hashes, schema = some_hashes(Random(seed)), f"{SCHEMA} v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    one, several = Shards(schema, hashes), Shards(schema, hashes, 3)
    for query in ("red|blue", "'(~red)=>[KNN 7 @v $v]'", "'@v:[VECTOR_RANGE 9 $v]=>{$YIELD_DISTANCE_AS: d}'"):
        for steps in (
            "LOAD 1 @__key SORTBY 2 @__score DESC",
            "SORTBY 1 @a MAX 3 LOAD *",
            "GROUPBY 1 @tag REDUCE SUM 1 @__score REDUCE RANDOM_SAMPLE 2 @b 2 REDUCE FIRST_VALUE 1 @text",
            "GROUPBY 1 @tag REDUCE RANDOM_SAMPLE 2 @b 2 REDUCE FIRST_VALUE 3 @b BY @a",
        ):
            request = f"{query} ADDSCORES {steps} PARAMS 2 v \0\0\0@ DIALECT 2"  # the vector is [2.0]
            assert rows_of(several(request)) == rows_of(one(request)), request
