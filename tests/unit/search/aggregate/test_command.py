from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

import pytest

from respkv.replies.reply import OK, RespError, Simple
from tests.support.aggregation import arguments, rows_of
from tests.support.one_shard import OneShard

Aggregate = Callable[[str], Any]
FRUITS = [("apple", "Red", "10"), ("banana", "yellow", "3"), ("cherry", "Red", "8"), ("plum", "Red", "3")]


@pytest.fixture
def aggregate(shard: OneShard) -> Aggregate:
    assert shard("FT.CREATE idx SCHEMA name TEXT color TAG price NUMERIC") == OK
    for name, color, price in FRUITS:
        shard(f"HSET f:{name} name {name} color {color} price {price} note {name[0]}")
    shard("HSET f:quince name quince")
    return lambda line: shard(arguments(f"FT.AGGREGATE idx {line}"))


def column(reply: Any, name: str) -> list[Any]:
    return [row.get(name) for row in rows_of(reply)]


def test_the_reply_has_the_form_of_each_protocol(aggregate: Aggregate) -> None:
    reply = aggregate("@color:{red} GROUPBY 1 @color REDUCE SUM 1 @price")
    assert reply.resp2 == [1, [b"color", b"Red", b"__generated_aliassumprice", b"21"]]
    row = {b"color": b"Red", b"__generated_aliassumprice": b"21"}
    assert reply.resp3 == {
        Simple(b"attributes"): [],
        Simple(b"format"): Simple(b"STRING"),
        Simple(b"results"): [{Simple(b"extra_attributes"): row, Simple(b"values"): []}],
        Simple(b"total_results"): 1,
        Simple(b"warning"): [],
    }


@pytest.mark.parametrize(
    ("reducer", "expected"),
    [
        ("COUNT 0", "5"),
        ("COUNT_DISTINCT 1 @color", "2"),
        ("COUNT_DISTINCTISH 1 @price", "3"),
        ("SUM 1 price", "24"),
        ("SUM 1 @name", "nan"),
        ("MIN 1 @price", "3"),
        ("MAX 1 @price", "10"),
        ("AVG 1 @price", "6"),
        ("STDDEV 1 @price", "3.55902608401"),
        ("QUANTILE 2 @price 0.75", "8"),
        ("QUANTILE 2 @price 0", "3"),
        ("TOLIST 1 @price", ["3", "8", "10"]),
        ("FIRST_VALUE 1 @name", "apple"),
        ("FIRST_VALUE 3 @name BY @price", "banana"),
        ("FIRST_VALUE 4 @color BY @name DESC", None),
    ],
)
def test_a_reducer_has_its_value(aggregate: Aggregate, reducer: str, expected: Any) -> None:
    assert rows_of(aggregate(f"* GROUPBY 0 REDUCE {reducer} AS x")) == [{"x": expected}]


def test_a_sample_has_distinct_rows(aggregate: Aggregate) -> None:
    (sample,) = column(aggregate("@color:{red} GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @name 2 AS x"), "x")
    assert len(set(sample) & {"apple", "cherry", "plum"}) == 2


def test_first_values_come_from_one_row(aggregate: Aggregate) -> None:
    reducers = "GROUPBY 0 REDUCE FIRST_VALUE 1 @price AS price REDUCE FIRST_VALUE 1 @name AS name"
    assert rows_of(aggregate(f"* {reducers}")) == [{"price": "3", "name": "banana"}]
    assert rows_of(aggregate(f"* SORTBY 2 @price DESC {reducers}")) == [{"price": "10", "name": "apple"}]


def test_groups_of_missing_values_and_of_lists(aggregate: Aggregate) -> None:
    assert column(aggregate("* GROUPBY 1 @color"), "color") == ["Red", "yellow", None]
    reply = aggregate("""* APPLY 'split("a,b")' AS part GROUPBY 1 @part REDUCE COUNT 0 AS n""")
    assert rows_of(reply) == [{"part": "a", "n": "5"}, {"part": "b", "n": "5"}]
    assert aggregate("absent GROUPBY 0 REDUCE COUNT 0").resp2 == [0]


def test_load_names_renames_and_omits_missing_fields(aggregate: Aggregate) -> None:
    assert rows_of(aggregate("'plum|quince' LOAD 4 @__key note AS letter")) == [
        {"__key": "f:plum", "letter": "p"},
        {"__key": "f:quince"},
    ]
    assert rows_of(aggregate("plum LOAD *")) == [{"name": "plum", "color": "Red", "price": "3", "note": "p"}]
    assert column(aggregate("* LOAD * SORTBY 2 @note DESC MAX 2"), "name") == ["plum", "cherry"]
    assert column(aggregate("* SORTBY 1 @price LOAD *"), "price") == ["3", "3", "8", "10", None]


def test_sortby_and_limit_form_one_step_in_either_order(aggregate: Aggregate) -> None:
    expected = [5, [b"price", b"8", b"name", b"cherry"], [b"price", b"3", b"name", b"plum"]]
    assert aggregate("* SORTBY 4 @price DESC @name DESC LIMIT 1 2").resp2 == expected
    assert aggregate("* LIMIT 1 2 SORTBY 4 @price DESC @name DESC").resp2 == expected
    assert aggregate("* LIMIT 0 0").resp2 == [5]
    assert column(aggregate("* SORTBY 1 @price MAX 3 SORTBY 2 @name DESC"), "name") == ["plum", "cherry", "banana"]


def test_sortby_alone_keeps_ten_rows_as_in_redis(shard: OneShard, aggregate: Aggregate) -> None:
    for number in range(10):
        shard(f"HSET more:{number} price {number}")
    reply = aggregate("* SORTBY 1 @price")
    assert (reply.resp2[0], len(rows_of(reply))) == (15, 10)


def test_json_paths_keep_their_numbers(shard: OneShard) -> None:
    shard("FT.CREATE idx ON JSON SCHEMA $.tags[*] AS tag TAG")
    shard('JSON.SET a $ {"tags":["x","y"],"size":10}')
    shard('JSON.SET b $ {"tags":["z"],"size":9}')
    assert rows_of(shard("FT.AGGREGATE idx * LOAD 4 @tag $.size AS size SORTBY 1 @size")) == [
        {"tag": "z", "size": "9"},
        {"tag": "x", "size": "10"},
    ]
    assert column(shard("FT.AGGREGATE idx * LOAD 1 @tag DIALECT 3"), "tag") == ['["x","y"]', '["z"]']
    assert rows_of(shard("FT.AGGREGATE idx @tag:{z} LOAD *")) == [{"$": '{"tags":["z"],"size":9}'}]
    assert isinstance(shard("FT.AGGREGATE idx @tag:{none} LOAD 1 $["), RespError)


def test_a_hybrid_query_combines_distances_and_scores(shard: OneShard) -> None:
    pytest.importorskip("usearch")
    shard("FT.CREATE idx SCHEMA t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2")
    for at, text in enumerate([b"cat", b"dog", b"dog"]):
        shard([b"HSET", b"%d" % at, b"t", text, b"v", struct.pack("f", at)])
    line = (
        "FT.AGGREGATE idx '(~@t:(dog))=>[KNN 2 @v $v AS d]' SCORER BM25STD ADDSCORES LOAD 1 t DIALECT 2 "
        "APPLY '(@__score > 0) * 10 - @d' AS hybrid SORTBY 2 @hybrid DESC PARAMS 2 v"
    )
    reply = shard([*arguments(line), struct.pack("f", 0)])
    assert [(row["t"], row["d"], row["hybrid"]) for row in rows_of(reply)] == [("dog", "1", "9"), ("cat", "0", "0")]
    assert reply.resp2[0] == 2


def test_verbatim_turns_stemming_off(aggregate: Aggregate) -> None:
    assert (aggregate("plums TIMEOUT 9000").resp2[0], aggregate("plums VERBATIM").resp2[0]) == (1, 0)


def test_max_overrides_an_earlier_limit_unless_that_only_counts(aggregate: Aggregate) -> None:
    assert len(rows_of(aggregate("* LIMIT 0 1 SORTBY 1 @name MAX 0"))) == 5
    assert aggregate("* LIMIT 0 0 SORTBY 1 @name MAX 1").resp2 == [5]


def test_bad_requests_are_refused(aggregate: Aggregate) -> None:
    for steps, message in {
        "WITHCURSOR COUNT 0": "Bad arguments for COUNT",
        "GROUPBY 0 REDUCE COLLECT 0": "The reducer COLLECT is not supported",
        "NONSENSE": "Unknown argument `NONSENSE`",
        "GROUPBY 1 color": "Did you mean `@color`?",
        "GROUPBY 2 @color": "expected 2 arguments",
        "GROUPBY 1 @note": "Property `note` not loaded nor in schema",
        "FILTER @__score": "Property `__score` not loaded nor in schema",
        "GROUPBY 1 @color SORTBY 1 @price": "Property `price` not loaded nor in pipeline",
        "GROUPBY 1 @color LOAD *": "LOAD cannot be applied after GROUPBY",
        "GROUPBY 1 @color REDUCE COUNT 0 AS color": "specified more than once",
        "GROUPBY 0 REDUCE COUNT 1 @price": "Count accepts 0 values only",
        "GROUPBY 0 REDUCE QUANTILE 2 @price 2": "from 0 to 1",
        "SORTBY 0": "Bad arguments for SORTBY",
        "SORTBY 9" + " @price" * 9: "more than 8 fields",
        "LIMIT 1 0": "must be 0",
        "APPLY @price+1 AS x": "consider using EXISTS if applicable for price",
        "APPLY 1 AS " + "x" * 1025: "1024 bytes",
        "VERBATIM " * 2000: "2000 arguments",
    }.items():
        assert message in aggregate(f"* {steps}").text


def test_a_field_cannot_replace_the_key_in_the_filter_of_an_index(shard: OneShard) -> None:
    shard("FT.CREATE idx FILTER @__key=='a' SCHEMA n NUMERIC")
    shard("HSET a n 1 __key b")
    shard("HSET b n 2 __key a")
    assert column(shard("FT.AGGREGATE idx * LOAD 1 @n"), "n") == ["1"]
