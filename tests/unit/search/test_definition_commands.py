"""The commands on index definitions and aliases, on one shard."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.commands.core.table import resolve
from respkv.keyspace.db import Db
from respkv.keyspace.system import LAYOUT
from respkv.reply import OK, ByProtocol, RespError
from respkv.search import catalog
from respkv.storage.conversion import convert
from respkv.storage.opening import open_engine
from tests.support.one_shard import OneShard


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[OneShard]:
    """Has the index `index`, with the alias `alias`."""
    shard = OneShard(tmp_path)
    assert shard("FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG n NUMERIC") == shard("FT.ALIASADD alias index") == OK
    yield shard
    shard.engine.close()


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
        ("FT.ALTER index SKIPINITIALSCAN SCHEMA ADD a TAG", "SKIPINITIALSCAN is not supported"),
        ("FT.ALTER missing SCHEMA ADD a TAG", "missing: no such index"),
        ("FT.INFO missing", "missing: no such index"),
        ("FT.DROPINDEX missing", "missing: no such index"),
        ("FT.DROPINDEX index KEEPDOCS", "Unknown argument"),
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
    assert shard("FT.INFO other")[b"aliases"] == [b"alias", b"second"]
    assert shard("FT.DROPINDEX alias") == shard("FT.ALIASDEL third") == OK
    assert (shard("FT._LIST").items, catalog.aliases(shard.db)) == ([b"index"], {})


def test_info_describes_fields_for_each_protocol(shard: OneShard) -> None:
    assert shard("FT.ALTER alias SCHEMA ADD t AS title TEXT WEIGHT 2 SORTABLE NOSTEM") == OK
    info = shard("FT.INFO index")
    assert info[b"index_definition"] == {b"key_type": b"HASH", b"prefixes": [b"doc:"], b"default_score": 1.0}
    pairs, flags = (
        [b"identifier", b"t", b"attribute", b"title", b"type", b"TEXT", b"WEIGHT", 2],
        [b"NOSTEM", b"SORTABLE"],
    )
    assert info[b"attributes"][2] == ByProtocol(
        pairs + flags, dict(zip(pairs[::2], pairs[1::2], strict=True)) | {b"flags": flags}
    )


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
