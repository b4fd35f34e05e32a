"""A live import changes or deletes only what it has written, also if the target gets its own data after the start."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any
from unittest.mock import Mock

import pytest

from respkv.admin.master import Master
from respkv.admin.transfer import key_names
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Replication, Write
from respkv.admin.transfer.rewriting import for_client
from respkv.admin.transfer.source import CannotContinue
from respkv.admin.transfer.target.tally import Tally
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.cli.live_import import finish
from respkv.cli.transfer import Import
from respkv.constants.tunables import DEFAULT_TUNABLES
from tests.compat.import_sources import Connection, Sources
from tests.support.running import embedded_server

Start = Callable[..., Callable[[str], None]]


def load(name: str, result: int = 1) -> str:
    code = f"#!lua name={name}\nredis.register_function('{name}', function() return {result} end)"
    return f'FUNCTION LOAD REPLACE "{code}"'


def run(server: Connection, text: str) -> list[Any]:
    return server.checked([*map(shlex.split, text.split(";")), ("SELECT", 0)])[:-1]


def keys(server: Connection) -> dict[int, list[str]]:
    found = {number: run(server, f"SELECT {number}; KEYS *")[1] for number in range(3)}
    return {number: sorted(map(bytes.decode, names)) for number, names in found.items() if names}


def libraries(server: Connection) -> list[bytes]:
    return sorted(each[1] for each in server("FUNCTION", "LIST"))


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, int]]:
    with Sources(tmp_path_factory.mktemp("source")) as sources, embedded_server(cluster_shards=2) as server:
        yield sources.server("--repl-diskless-sync", "no").port, server.port


@pytest.fixture
def source(ports: tuple[int, int]) -> Iterator[Connection]:
    with Connection(ports[0]) as connection:
        run(connection, f"FLUSHALL; FUNCTION FLUSH; MSET a 1 b 1; {load('copied')}")
        yield connection


@pytest.fixture
def target(ports: tuple[int, int], monkeypatch: pytest.MonkeyPatch) -> Iterator[Connection]:
    monkeypatch.setattr(key_names, "_RECENT_NAMES_MAX", 2)
    with Connection(ports[1]) as connection:
        run(connection, "FLUSHALL; FUNCTION FLUSH")
        yield connection


@pytest.fixture
def start(source: Connection, target: Connection) -> Iterator[Start]:
    """Copies the snapshot, and returns a function that runs commands at the source and follows them."""

    def start(*, replaces: bool = False) -> Callable[[str], None]:
        nodes, unsupported = [target.address], Unsupported(Mock(), skips=False)
        replication = cleanup.enter_context(closing(Replication(Master([source.address]))))
        cleanup.callback(replication._stream.close)
        following = cleanup.enter_context(Following(nodes, master_count=1, replaces=replaces))
        following.add_master(replication)
        with replication.snapshot as snapshot:
            Import(nodes, unsupported, replaces, False, None, Tally(), DEFAULT_TUNABLES).copy(snapshot, "", following)

        def follow(text: str) -> None:
            run(source, text)
            finish(following, [replication], {})

        return follow

    with ExitStack() as cleanup:
        yield start


def replay(target: Connection, text: str, *, replaces: bool = False) -> None:
    """Follows commands that the local Redis does not have, or does not replicate."""
    writes = [[Write(0, for_client([*map(str.encode, shlex.split(line))]), 1)] for line in text.split(";")]
    with Following([target.address], master_count=1, replaces=replaces) as following:
        following.add_master(Mock(consumed_offset=0, transactions=lambda: writes, rewind=list))
        following.advance()


@pytest.mark.parametrize("replaces", [False, True])
def test_a_flush_deletes_only_imported_keys(start: Start, target: Connection, replaces: bool) -> None:
    run(target, "SET early 1; FT.CREATE own SCHEMA x TAG")
    follow = start(replaces=replaces)
    follow("SET c 1; RENAME c d; MOVE b 1; COPY a e DB 2; SET reused 1; DEL reused")
    run(target, "SET reused 1; SELECT 1; SET late 1")
    follow("FLUSHDB; SET f 1")
    assert keys(target) == {0: ["early", "f", "reused"], 1: ["b", "late"], 2: ["e"]}
    follow("FLUSHALL")
    assert keys(target) == {0: ["early", "reused"], 1: ["late"]}
    assert target("FT._LIST") == [b"own"]


@pytest.mark.parametrize(
    "write",
    [
        "SET own 1",
        "MULTI; INCR a; INCR own; EXEC",
        "RENAME a own",
        "SELECT 1; SET own 1; MOVE own 0",
        "BITOP NOT own a",
    ],
)
def test_a_write_to_a_key_of_the_target_stops_the_import(start: Start, target: Connection, write: str) -> None:
    follow = start()
    run(target, "SET own 41")
    with pytest.raises(CannotContinue, match=r"key 'own' of database 0.*--replace"):
        follow(write)
    assert run(target, "GET own; TTL own") == [b"41", -1]


def test_with_replace_a_written_key_gets_the_value_of_the_source(sources: Sources, source, target) -> None:
    run(target, "MSET own 41 other 1")
    importer = sources.importer(source.url, target.url, "--replace").following()
    run(source, "INCR own; DEL a other")
    importer.finish()
    assert run(target, "MGET own other a") == [[b"1", b"1", None]]


def test_a_key_that_only_the_target_has_is_neither_read_nor_deleted(start: Start, target: Connection) -> None:
    run(target, "SADD own x; SELECT 1; SET sorted 1")
    start()("SADD set 1; SUNIONSTORE union set own; DEL a own; SELECT 1; SET a 1; SELECT 0; SORT set STORE sorted")
    assert keys(target) == {0: ["b", "own", "set", "sorted", "union"], 1: ["a", "sorted"]}
    assert target("SMEMBERS", "union") == [b"1"]


def test_only_databases_without_keys_of_the_target_are_swapped(start: Start, target: Connection) -> None:
    follow = start()
    run(target, "SELECT 2; SET own 1")
    follow("SWAPDB 0 1; SELECT 1; INCR a")
    with pytest.raises(CannotContinue, match=r"SWAPDB.*key 'own' of database 2"):
        follow("SWAPDB 1 2")
    assert keys(target) == {1: ["a", "b"], 2: ["own"]}


def test_libraries_of_the_target_are_kept(start: Start, source: Connection, target: Connection) -> None:
    for server in (source, target):
        run(server, load("same"))
    run(target, load("own"))
    follow = start()
    follow(f"{load('copied', 2)}; {load('later')}; FUNCTION DELETE same")
    payload = source("FUNCTION", "DUMP")
    follow(f"FUNCTION FLUSH; {load('last')}")
    assert libraries(target) == [b"last", b"own", b"same"]
    source("FUNCTION", "RESTORE", payload, "FLUSH")
    follow("INCR a")
    assert libraries(target) == [b"copied", b"later", b"own", b"same"]
    with pytest.raises(CannotContinue, match=r"library 'own'.*--replace"):
        follow(load("own", 2))
    assert target("FCALL", "own", 0) == 1
    replay(target, load("own", 2), replaces=True)
    assert target("FCALL", "own", 0) == 2


def test_indexes_and_aliases_of_the_target_are_kept(target: Connection) -> None:
    run(target, "FT.CREATE own SCHEMA x TAG; FT.ALIASADD alias own")
    before, create = target("FT.INFO", "alias"), "FT.CREATE new SCHEMA y TAG"
    for text in (
        "FT.CREATE own SCHEMA y TAG",
        "FT.ALTER alias SCHEMA ADD y TAG",
        f"{create}; FT.ALIASUPDATE alias new",
    ):
        with pytest.raises(CannotContinue, match=r"index or alias '(own|alias)'"):
            replay(target, text)
    run(target, "FT.DROPINDEX new")
    replay(target, f"FT.ALIASDEL alias; FT.DROPINDEX own; {create}; FT.ALIASADD a new; FT.ALIASADD b own; FLUSHALL")
    assert (target("FT._LIST"), target("FT.ALIASLIST", "own")) == ([b"own"], [b"alias"])
    assert target("FT.INFO", "alias")[:8] == before[:8]
    replay(target, "FT.CREATE own SCHEMA y TAG; FT.DROPINDEX own", replaces=True)
    assert target("FT._LIST") == []


def test_a_replicated_script_runs_only_in_a_target_without_keys_of_its_own(target: Connection) -> None:
    script, sha = """EVAL "redis.call('INCR', 'undeclared')" 0""", target("SCRIPT", "LOAD", "return 1")
    replay(target, f"{script}; {script}; INCR undeclared; SCRIPT FLUSH")
    assert target("SCRIPT", "EXISTS", sha) == [1]
    with pytest.raises(CannotContinue, match=r"script.*key 'undeclared'"):
        replay(target, script)
    assert target("GET", "undeclared") == b"3"


def test_a_flush_after_a_replicated_script_deletes_nothing(target: Connection) -> None:
    with pytest.raises(CannotContinue, match="flushed after a script"):
        replay(target, """EVAL "redis.call('INCR', 'undeclared')" 0; FLUSHALL""")
    assert target("GET", "undeclared") == b"1"
