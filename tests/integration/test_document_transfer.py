"""JSON documents in `respkv export`, `import` and `compare`, and in a followed replication stream."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
import redis

from respkv import cli
from respkv.admin.client import Address
from respkv.admin.transfer import files
from respkv.admin.transfer.declarations import CREATE
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Write
from respkv.admin.transfer.rewriting import for_client
from respkv.admin.transfer.scanning import write_snapshot
from respkv.admin.transfer.target.indexes import declarations_at
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.cli.transfer import target_address
from tests.support.running import respkv
from tests.support.wire import HOST

pytestmark = pytest.mark.slow

LARGE = {"count": 0, "text": Random(1).randbytes(600_000).hex()}


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("target"), "--cluster-shards", "2") as port:
        yield port


@pytest.fixture
def target(port: int) -> Iterator[redis.Redis]:
    with redis.Redis(HOST, port) as client:
        client.flushall()
        yield client


@pytest.mark.parametrize("is_file", [True, False], ids=["file", "server"])
def test_documents_are_copied_and_compared(
    port: int,
    target: redis.Redis,
    is_file: bool,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def run(*words: object, at: int = port, status: int = 0) -> str:
        assert cli.main([*map(str, words), "--url", f"{HOST}:{at}"]) == status
        return "".join(capsys.readouterr())

    with respkv(tmp_path) as source_port, redis.Redis(HOST, source_port) as source:
        url = f"{HOST}:{source_port}"
        for key, value in (("null", None), ("small", {"count": 0}), ("large", LARGE)):
            source.json().set(key, "$", value)
        source.json().numincrby("large", "$.count", 1)
        source.expire("large", 1000)
        if is_file:
            run("export", tmp_path / "dump.rdb", at=source_port)
            run("import", tmp_path / "dump.rdb")
        else:
            run("import", url, "--once")
        assert (target.dbsize(), target.json().get("large")) == (3, LARGE | {"count": 1})
        assert "no difference" in run("compare", url)
        for key in ("small", "large"):
            source.json().numincrby(key, "$.count", 1)
        assert "2 keys differ" in run("compare", url, status=1)


def test_the_json_commands_of_a_replication_stream_are_replayed(port: int, target: redis.Redis) -> None:
    lines = (
        'json.set a $ {"n":1}',
        "JSON.MSET b $ [] c $ 1",
        "JSON.NUMINCRBY a $.n 2",
        "JSON.ARRAPPEND b $ 1",
        "JSON.DEL c",
    )
    writes = [[Write(0, for_client(line.encode().split()), end)] for end, line in enumerate(lines, 1)]
    with Following([Address(HOST, port)], master_count=1) as following:
        following.add_master(Mock(consumed_offset=0, transactions=lambda: writes, rewind=list))
        assert following.advance()
        assert following.copy_count == 0
    assert target.json().mget(["a", "b", "c"], ".") == [{"n": 3}, [1], None]


def declared_at(port: int) -> str:
    """The declarations of a server without their options, such as `FT.CREATE a, FT.ALIASADD b a`."""
    commands = declarations_at(Address(HOST, port))
    return ", ".join(b" ".join(each[: 2 if each[0] == CREATE else 3]).decode() for each in commands)


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--replace", "FT.CREATE a, FT.CREATE other, FT.ALIASADD b a"),
        ("--keep-existing", "FT.CREATE b, FT.CREATE other, FT.ALIASADD a other"),
    ],
)
def test_an_import_resolves_a_name_that_is_an_index_on_one_side_and_an_alias_on_the_other(
    port: int, target: redis.Redis, tmp_path: Path, capsys: pytest.CaptureFixture[str], option: str, expected: str
) -> None:
    file, url = str(tmp_path / "export.rdb"), f"redis://{HOST}:{port}"
    for line in ("FT.CREATE a SCHEMA x TAG", "FT.ALIASADD b a", "SET k 1"):
        target.execute_command(line)
    assert cli.main(["export", file, "--url", url]) == 0
    for line in ("FLUSHALL", "FT.CREATE b SCHEMA x TAG", "FT.CREATE other SCHEMA x TAG", "FT.ALIASADD a other"):
        target.execute_command(line)
    assert cli.main(["import", file, "--url", url]) == 1
    refusal = capsys.readouterr().err
    assert cli.main(["import", file, option, "--url", url]) == 0
    assert (declared_at(port), target.get("k")) == (expected, b"1")
    assert option in refusal


def test_keeping_an_alias_skips_the_aliases_of_the_index_with_its_name(
    port: int, target: redis.Redis, tmp_path: Path
) -> None:
    file, url = str(tmp_path / "export.rdb"), f"redis://{HOST}:{port}"
    for line in ("FT.CREATE a SCHEMA x TAG", "FT.ALIASADD b a"):
        target.execute_command(line)
    assert cli.main(["export", file, "--url", url]) == 0
    for line in ("FLUSHALL", "FT.CREATE other SCHEMA x TAG", "FT.ALIASADD a other"):
        target.execute_command(line)
    assert cli.main(["import", file, "--keep-existing", "--url", url]) == 0
    assert declared_at(port) == "FT.CREATE other, FT.ALIASADD a other"


@pytest.mark.parametrize(
    ("rule", "names"), [("+@all", [b"a", b"b"]), ("-ft._list", []), ("-ft.info", []), ("resetkeys ~a:*", [b"a"])]
)
def test_a_scan_reports_the_indexes_that_it_may_not_read(
    port: int, target: redis.Redis, rule: str, names: list[bytes]
) -> None:
    for name in "ab":
        target.execute_command(f"FT.CREATE {name} PREFIX 1 {name}: SCHEMA x TAG")
    target.execute_command(f"ACL SETUSER limited reset on >secret ~* +@all {rule}")
    output, warnings = io.BytesIO(), list[str]()
    source = target_address(f"redis://limited:secret@{HOST}:{port}", None)
    unsupported = Unsupported(warnings.append, skips=True)
    write_snapshot([source], output, Mock(), warnings.append, unsupported, None)
    unsupported.report()
    assert bool(warnings) == (len(names) < 2)
    assert all("NOPERM" in warning for warning in warnings)
    assert [item.command[1] for item in files.read(output.getvalue())] == names
