"""Indexing a small change to a large JSON document does not parse the document again."""

from __future__ import annotations

import json

import pytest

from respkv.documents.codec import serialize
from respkv.keyspace.collections import document_pages
from respkv.reply import OK
from tests.support.one_shard import OneShard


@pytest.fixture
def shard(shard: OneShard) -> OneShard:
    assert shard("FT.CREATE docs ON JSON SCHEMA $.color AS color TAG $.sizes[*] AS size NUMERIC") == OK
    return shard


def store(shard: OneShard, color: str) -> None:
    shard([b"JSON.SET", b"doc", b"$", serialize({"color": color, "sizes": [], "filler": "x" * 100_000})])


def count(shard: OneShard, query: str) -> int:
    return shard([b"FT.SEARCH", b"docs", query.encode(), b"NOCONTENT"]).resp2[0]


def test_only_the_first_change_needs_a_parse(shard: OneShard, monkeypatch) -> None:
    store(shard, "red")
    shard("JSON.ARRAPPEND doc $.sizes 0")
    assert count(shard, "@size:[0 0]") == 1
    parsed = []
    monkeypatch.setattr(document_pages, "_decode", lambda text: parsed.append(text) or json.loads(text))
    for size in range(1, 60):  # enough for a joined delta
        shard(f"JSON.SET doc $.sizes[0] {size}")
        assert (count(shard, f"@size:[{size} {size}]"), count(shard, f"@size:[0 ({size}]")) == (1, 0)
    assert not parsed


def test_a_replaced_document_with_the_same_deltas_is_parsed_again(shard: OneShard) -> None:
    for color in ("red", "tan"):
        store(shard, color)
        shard("JSON.ARRAPPEND doc $.sizes 1")
        assert count(shard, f"@color:{{{color}}} @size:[1 1]") == 1


def test_a_kept_document_counts_as_index_memory_until_it_is_deleted(shard: OneShard) -> None:
    store(shard, "red")
    assert (count(shard, "*"), shard.indexes.memory_bytes < 100_000) == (1, True)
    shard("JSON.ARRAPPEND doc $.sizes 1")
    assert (count(shard, "*"), shard.indexes.memory_bytes > 100_000) == (1, True)
    shard("DEL doc")
    assert (count(shard, "*"), shard.indexes.memory_bytes < 100_000) == (0, True)
