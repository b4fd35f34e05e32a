from __future__ import annotations

import msgspec

from respkv.search import aggregate
from respkv.search.aggregate.paging import Pages
from respkv.search.declaring import parse_create
from respkv.search.index import Index
from respkv.search.view import View
from tests.support.aggregation import arguments, rows_of


def test_a_shard_encodes_the_rows_of_a_cursor_one_by_one() -> None:
    """Otherwise one step would encode and free up to a million values."""
    index, content = Index(parse_create(arguments("FT.CREATE idx SCHEMA n NUMERIC"))), {b"n": b"1"}
    index.put(b"key", index.analyze(content, lambda: None))
    request = aggregate.parse(arguments("FT.AGGREGATE idx * LOAD 1 @n WITHCURSOR"))
    result = aggregate.run(request, View(index, index.numbers, lambda _key: content, lambda: None, False, False))
    assert [type(row).__name__ for row in result.rows] == ["Raw"]
    pages = Pages(request, [msgspec.msgpack.encode(result)], lambda: None)
    assert rows_of(pages.page(lambda: None)) == [{"n": "1"}]
