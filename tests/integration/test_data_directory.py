"""A real node whose directory is deleted, is full, holds Redis's files, or has a name that is not UTF-8."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from respkv import ServerError
from respkv.cli import main
from tests.crash.harness.isolated import isolated, unavailable_reason
from tests.support.cluster import ROOT, STOP_S, running_cluster, wait_until
from tests.support.running import embedded_server

pytestmark = pytest.mark.slow

LATIN_1 = os.fsdecode(b"r\xe9serve")


@pytest.mark.sample(2)
@pytest.mark.parametrize("part", ["journal", "shard-0", "."])
def test_an_idle_node_stops_when_its_files_are_deleted(tmp_path: Path, part: str) -> None:
    data = tmp_path / "data"
    with running_cluster(tmp_path / "config", nodes=1, shards=1, DIR=str(data)) as cluster:
        node = cluster["n1"]
        shutil.rmtree(data / part, ignore_errors=True)
        assert node.process.wait(STOP_S) == 1
        assert "was deleted, moved or replaced" in node.log()
        assert "Traceback" not in node.log()


def test_no_write_is_acknowledged_after_the_journal_is_deleted(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1, APPENDFSYNC="always") as cluster:
        node = cluster["n1"]
        client = redis.Connection(port=node.port)
        client.connect()
        shutil.rmtree(node.directory / "journal")
        with pytest.raises(redis.ConnectionError):  # noqa: PT012 - the node may be gone before either call
            client.send_command("SET", "key", "value")
            client.read_response()


def test_a_node_stops_when_its_directory_is_replaced_by_a_copy(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", nodes=1, shards=1) as cluster:
        node = cluster["n1"]
        node.freeze()
        shutil.copytree(node.directory.rename(tmp_path / "original"), node.directory)
        node.thaw()
        assert node.process.wait(STOP_S) == 1


def test_a_node_starts_beside_the_files_of_redis_only_if_it_has_keys(tmp_path: Path) -> None:
    """The file is copied into a used directory, which is how Redis restores a backup."""
    dump = tmp_path / "dump.rdb"
    embedded_server(tmp_path).stop()
    dump.touch()
    for _ in range(2):
        with pytest.raises(ServerError, match=r"has no keys of its own, and holds Redis's data \(dump.rdb\)"):
            embedded_server(tmp_path)
    dump.unlink()
    with embedded_server(tmp_path) as server:
        server.client(db=3).set("key", "value")
    dump.touch()
    with embedded_server(tmp_path) as server:
        assert server.client(db=3).get("key") == b"value"


def test_keys_that_only_the_journal_has_count_beside_the_files_of_redis(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1) as cluster:
        node = cluster["n1"]
        node.call("SET", "key", "value")
        node.kill()
        shutil.rmtree(node.directory / "shard-0")
        (node.directory / "shard-0").mkdir()
        (node.directory / "dump.rdb").touch()
        cluster.start()
        assert node.call("GET", "key") == b"value"


def test_a_rocksdb_node_starts_on_a_full_disk(tmp_path: Path) -> None:
    pytest.importorskip("rocksdict")
    if reason := unavailable_reason():
        pytest.skip(reason)
    program = """if True:
        import contextlib, pathlib, sys, respkv
        disk = pathlib.Path(sys.argv[1])
        options = {"engine": "rocksdb", "disk_headroom_bytes": "1mb", "journal_segment_bytes": "1mb"}
        with respkv.Server(disk / "data", **options) as server:
            server.client().set("key", "value")
        next(disk.rglob("rocksdict-config.json")).write_text("")  # or rewriting it would reuse its block
        with contextlib.suppress(OSError):
            (disk / "other").write_bytes(bytes(32 << 20))
        with respkv.Server(disk / "data", **options) as server:
            (disk / "other").unlink()
            assert server.client().get("key") == b"value"
        assert not any(path.is_symlink() for path in disk.rglob("*"))
    """
    on_tmpfs = ["sh", "-c", 'mount -t tmpfs -o size=32m tmpfs "$0" && exec "$@" "$0"', str(tmp_path)]
    command = isolated([*on_tmpfs, sys.executable, "-c", program])
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_node_and_its_tools_work_with_names_that_are_not_utf8(tmp_path: Path) -> None:
    home = tmp_path / LATIN_1
    socket, archive = home / "s", str(home / "archive")
    with embedded_server(home, unixsocket=socket, slowlog_log_slower_than=0) as server:
        url = f"127.0.0.1:{server.port}"
        client = redis.Redis(unix_socket_path=str(socket), protocol=2)
        client.response_callbacks.clear()
        with redis.Redis(port=server.port).monitor() as monitor:
            assert client.execute_command("SET", "key", "value") == b"OK"
            assert bytes(socket) in monitor.connection.read_response()
        for command in ("CONFIG GET *", "CLIENT LIST", "SLOWLOG GET"):
            assert "e9serve" in repr(client.execute_command(*command.split()))
        assert client.execute_command("CLIENT", "KILL", "ADDR", "other:1", "LADDR", "other:1") == 0
        archiver = subprocess.Popen([sys.executable, "-m", "respkv", "backup", "run", archive, "--url", url], cwd=ROOT)
        try:
            wait_until(lambda: archiver.poll() or "backup_report_age_seconds" in server.client().info("everything"))
            assert archiver.poll() is None
        finally:
            archiver.kill()
            archiver.wait()
    assert main(["check", str(home)]) == 0
