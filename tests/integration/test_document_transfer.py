"""JSON documents in `respkv export`, `import` and `compare`, and in a followed replication stream."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
import redis

from respkv import cli
from respkv.admin.client import Address
from respkv.admin.transfer.following import Following
from respkv.admin.transfer.replication import Write
from respkv.admin.transfer.rewriting import for_client
from respkv.cli import transfer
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
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(transfer, "exit_on_signals", lambda: None)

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
        following.add_master(Mock(consumed_offset=0, transactions=lambda: writes))
        assert following.advance()
        assert following.copy_count == 0
    assert target.json().mget(["a", "b", "c"], ".") == [{"n": 3}, [1], None]
