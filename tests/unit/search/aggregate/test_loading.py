"""LOAD takes a value from the index if it equals the document's."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.aggregation import Shards, rows_of

HASHES = {b"%02d" % n: {b"n": b"%d.50" % n, b"t": b"Even" if n % 2 == 0 else b"Odd"} for n in range(30)}


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("LOAD 1 @n FILTER @n>29", [{"n": "29.5"}]),
        ("LOAD 4 @n AS m @t SORTBY 2 @m DESC MAX 1", [{"m": "29.5", "t": "Odd"}]),
        ("LOAD 1 @n APPLY floor(@n/20) AS b GROUPBY 1 @b REDUCE COUNT 0 AS c LIMIT 1 1", [{"b": "1", "c": "10"}]),
        ("LOAD 1 @t APPLY upper(@t) AS u GROUPBY 1 @u", [{"u": "EVEN"}, {"u": "ODD"}]),
    ],
)
def test_loading_indexed_fields_reads_no_document(steps: str, expected: list[Any]) -> None:
    shards = Shards("n NUMERIC SORTABLE t TAG", HASHES)
    assert (rows_of(shards(f"* {steps}")), shards.reads) == (expected, 0)


@pytest.mark.parametrize("source", ["@n", "$.a.n AS n"])
def test_only_the_json_documents_with_coerced_values_are_read(source: str) -> None:
    documents: Any = {b"%02d" % n: {"a": {"n": n}} for n in range(30)} | {b"array": {"a": {"n": [7, 8]}}}
    shards = Shards("$.a.n AS n NUMERIC SORTABLE", documents, options="ON JSON")
    rows = rows_of(shards(f"* LOAD {len(source.split())} {source} GROUPBY 1 @n"))
    assert ([row["n"] for row in rows], shards.reads) == ([*map(str, range(30)), "[7,8]"], 1)


def test_a_sortable_tag_is_loaded_with_its_own_case() -> None:
    assert rows_of(Shards("t TAG SORTABLE", HASHES)("* LOAD 1 @t GROUPBY 1 @t")) == [{"t": "Even"}, {"t": "Odd"}]
