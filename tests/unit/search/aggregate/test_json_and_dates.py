"""JSON values that the index's columns cannot hold, and the date and distance functions."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from tests.support.aggregation import Shards, arguments, rows_of
from tests.support.one_shard import OneShard

VALUES = ["true", "false", "null", '["red","blue"]', '["red"]', '"true"', '"red"', "[]"]


def column(shard: OneShard, steps: str, name: str = "v") -> list[Any]:
    return [row.get(name, "missing") for row in rows_of(shard(arguments(f"FT.AGGREGATE idx * {steps}")))]


def fill(shard: OneShard, field: str, values: list[str]) -> None:
    shard(f"FT.CREATE idx ON JSON SCHEMA $.v AS v {field}")
    for number, value in enumerate(values):
        shard(f'JSON.SET d{number} $ {{"v":{value}}}')
    shard("JSON.SET none $ {}")


@pytest.mark.parametrize("load", ["", "LOAD 1 @v", "LOAD 3 $.v AS v"])
def test_json_values_are_converted_alike_with_and_without_load(shard: OneShard, load: str) -> None:
    fill(shard, "TAG", VALUES)
    shown = ["1", "0", None, '["red","blue"]', '["red"]', "true", "red", "[]"]
    assert column(shard, f"{load} FILTER exists(@v)") == shown
    assert column(shard, f"{load} FILTER '@v && 1'") == [each for each in shown if each not in ("0", None)]
    ordered = ["0", "1", '["red","blue"]', '["red"]', "[]", "red", "true"]
    assert column(shard, f"{load} GROUPBY 1 @v") == [*ordered, None]
    assert column(shard, f"{load} SORTBY 1 @v") == [None, *ordered, "missing"]
    assert column(shard, f"{load} GROUPBY 0 REDUCE TOLIST 1 @v AS v") == [[*ordered, None]]
    shard('JSON.SET d0 $.v "red"')
    assert column(shard, f"{load} GROUPBY 0 REDUCE SUM 1 @v AS v") == ["0"]


def test_a_sortable_field_has_its_indexed_value(shard: OneShard) -> None:
    fill(shard, "TAG SORTABLE", VALUES)
    assert column(shard, "GROUPBY 1 @v") == ["false", "red", "true", None]


def test_null_is_less_than_a_number(shard: OneShard) -> None:
    fill(shard, "NUMERIC", ["1", "null", "-3"])
    assert column(shard, "FILTER 'exists(@v) && @v < 0'") == [None, "-3"]


def test_dialect_3_computes_with_the_first_item_and_shows_all(shard: OneShard) -> None:
    fill(shard, "NUMERIC", ["[10,1]", "9", "[]", "[2,30]"])
    assert column(shard, "LOAD 1 @v DIALECT 3") == ["[[10,1]]", "[9]", "missing", "[[2,30]]", "missing"]
    assert column(shard, "LOAD 1 @v FILTER 'exists(@v) && @v > 2' SORTBY 1 @v DIALECT 3") == ["[9]", "[[10,1]]"]


@pytest.mark.parametrize("load", ["", "LOAD 3 raw AS t"], ids=["vectorized", "row by row"])
def test_calendar_functions_agree_with_datetime(load: str) -> None:
    times = [0, 951868799.9, 1517417144, 1735689599, 4107542400]
    shards = Shards(
        "t NUMERIC", {b"%d" % at: dict.fromkeys([b"t", b"raw"], b"%r" % each) for at, each in enumerate(times)}
    )
    dates = [datetime.fromtimestamp(int(each), UTC) for each in times]
    expected = {
        "minute": lambda date: date.replace(second=0).timestamp(),
        "hour": lambda date: date.replace(minute=0, second=0).timestamp(),
        "day": lambda date: date.replace(hour=0, minute=0, second=0).timestamp(),
        "month": lambda date: date.replace(day=1, hour=0, minute=0, second=0).timestamp(),
        "dayofweek": lambda date: date.isoweekday() % 7,
        "dayofmonth": lambda date: date.day,
        "dayofyear": lambda date: date.timetuple().tm_yday - 1,
        "monthofyear": lambda date: date.month - 1,
        "year": lambda date: date.year,
    }
    for name, function in expected.items():
        rows = rows_of(shards(f"* {load} APPLY {name}(@t) AS v GROUPBY 1 @v"))
        assert [int(row["v"]) for row in rows] == sorted(set(map(function, dates))), name


def test_a_time_before_1970_has_no_date_also_among_valid_ones() -> None:
    shards = Shards("t NUMERIC", {b"before": {b"t": b"-1"}, b"after": {b"t": b"1"}})
    assert {row["v"] for row in rows_of(shards("* APPLY year(@t) AS v GROUPBY 1 @v"))} == {None, "1970"}


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("day(-1)", None),
        ("year(inf)", None),
        ('hour("noon")', None),
        ("timefmt(1517417144)", "2018-01-31T16:45:44Z"),
        ('timefmt(-1, "%d %b %Y")', "31 Dec 1969"),
        ('timefmt(0, "")', None),
        ("timefmt(1e300)", None),
        ('parsetime("2018-01-31T16:45:44Z and more", "%FT%TZ")', "1517417144"),
        ('parsetime("yesterday", "%F")', None),
        ('geodistance("13.361389,38.115556", "15.087269 37.502669")', "166274.26"),
        ('geodistance(13.361389, 38.115556, "15.087269,37.502669")', "166274.26"),
        ("geodistance(@g, 15.087269, 37.502669)", "166274.26"),
        ("geodistance(1, 2, 3)", "nan"),
    ],
)
def test_function(expression: str, expected: str | None) -> None:
    shards = Shards("g GEO SORTABLE", {b"palermo": {b"g": b"13.361389,38.115556"}})
    assert rows_of(shards(f"* APPLY '{expression}' AS v GROUPBY 1 @v")) == [{"v": expected}]
