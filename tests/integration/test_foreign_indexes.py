"""`respkv import` and `compare` of Redis's search indexes, from files and from a mock of Redis."""

from __future__ import annotations

import socketserver
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import hiredis
import pytest

from respkv import cli
from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.files import Declaration, Position
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Write
from respkv.admin.transfer.rewriting import for_client
from respkv.admin.transfer.target.indexes import declarations_at
from respkv.keyspace.rdb import modules
from respkv.keyspace.rdb.strings import encode_length
from respkv.search.declaring import create_command, parse_create
from tests.support.module_values import number_fields, string_field
from tests.support.packed import plain
from tests.support.running import respkv
from tests.support.wire import HOST, Wire

pytestmark = pytest.mark.slow

Run = Callable[..., str]
CREATE = (
    "FT.CREATE shop ON JSON PREFIX 1 p: LANGUAGE french SCORE 0.5 STOPWORDS 1 le SCHEMA $.t AS t TEXT WEIGHT 2 NOSTEM "
    "$.k AS k TAG CASESENSITIVE SORTABLE $.v AS v VECTOR HNSW 8 TYPE FLOAT16 DIM 3 DISTANCE_METRIC COSINE M 8"
)
SHOP = tuple(create_command(parse_create(CREATE.encode().split())))
SKIP = "--skip-unsupported"
ALIAS = (b"FT.ALIASADD", b"store", b"shop")


def snapshot(version: int, *unknown: int) -> bytes:
    """An RDB file with the index of `CREATE`, one with a phonetic field, and a key."""
    index_all = [0] * (version >= 24)
    graph = [8, 200, 10, 0.01] if version >= 25 else [1024, 8, 200, 10]
    values = [
        *(1, 2, "shop", 0xC05B, 3, "t", 1, "$.t", 1, 0x02, -1, 0, 2.0, "k", 1, "$.k", 8, 0x21, 0, 7, ""),
        *("v", 1, "$.v", 16, 0, -1, 6, 2, 1, 0, 3, 3, 2, 0, *graph),
        *("JSON", 1, "p:", 0, 0, 0, 0, 0.5, 8, *index_all, 1, b"le", -1, 1, "store"),
        *("names", 0x453, 1, "n", 0, 1, 0x08, -1, 0, 1.0, "HASH", 1, "", 0, 0, 0, 0, 1.0, 0, *index_all, -1, 1, "who"),
        *unknown,
    ]
    encoders: dict[type, Any] = {
        int: number_fields,
        float: lambda value: b"\4" + struct.pack("<d", value),
        str: lambda value: string_field(value.encode() + b"\0"),
        bytes: string_field,
    }
    metadata = encode_length(modules.id_of("ft_index0", version)) + b"".join(encoders[type(v)](v) for v in values)
    return b"REDIS0011\xf7" + metadata + b"\0\0" + plain(b"key") + plain(b"value") + b"\xff" + bytes(8)


def info(name: str, *rule: str) -> list[Any]:
    vector = ["algorithm", "HNSW", "data_type", "FLOAT16", "dim", 3, "distance_metric", "COSINE", "M", 8]
    attributes = [
        ["identifier", "$.t", "attribute", "t", "type", "TEXT", "WEIGHT", "2", "NOSTEM"],
        [*["identifier", "$.k", "attribute", "k", "type", "TAG", "SEPARATOR"], "", "CASESENSITIVE", "SORTABLE", "UNF"],
        [*["identifier", "$.v", "attribute", "v", "type", "VECTOR"], *([] if name == "old" else vector)],
    ]
    definition = ["key_type", "JSON", "prefixes", ["p:"], "default_language", "french", "default_score", "0.5", *rule]
    head = ["index_name", name, "index_options", [], "index_definition", definition]
    return [*head, "attributes", attributes, "num_docs", 0, "stopwords_list", ["le"]]


def encoded(value: Any) -> bytes:
    if isinstance(value, list):
        return b"*%d\r\n" % len(value) + b"".join(map(encoded, value))
    return b":%d\r\n" % value if isinstance(value, int) else b"+%b\r\n" % value.encode()


@contextmanager
def redis_mock(rdb: bytes | None, *rule: str) -> Iterator[str]:
    """Yields the address of a server that sends `rdb` to a replica, or without one refuses replicas."""
    replies = {
        b"INFO": b"+db0:keys=0\r\n",
        b"PSYNC": b"+FULLRESYNC %b 0\r\n$%d\r\n%b" % (b"a" * 40, len(rdb), rdb) if rdb else b"-NOPERM no\r\n",
        b"REPLCONF ACK": b"",
        b"REPLCONF version": b"-ERR Unrecognized REPLCONF option\r\n",
        b"FUNCTION": b"*0\r\n",
        b"SCAN": encoded(["0", []]),
        b"FT._LIST": encoded(["shop", "old", "odd", "secret"]),
        b"FT.INFO shop": encoded(info("shop", *rule)),
        b"FT.INFO store": encoded(info("shop", *rule)),
        b"FT.INFO old": encoded(info("old")),
        b"FT.INFO odd": encoded(info("odd", "novelty", "1")),
        b"FT.INFO secret": b"-NOPERM no\r\n",
    }

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            reader = hiredis.Reader()
            while data := self.request.recv(65536):
                reader.feed(data)
                while words := reader.gets():
                    self.request.sendall(replies.get(b" ".join(words[:2]), replies.get(words[0], b"+OK\r\n")))

    with socketserver.ThreadingTCPServer((HOST, 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"{HOST}:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("target"), "--cluster-shards", "2") as port:
        yield port


@pytest.fixture
def target(port: int) -> Iterator[Wire]:
    with Wire(port) as wire:
        wire("FLUSHALL")
        yield wire


@pytest.fixture
def run(port: int, target: Wire, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(*words: object, login: str = "", command: str = "import", status: int = 0) -> str:
        assert cli.main([command, *map(str, words), "--url", f"redis://{login}{HOST}:{port}"]) == status
        return "".join(capsys.readouterr())

    return run


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "dump.rdb").write_bytes(snapshot(23))
    return tmp_path / "dump.rdb"


@pytest.mark.parametrize("version", [23, 24, 25])
def test_the_indexes_of_a_snapshot_are_created_or_named(port: int, target: Wire, run: Run, version: int) -> None:
    with redis_mock(snapshot(version)) as source:
        assert "cannot import the search index 'names'" in run(source, "--once", status=1)
        assert target("DBSIZE") == 0
        output = run(source, "--once", SKIP)
        assert "index name" not in run(source, "--once", SKIP, "--keep-existing")  # as after an interruption
    assert declarations_at(Address(HOST, port)) == [SHOP, ALIAS]
    assert "index 'names' (with the aliases who): PHONETIC is not supported" in output
    assert "'names:hash'" in output


@pytest.mark.parametrize(("rdb", "rule"), [(None, ()), (snapshot(26, 7), ("indexes_all", "false"))], ids=["7", "8"])
def test_ft_info_serves_without_a_readable_snapshot(port: int, run: Run, rdb: bytes, rule: tuple[str, ...]) -> None:
    with redis_mock(rdb, *rule) as source:
        assert "does not reveal aliases" in run(source, "--once", SKIP, status=1)
        assert "cannot import the search index 'old'" in run(source, "--once", "--allow-incomplete", status=1)
        output = run(source, "--once", SKIP, "--allow-incomplete")
    assert declarations_at(Address(HOST, port)) == [SHOP]
    assert "does not reveal aliases" in output
    assert all(f"skipping the search index '{name}'" in output for name in ("old", "odd", "secret"))


def test_changes_after_the_snapshot_are_followed(port: int, run: Run, file: Path) -> None:
    run(file, SKIP)
    lines = "FT._ALTERIFNX shop SCHEMA ADD $.n AS n NUMERIC; FT._ALIASDELIFX store; FT._CREATEIFNX g SCHEMA g GEOSHAPE"
    writes = [[Write(0, for_client(line.encode().split()), end)] for end, line in enumerate(lines.split(";"), 1)]
    warnings: list[str] = []
    with Following([Address(HOST, port)], master_count=1, skips_unsupported=True, warn=warnings.append) as following:
        following.add_master(Mock(consumed_offset=0, transactions=lambda: writes, rewind=list))
        for command in (SHOP, ALIAS):
            following.admit(Declaration(Position(), command))
        following.advance()
    assert declarations_at(Address(HOST, port)) == [(*SHOP, b"$.n", b"AS", b"n", b"NUMERIC")]
    assert ["'g:hash'" in warning for warning in warnings] == [True]
    with Following([Address(HOST, port)], master_count=1) as following:
        following.add_master(Mock(consumed_offset=0, transactions=lambda: writes[2:], rewind=list))
        with pytest.raises(ClientError, match=r"cannot import the search index 'g'.*--skip-unsupported"):
            following.advance()


def test_an_import_of_another_database_ignores_indexes(port: int, run: Run) -> None:
    with redis_mock(snapshot(23)) as source:
        assert "index" not in run(f"redis://{source}/3", "--once")
    assert declarations_at(Address(HOST, port)) == []


def test_a_different_index_of_the_target_is_a_conflict(port: int, target: Wire, run: Run, file: Path) -> None:
    target("FT.CREATE shop SCHEMA x TAG")
    assert "--replace overwrites existing search indexes" in run(file, SKIP, status=1)
    assert "1 existing search index name kept" in run(file, SKIP, "--keep-existing")
    run(file, SKIP, "--replace")
    assert declarations_at(Address(HOST, port)) == [SHOP, ALIAS]


def test_an_index_that_the_target_denies_stops_the_import(port: int, target: Wire, run: Run, file: Path) -> None:
    target("ACL SETUSER limited reset on >secret ~* +@all -ft.create")
    assert "NOPERM" in run(file, SKIP, login="limited:secret@", status=1)
    writes = [[Write(0, CREATE.encode().split(), 1)]]
    with Following([Address(HOST, port, "secret", "limited")], master_count=1) as following:
        following.add_master(Mock(consumed_offset=0, transactions=lambda: writes, rewind=list))
        with pytest.raises(ClientError, match="NOPERM"):
            following.advance()


def test_a_denied_deletion_of_a_library_stops_the_import(port: int, target: Wire) -> None:
    target("ACL SETUSER limited reset on >secret ~* +@all")
    code = b"#!lua name=lib\nredis.register_function('one', function() return 1 end)"
    writes = [[Write(0, [b"FUNCTION", b"LOAD", b"REPLACE", code], 1)]]
    with Following([Address(HOST, port, "secret", "limited")], master_count=1) as following:
        following.add_master(Mock(consumed_offset=0, transactions=lambda: writes, rewind=list))
        following.advance()
        target("ACL SETUSER limited -function")
        writes[:] = [[Write(0, [b"FUNCTION", b"DELETE", b"lib"], 2)]]
        with pytest.raises(ClientError, match="NOPERM"):
            following.advance()
    assert target("FUNCTION DELETE lib") == b"OK"


def test_an_import_that_cannot_check_for_evictions_does_not_begin(target: Wire, run: Run, file: Path) -> None:
    target("ACL SETUSER limited reset on >secret ~* +@all -info -exists")
    assert "the user there needs +info" in run(file, SKIP, login="limited:secret@", status=1)
    assert target("DBSIZE") == 0


def test_a_user_who_cannot_read_the_position_relies_on_info_or_is_refused(target: Wire, run: Run, file: Path) -> None:
    target("ACL SETUSER limited reset on >secret ~* +@all -get -exists -info")
    assert "cannot tell whether" in (output := run(file, SKIP, login="limited:secret@", status=1))
    assert "is a standby" in output
    target("ACL SETUSER limited +info")
    assert "standby" not in run(file, SKIP, login="limited:secret@")


def test_the_position_in_an_export_of_a_standby_is_not_imported(target: Wire, run: Run, file: Path) -> None:
    target("MSET respkv:standby position key value")
    run(file, "--replace", command="export")
    target("SET respkv:standby promoted")
    run(file, "--replace")
    assert target("GET respkv:standby") == b"promoted"


def test_a_standby_is_refused(target: Wire, run: Run, file: Path) -> None:
    target("SET respkv:standby position")
    assert "is a standby; import into its source" in run(file, "--replace", status=1)
    assert target("DBSIZE") == 1


def test_compare_reports_the_indexes_and_aliases_that_differ(target: Wire, run: Run) -> None:
    target(CREATE.replace("HNSW 8", "HNSW 10 EF_RUNTIME 20"))  # which Redis does not reveal
    for command in ("FT.ALIASADD store shop", "FT.ALIASADD extra shop", "FT.CREATE secret SCHEMA x TAG"):
        target(command)
    with redis_mock(None) as source:
        output = run(source, command="compare", status=1)
        target("FT.ALTER shop SCHEMA ADD $.n NUMERIC")
        assert "shop (search index): different definition" in run(source, command="compare", status=1)
    assert output.splitlines()[:4] == [
        "odd (search index): only at the source",
        "old (search index): only at the source",
        "extra (index alias): only at the target",
        "3 definitions differ",
    ]
    assert "'secret' was compared only by name; at the source: NOPERM" in output
    assert "the source does not list its index aliases" in output


def test_compare_says_what_a_restricted_user_cannot_read(port: int, target: Wire, run: Run) -> None:
    target("ACL SETUSER limited reset on >secret ~* +@all -function -ft._list")
    output = run(f"{HOST}:{port}", login="limited:secret@", command="compare", status=1)
    run(f"{HOST}:{port}", "--allow-incomplete", login="limited:secret@", command="compare")
    assert output.startswith("no difference in what could be compared\n")
    assert all(f"{what} were not compared: NOPERM" in output for what in ("function libraries", "search indexes"))
