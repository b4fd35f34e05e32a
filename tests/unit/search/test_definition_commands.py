"""The commands on index definitions and aliases, on one shard."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.commands.core.table import resolve
from respkv.commands.search.introspection import TAG_VALUES_MAX
from respkv.constants.tunables import Tunables
from respkv.keyspace.db import Db
from respkv.keyspace.system import LAYOUT
from respkv.replies.reply import OK, ByProtocol, OrderedSet, RespError
from respkv.search import catalog
from respkv.storage.conversion import convert
from respkv.storage.opening import open_engine
from tests.support.one_shard import OneShard


@pytest.fixture
def shard(shard: OneShard) -> OneShard:
    """Has the index `index`, with the alias `alias`."""
    assert shard("FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG n NUMERIC") == shard("FT.ALIASADD alias index") == OK
    return shard


def run_in(shard: OneShard, database: int, line: str) -> object:
    args = line.encode().split()
    with shard.batch():
        return resolve(args).fn(shard.db.database(database), args, shard.context)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("FT.CREATE index SCHEMA a TAG", "Index already exists"),
        ("FT.CREATE alias SCHEMA a TAG", "conflicts with an existing alias"),
        ("FT.CREATE large SCHEMA " + " ".join(f"{number:01000} TAG" for number in range(40)), "at most 65536 bytes"),
        ("FT.ALTER index SCHEMA ADD new TAG tag TEXT", "Duplicate field in schema - tag"),
        ("FT.ALTER missing SCHEMA ADD a TAG", "missing: no such index"),
        ("FT.INFO missing", "missing: no such index"),
        ("FT.DROPINDEX missing", "Unknown Index name"),
        ("FT.DROPINDEX index KEEPDOCS", "Unknown argument"),
        ("FT.DROPINDEX index DD DD", "wrong number of arguments"),
        ("FT.TAGVALS index missing", "Unknown field `missing`"),
        ("FT.TAGVALS index n", "Expected a TAG field `n`"),
        ("FT.ALIASLIST alias", "name is an alias itself"),
        ("FT.ALIASADD alias index", "Alias already exists"),
        ("FT.ALIASADD other alias", "name is an alias itself"),
        ("FT.ALIASUPDATE index index", "conflicts with an existing index"),
        ("FT.ALIASDEL index", "Alias does not exist"),
    ],
    ids=lambda value: value[:30],
)
def test_a_refused_command_changes_nothing(shard: OneShard, line: str, error: str) -> None:
    before = catalog.definitions(shard.db), catalog.aliases(shard.db)
    assert error in shard(line).text
    assert (catalog.definitions(shard.db), catalog.aliases(shard.db)) == before


def test_an_alias_names_its_index_until_it_is_redirected_or_either_is_deleted(shard: OneShard) -> None:
    assert shard("FT.INFO alias")[b"index_name"] == b"index"
    assert shard("FT.CREATE other SCHEMA a TAG") == shard("FT.ALIASUPDATE alias other") == OK
    assert shard("FT.ALIASUPDATE second other") == shard("FT.ALIASADD third index") == OK
    assert shard("FT.INFO other")[b"aliases"] == shard("FT.ALIASLIST other").items == [b"alias", b"second"]
    assert shard("FT.DROPINDEX alias") == shard("FT.ALIASDEL third") == OK
    assert (shard("FT._LIST").items, catalog.aliases(shard.db)) == ([b"index"], {})


def test_info_describes_fields_for_each_protocol(shard: OneShard) -> None:
    assert shard("FT.ALTER alias SCHEMA ADD t AS title TEXT WEIGHT 2 SORTABLE NOSTEM") == OK
    info = shard("FT.INFO index")
    assert info[b"index_definition"] == {b"key_type": b"HASH", b"prefixes": [b"doc:"], b"default_score": 1.0}
    pairs, flags = (
        [b"identifier", b"t", b"attribute", b"title", b"type", b"TEXT", b"WEIGHT", 2],
        [b"SORTABLE", b"NOSTEM"],
    )
    assert info[b"attributes"][2] == ByProtocol(
        pairs + flags, dict(zip(pairs[::2], pairs[1::2], strict=True)) | {b"flags": flags}
    )


def test_info_counts_documents_and_failures(shard: OneShard) -> None:
    assert shard("FT.INFO index")[b"Index Errors"][b"last indexing error"] == b"N/A"
    for line in ("doc:1 tag a,b n 1", "doc:2 tag a", "doc:3 n many", "other tag c"):
        shard(f"HSET {line}")
    info = shard("FT.INFO index")
    names = b"num_docs num_records records_per_doc_avg hash_indexing_failures indexing percent_indexed".split()
    assert [info[name] for name in names] == [2, 4, 2.0, 1, 0, 1.0]
    assert info[b"total_index_memory_sz_mb"] == info[b"inverted_sz_mb"] + info[b"key_table_size_mb"] > 0
    assert info[b"Index Errors"][b"last indexing error key"] == b"doc:3"
    assert info[b"Index Errors"][b"last indexing error"] == b"Invalid numeric value: 'many' (field `n`)"


def test_tagvals_lists_the_tags_of_live_documents(shard: OneShard) -> None:
    for line in ("HSET doc:1 tag B,a", "HSET doc:2 tag a,c", "HSET doc:3 tag deleted", "DEL doc:3"):
        shard(line)
    assert shard("FT.TAGVALS alias tag").items == [b"a", b"b", b"c"]


@pytest.mark.slow
def test_tagvals_is_limited_on_a_shard_and_after_merging(shard: OneShard) -> None:
    strategy, step = resolve([b"FT.TAGVALS", b"index", b"tag"]).fan_out, TAG_VALUES_MAX // 10
    for start in range(0, TAG_VALUES_MAX, step):
        shard(f"HSET doc:{start} tag " + ",".join(map(str, range(start, start + step))))
    most = shard("FT.TAGVALS index tag")
    assert len(most.items) == TAG_VALUES_MAX
    with pytest.raises(RespError, match="at most 100000 tags"):
        strategy.combine([], [most, OrderedSet([b"more"])], None, lambda: None)
    shard("HSET doc:more tag more")
    assert "at most 100000 tags" in shard("FT.TAGVALS index tag").text


@pytest.mark.parametrize(("option", "kept"), [("", 4), ("dd", 3)])
def test_dd_deletes_only_indexed_documents(shard: OneShard, option: str, kept: int) -> None:
    for line in ("HSET doc:1 tag a", "HSET doc:failed n x", "SET doc:string a", "HSET other tag a"):
        shard(line)
    assert shard(f"FT.DROPINDEX index {option}".strip()) == OK
    assert (shard("DBSIZE"), shard("EXISTS doc:1"), shard("FT._LIST").items) == (kept, kept - 3, [])


def test_dd_finishes_a_build_and_is_limited(tmp_path: Path) -> None:
    shard = OneShard(tmp_path, tunables=Tunables(index_pending_keys_max=1, index_deleted_keys_max=3))
    for key in "abc":
        shard(f"HSET {key} tag a")
    assert shard("FT.CREATE index SCHEMA tag TAG") == OK
    info = shard("FT.INFO index")
    assert (info[b"indexing"], info[b"percent_indexed"]) == (1, 0)
    assert (shard("FT.DROPINDEX index DD"), shard("DBSIZE")) == (OK, 0)

    assert shard("FT.CREATE index SCHEMA tag TAG") == OK
    assert shard("FT.INFO index")[b"indexing"] == 0
    for key in "abcd":
        shard(f"HSET {key} tag a")
    assert "at most 3 documents per shard" in shard("FT.DROPINDEX index DD").text
    assert (shard("DBSIZE"), shard("FT._LIST").items) == (4, [b"index"])
    shard.engine.close()


def test_the_number_of_indexes_is_limited(shard: OneShard) -> None:
    replies = [shard(f"FT.CREATE i{number} SCHEMA a TAG") for number in range(catalog.INDEXES_MAX)]
    assert "at most 256 indexes" in replies.pop().text
    assert all(reply == OK for reply in replies)


@pytest.mark.parametrize("line", ["FT.CREATE other SCHEMA a TAG", "FT._LIST", "FT.INFO index", "FT.ALIASDEL alias"])
def test_indexes_exist_only_in_database_0(shard: OneShard, line: str) -> None:
    with pytest.raises(RespError, match=r"db != 0|only in database 0"):
        run_in(shard, 1, line)


@pytest.mark.parametrize("used", [(0,), (1,), (0, 1)])
@pytest.mark.parametrize(
    ("database", "line", "count"),
    [(0, "FLUSHDB", 0), (0, "FLUSHALL", 0), (1, "FLUSHALL", 0), (1, "FLUSHDB", 2), (0, "SWAPDB 0 1", 2)],
)
def test_only_a_flush_of_database_0_drops_definitions(
    shard: OneShard, used: tuple[int, ...], database: int, line: str, count: int
) -> None:
    for number in used:
        run_in(shard, number, "HSET doc:1 tag a")
    assert run_in(shard, database, line) == OK
    assert len(catalog.stored_keys(shard.db)) == count


def test_definitions_survive_a_conversion_to_another_engine(tmp_path: Path) -> None:
    pytest.importorskip("rocksdict")
    shard = OneShard(tmp_path / "data", "bitcask")
    assert shard("FT.CREATE index SCHEMA a TAG") == OK
    shard.engine.close()
    assert convert(tmp_path / "data", "rocksdb", **LAYOUT)
    with open_engine(tmp_path / "data", **LAYOUT) as engine:
        assert catalog.find(Db(engine), b"index").fields[0].name == b"a"
