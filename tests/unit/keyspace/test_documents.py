"""The stored form of JSON documents: the generic commands, and the cost of changes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from respkv.documents.codec import serialize
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.digest import digest_of_value
from respkv.replies.reply import OK, Simple
from tests.support.one_shard import OneShard


@pytest.fixture(params=["bitcask", "rocksdb"])
def shard(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OneShard]:
    if request.param == "rocksdb":
        pytest.importorskip("rocksdict")
    shard = OneShard(tmp_path, request.param)
    yield shard
    shard.engine.close()


def put_items(shard: OneShard, count: int) -> None:
    """Stores a document of about 100 bytes per item at `k`."""
    items = [{"id": number, "count": 0, "tags": ["a", "b"], "text": "x" * 50} for number in range(count)]
    assert shard([b"JSON.SET", b"k", b"$", serialize({"items": items})]) == OK


def put_with_delta(shard: OneShard) -> bytes:
    """Stores a document with a delta at `k`, empties the page cache and returns the document's text."""
    put_items(shard, 100)
    shard("JSON.NUMINCRBY k $.items[7].count 1")
    text = shard("JSON.GET k")
    assert shard.engine.deltas_of(b"k")
    shard.db.pages.clear()
    return text


def digest_of(shard: OneShard, key: bytes) -> bytes:
    with pytest.raises(StopIteration) as stop:
        next(digest_of_value(shard.db, key))
    return stop.value.value


def test_the_generic_commands_describe_a_document(shard: OneShard) -> None:
    text = put_with_delta(shard)
    shard("SET string 1")
    assert (shard("TYPE k"), shard("OBJECT ENCODING k"), shard("OBJECT REFCOUNT k")) == (
        Simple(b"ReJSON-RL"),
        b"raw",
        1,
    )
    assert len(text) < shard("MEMORY USAGE k") < len(text) + 1000
    for name in ("ReJSON-RL", "rejson-rl"):
        assert shard(f"SCAN 0 COUNT 100 TYPE {name}") == [b"0", [b"k"]]
    assert shard("MGET k") == [None]
    for line in ("GET k", "APPEND k x", "HGETALL k", "LPUSH k x", "SORT k", "ZUNION 1 k", "XLEN k", "SUNION k"):
        assert shard(line).text.startswith("WRONGTYPE"), line


@pytest.mark.parametrize(
    "lines",
    [["COPY k new"], ["RENAME k new"], ["MOVE k 1", "SWAPDB 0 1", "RENAMENX k new"]],
    ids=lambda lines: lines[0],
)
def test_a_copy_has_the_changes_and_the_expiry(shard: OneShard, lines: list[str]) -> None:
    text = put_with_delta(shard)
    shard("EXPIRE k 100")
    digest = digest_of(shard, b"k")
    assert all(shard(line) in (1, OK) for line in lines)
    assert (shard("JSON.GET new"), shard("TTL new"), digest_of(shard, b"new")) == (text, 100, digest)
    shard("JSON.SET new $.items[0].id 1")
    assert digest_of(shard, b"new") != digest
    assert shard("JSON.GET k") == (text if lines == ["COPY k new"] else None)


@pytest.mark.parametrize("line", ["DEL k", "UNLINK k", "PEXPIRE k 5", "FLUSHALL"])
def test_a_removed_document_leaves_nothing_behind(shard: OneShard, line: str) -> None:
    put_with_delta(shard)
    shard(line)
    shard.db.now_ms += 5
    assert (shard("EXISTS k"), shard("JSON.GET k")) == (0, None)
    shard("JSON.SET k $ [1]")
    assert (shard("JSON.GET k"), shard("TTL k"), shard.engine.deltas_of(b"k")) == (b"[1]", -1, [])


def test_only_commands_that_need_the_content_parse_it(shard: OneShard) -> None:
    put_with_delta(shard)
    shard.db.pages.clear()
    for line in ("EXPIRE k 100", "MEMORY USAGE k", "OBJECT ENCODING k", "JSON.SET k $ []", "JSON.GET k", "DUMP k"):
        shard(line)
        assert shard.db.pages.parsed_document(b"k") is None


@pytest.mark.slow
@pytest.mark.parametrize("line", ["JSON.GET k $.a", "RENAME k new", "RESTORE k 0 payload REPLACE"])
def test_parsing_a_very_long_string_is_announced(shard: OneShard, line: str) -> None:
    shard([b"JSON.SET", b"k", b"$", b'{"text":"%b"}' % (b"x" * (4 << 20))])
    shard("JSON.SET k $.a 1")
    payload = shard("DUMP k")
    shard.db.pages.clear()
    shard.db.suspender = Mock()
    shard([payload if word == b"payload" else word for word in line.encode().split()])
    shard.db.suspender.before_slow_step.assert_called_once()


def test_the_parsed_form_counts_toward_the_page_cache(shard: OneShard) -> None:
    put_items(shard, 1000)
    unparsed_bytes = shard.db.pages.used_bytes
    shard("JSON.GET k $.items[0]")
    assert shard.db.pages.used_bytes > 4 * unparsed_bytes
    shard("DEL k")
    assert shard.db.pages.used_bytes == 0


def test_a_document_that_shrinks_frees_its_space(shard: OneShard) -> None:
    put_items(shard, 1000)
    shard("JSON.ARRTRIM k $.items 0 9")
    assert shard("MEMORY USAGE k") < 2000


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("shard", ["bitcask"], indirect=True)
@pytest.mark.parametrize(
    ("line", "is_rewritten"),
    [('JSON.STRAPPEND k text "x"', True), ("JSON.ARRPOP k array 0", True), ("JSON.ARRINSERT k array 0 1", True),
     ("JSON.ARRPOP k array", False), ("JSON.ARRAPPEND k array 1", False)],
)  # fmt: skip
def test_deltas_that_are_slow_to_replay_are_replaced_by_an_image(
    shard: OneShard, line: str, is_rewritten: bool
) -> None:
    """A slow change copies 2 MiB, so 1,024 of them are the limit. Loading the document does not reset the count."""
    shard([b"JSON.SET", b"k", b"$", serialize({"text": "x" * (2 << 20), "array": [0] * (1 << 18)})])
    for count in range(1100):
        shard(line)
        if count == 100:
            shard.db.pages.clear()
    assert (shard.db.collection(DocumentValue, b"k").root.history.count(b"\n") < 100) == is_rewritten


@pytest.mark.parametrize("shard", ["bitcask"], indirect=True)  # the records do not depend on the engine
@pytest.mark.parametrize(
    ("item_count", "average_bytes_max"), [(10_000, 800), pytest.param(100_000, 1500, marks=pytest.mark.slow)]
)
def test_a_small_change_to_a_large_document_logs_little(
    shard: OneShard, item_count: int, average_bytes_max: int
) -> None:
    """The average covers a whole cycle: deltas, joined deltas and the next image."""
    put_items(shard, item_count)
    db, rng, sizes = shard.db, Random(1), [0]
    while sizes[-1] < 50 * item_count:
        db.begin()
        db.collection(DocumentValue, b"k").put(("items", rng.randrange(item_count), "count"), len(sizes))
        changes = db.end()
        columns = changes.batch.columns()
        sizes.append(sum(columns.sizes))
        db.append(db.wait_for_engine().applied + 1, 1, db.now_ms, columns, changes)
    assert sum(sizes) / len(sizes) < average_bytes_max
    assert sum(size > 100 for size in sizes) < len(sizes) / 100


def test_values_of_another_shape_count_toward_the_page_cache(shard: OneShard) -> None:
    shard([b"JSON.SET", b"k", b"$", serialize({"text": "x" * 100_000})])
    shard([b"JSON.SET", b"k", b"$.objects", serialize([{}] * 20_000)])
    assert shard.db.pages.used_bytes > 20_000 * 64
