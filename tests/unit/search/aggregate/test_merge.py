"""What shards return, and the limits that keep the merge short."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.replies.reply import RespError
from respkv.search.aggregate.limits import ROWS_MAX, Budget
from tests.support.aggregation import Shards, rows_of

COUNT = ROWS_MAX + 500


@pytest.fixture(scope="module")
def shards() -> Shards:
    hashes = {b"%05d" % n: {b"n": b"%d" % n, b"parity": b"odd" if n % 2 else b"even", b"x": b"x"} for n in range(COUNT)}
    return Shards("n NUMERIC parity TAG", hashes, 3)


def test_counting_by_tag_reads_no_document_and_returns_only_groups(shards: Shards) -> None:
    reply = shards("* GROUPBY 1 @parity REDUCE COUNT 0 AS count")
    assert rows_of(reply) == [{"parity": "even", "count": "5250"}, {"parity": "odd", "count": "5250"}]
    assert [(len(result.groups), len(result.rows)) for result in shards.results] == [(2, 0)] * 3
    assert shards.reads == 0


@pytest.mark.parametrize(
    "steps",
    [
        "LOAD 1 @parity GROUPBY 1 @parity REDUCE STDDEV 1 @n REDUCE MAX 1 @n REDUCE COUNT_DISTINCT 1 @parity",
        "FILTER \"@n % 3 && @parity == 'odd'\" APPLY floor(@n/7) AS week SORTBY 3 @week DESC @n",
        "APPLY timefmt(hour(@n)) AS hour APPLY upper(@parity) AS name GROUPBY 2 @hour @name REDUCE COUNT 0",
        "GROUPBY 0 REDUCE COUNT_DISTINCT 1 @n",
        "LIMIT 0 10",
    ],
)
def test_vectorized_steps_do_no_work_for_each_row(shards: Shards, steps: str) -> None:
    with patch.object(Budget, "spend", autospec=True) as spend:
        assert rows_of(shards(f"* {steps}"))
    assert spend.call_count < COUNT / 4
    assert (shards.reads, shards.checks > 0) == (0, True)


def test_steps_without_a_vectorized_form_see_only_the_remaining_rows_and_call_the_check(shards: Shards) -> None:
    reply = shards("* LOAD 1 @x FILTER @n<50 APPLY upper(@x) AS x GROUPBY 1 @x REDUCE COUNT 0 AS count")
    assert (rows_of(reply), shards.reads) == ([{"x": "X", "count": "50"}], 50)
    assert shards.checks > 50


@pytest.mark.parametrize("load", ["", "LOAD 1 @place"])
def test_sorting_by_distance_takes_the_positions_from_the_index(load: str) -> None:
    shards = Shards("place GEO", {b"%d" % n: {b"place": b"13.%02d0 52" % n} for n in range(50)})
    reply = shards(f"* {load} APPLY geodistance(@place,13.2,52) AS away SORTBY 2 @away ASC MAX 1")
    assert (rows_of(reply), shards.reads) == ([{"place": "13.200 52", "away": "0"}], 0)


@pytest.mark.parametrize("argument", ["@n", "@parity"], ids=["distinct", "repeated"])
def test_long_results_of_a_function_are_not_held_for_a_whole_batch(shards: Shards, argument: str) -> None:
    with patch.object(Budget, "spend", autospec=True) as spend:
        assert rows_of(shards(f"* FILTER \"format('{'x' * 100}%s', {argument})\" LIMIT 0 1"))
    assert spend.call_count > COUNT


def test_shards_load_and_return_only_their_first_rows(shards: Shards) -> None:
    reply = shards("* LOAD 1 @x SORTBY 2 @n DESC LIMIT 1 1")
    assert reply.resp2 == [COUNT, [b"x", b"x", b"n", b"10498"]]
    assert ([len(result.rows) for result in shards.results], shards.reads) == ([2, 2, 2], 6)


def test_an_estimate_of_many_distinct_values_is_close(shards: Shards) -> None:
    (row,) = rows_of(shards("* GROUPBY 0 REDUCE COUNT_DISTINCTISH 1 @n AS count"))
    assert int(row["count"]) == pytest.approx(COUNT, rel=0.1)


@pytest.mark.parametrize(
    ("request_", "limit"),
    [
        ("*", "10000 rows"),
        ("* LIMIT 10000 1", "10000 rows"),
        ("* GROUPBY 1 @n LIMIT 0 1", "10000 rows or groups"),
        ("* ADDSCORES SORTBY 2 @__score DESC", "10000 rows"),
        ("* LIMIT 0 10000" + " APPLY @n+1 AS n" * 10, "operations to merge"),
        ("* APPLY \"'" + "x" * 20_000 + "'\" AS long LIMIT 0 5000", "33554432 bytes"),
    ],
    ids=["rows", "offset", "groups", "scores", "operations", "bytes"],
)
def test_a_request_beyond_a_limit_fails_and_is_not_truncated(shards: Shards, request_: str, limit: str) -> None:
    error = shards(request_)
    assert isinstance(error, RespError)
    assert limit in error.text


@pytest.mark.slow
def test_the_largest_page_is_returned_whole(shards: Shards) -> None:
    assert len(rows_of(shards("* LOAD 3 @__key @n @x LIMIT 0 10000"))) == ROWS_MAX


def test_reducers_collect_a_limited_number_of_values() -> None:
    hashes = {b"%d" % n: {b"s": b",".join(b"%d.%d" % (n, item) for item in range(9000))} for n in range(23)}
    assert (
        "collected values"
        in Shards("s TEXT NOINDEX", hashes)("* APPLY split(@s) AS s GROUPBY 0 REDUCE TOLIST 1 s").text
    )


@pytest.mark.parametrize("count", [1, 2, 3])
def test_sums_are_exact(count: int) -> None:
    hashes = {b"%d" % at: {b"n": n} for at, n in enumerate([b"1e308", b"1e308", b"0.25", b"-1e308", b"-1e308"])}
    reply = Shards("n NUMERIC", hashes, count)("* GROUPBY 0 REDUCE SUM 1 @n AS sum REDUCE AVG 1 @n AS mean")
    assert rows_of(reply) == [{"sum": "0.25", "mean": "0.05"}]
