"""Indexes and queries do not read a large document again for a small change or a small reply."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest

from respkv.documents.codec import serialize
from respkv.keyspace.collections import document_pages
from respkv.replies.reply import OK
from respkv.search.contents import Contents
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
    monkeypatch.setattr(document_pages, "decode", lambda text, _: parsed.append(text) or json.loads(text))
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


def returned(shard: OneShard, index: str, name: str) -> dict[bytes, bytes]:
    return shard(f"FT.SEARCH {index} * RETURN 1 {name}").resp2[2]


def test_the_memory_of_a_document_that_is_not_kept_is_not_estimated(shard: OneShard, monkeypatch) -> None:
    shard([b"JSON.SET", b"doc", b"$", serialize({"color": "red"})])
    monkeypatch.setattr(document_pages, "_expansion", Mock(side_effect=AssertionError))
    assert returned(shard, "docs", "color") == {b"color": b"red"}


def test_queries_and_commands_share_one_parse(shard: OneShard, monkeypatch) -> None:
    store(shard, "red")
    assert returned(shard, "docs", "color") == {b"color": b"red"}
    monkeypatch.setattr(document_pages, "decode", Mock(side_effect=AssertionError))
    assert (returned(shard, "docs", "color"), shard("JSON.GET doc .color")) == ({b"color": b"red"}, b'"red"')


@pytest.mark.parametrize("key", ["doc", "new"])
def test_a_suspended_query_does_not_see_later_changes(shard: OneShard, key: str) -> None:
    store(shard, "red")
    contents = Contents(shard.engine, Mock(), shard.db.reader())
    content = contents.whole(b"doc", Mock())
    shard(f"RENAME doc {key}")
    shard(f"JSON.ARRAPPEND {key} $.sizes 1")
    assert (content["sizes"], shard(f"JSON.GET {key} .sizes")) == ([], b"[1]")


def test_returning_one_field_reads_few_pages_of_a_large_hash(shard: OneShard, monkeypatch) -> None:
    shard("FT.CREATE hashes SCHEMA f1 TAG")
    shard("HSET h " + " ".join(f"f{number} {number}" for number in range(5000)))
    assert len(shard("FT.SEARCH hashes *").resp2[2]) == 5000
    monkeypatch.setattr(type(shard.engine), "versions", reads := Mock(side_effect=shard.engine.versions))
    assert (returned(shard, "hashes", "f7"), returned(shard, "hashes", "absent")) == ({b"f7": b"7"}, {})
    assert reads.call_count <= 6


def test_queries_fail_only_while_a_document_does_not_fit(shard: OneShard, monkeypatch) -> None:
    store(shard, "red")
    with monkeypatch.context() as patched:
        patched.setattr(document_pages, "decode", Mock(side_effect=MemoryError))
        shard.indexes.advance()
        assert str(shard("FT.SEARCH docs *")).startswith("OOM cannot index `doc`: not enough memory")
    assert count(shard, "*") == 1
