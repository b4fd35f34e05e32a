"""An export of several shards is a cut: a snapshot of all of them at one point in time."""

from __future__ import annotations

import io
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import structlog

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer import files
from respkv.admin.transfer.export import exporting
from respkv.admin.transfer.pipeline import Pipeline
from respkv.cli.export import run_export, run_export_to_stream
from respkv.keyspace import rdb
from respkv.storage.bitcask import recovery
from tests.support.cluster import TestCluster, wait_until
from tests.support.running import stable_cluster

KEYS = [b"key %d" % number for number in range(30)]  # on all shards


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Two nodes, each of which lacks some shards."""
    with stable_cluster(tmp_path_factory.mktemp("cut"), nodes=2, shards=3, replicas=1) as cluster:
        yield cluster


@pytest.fixture
def cluster(running: TestCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TestCluster:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    set_all(running, b"before")
    return running


@pytest.fixture
def little_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=0))


def set_all(cluster: TestCluster, value: bytes) -> None:
    cluster.nodes[0].call("MSET", *(word for key in KEYS for word in (key, value)))


def export(
    cluster: TestCluster,
    meanwhile: Callable[[], object] = lambda: None,
    *,
    user: str = "",
    on_incomplete: Callable[[str], None] = pytest.fail,
) -> set[bytes]:
    """Returns the values in an export. `meanwhile` is called once, after the first chunk has been fetched."""
    output, actions = io.BytesIO(), [meanwhile]
    address = Address("127.0.0.1", cluster.nodes[1].port, user and "secret", user)
    count = exporting.write_export(
        address, output, lambda *_: actions and actions.pop()(), pytest.fail, on_incomplete=on_incomplete
    )
    assert count == len(KEYS)
    return {rdb.load(key.payload, 100).content for key in files.read(output.getvalue())}


def lose_a_snapshot(cluster: TestCluster) -> None:
    set_all(cluster, b"after")
    cluster.leader(1).call("CLIENT", "KILL", "TYPE", "normal")


def test_an_export_excludes_the_writes_after_its_cut(cluster: TestCluster) -> None:
    assert export(cluster, lambda: set_all(cluster, b"after")) == {b"before"}


def test_an_export_takes_a_new_cut_if_a_snapshot_is_lost(cluster: TestCluster) -> None:
    assert export(cluster, lambda: lose_a_snapshot(cluster)) == {b"after"}


@pytest.mark.usefixtures("little_space")
def test_with_little_space_an_export_keeps_the_files_of_one_shard_at_a_time(
    cluster: TestCluster, tmp_path: Path
) -> None:
    kept: set[tuple[str, ...]] = set()

    def note_shards(_done: int, _total: int) -> None:
        kept.add(tuple(path.name for path in tmp_path.glob("respkv-backup-*/*")))

    exporting.write_export(Address("127.0.0.1", cluster.port), io.BytesIO(), note_shards, pytest.fail)
    assert kept == {("0",), ("1",), ("2",)}
    assert export(cluster, lambda: set_all(cluster, b"after")) == {b"before"}


@pytest.mark.usefixtures("little_space")
def test_an_export_fails_if_a_snapshot_is_lost_after_keys_were_written(cluster: TestCluster) -> None:
    with pytest.raises(ClientError, match=r"the snapshot of shard 1 was lost .* run the export again"):
        export(cluster, lambda: lose_a_snapshot(cluster))


def test_a_user_who_may_not_take_a_cut_exports_shard_by_shard_only_on_request(
    cluster: TestCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rules = "on", ">secret", "%R~*", "+info", "+cluster|nodes"
    cluster.nodes[0].call("ACL", "SETUSER", "all", *rules, "+backup")
    cluster.nodes[0].call("ACL", "SETUSER", "some", *rules, "+backup|begin", "+backup|read", "+backup|end")
    wait_until(lambda: all(node.call("ACL", "GETUSER", "some") for node in cluster.nodes), "all nodes have the users")
    warnings: list[str] = []
    assert export(cluster, user="all") == {b"before"}
    values = export(cluster, lambda: set_all(cluster, b"after"), user="some", on_incomplete=warnings.append)
    assert values == {b"before", b"after"}
    assert ["different points in time, because the user lacks" in warning for warning in warnings] == [True]

    monkeypatch.setattr("os.nice", lambda _increment: 0)
    file, url = tmp_path / "backup.rdb", f"redis://some:secret@127.0.0.1:{cluster.port}"
    assert (run_export(file, url), file.exists()) == (1, False)
    assert (run_export(file, url, allows_incomplete=True), file.exists()) == (0, True)


def test_no_log_event_becomes_part_of_an_export_to_standard_output(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    """The storage engine logs its progress while it loads a large shard, and structlog prints to standard output."""
    monkeypatch.setattr("os.nice", lambda _increment: 0)
    monkeypatch.setattr(recovery, "_PROGRESS_EVERY_S", 0)
    monkeypatch.setattr(recovery, "log", structlog.wrap_logger(structlog.PrintLogger(), [lambda *event: str(event)]))
    assert run_export_to_stream(f"127.0.0.1:{cluster.port}") == 0
    output = capsysbinary.readouterr().out
    assert output.startswith(b"REDIS")
    assert b"loading_keys" not in output


@pytest.mark.parametrize(("option", "value"), [("disk-headroom-bytes", str(1 << 49)), ("maxmemory", "1")])
def test_an_export_works_while_writes_are_refused(cluster: TestCluster, option: str, value: str) -> None:
    def refuses_writes() -> bool:
        with Pipeline(Address("127.0.0.1", cluster.port)) as client:
            return b"OK" not in client.ask([("SET", key, "before") for key in KEYS])

    before = cluster.nodes[0].call("CONFIG", "GET", option)[1]
    try:
        for node in cluster.nodes:
            node.call("CONFIG", "SET", option, value)
        wait_until(refuses_writes, "writes are refused")
        assert export(cluster) == {b"before"}
    finally:
        for node in cluster.nodes:
            node.call("CONFIG", "SET", option, before)
        wait_until(lambda: set_all(cluster, b"before") is None, "writes are accepted")


def test_the_idle_timeout_spares_a_connection_with_a_snapshot(cluster: TestCluster) -> None:
    node = cluster.leader(0)
    with Pipeline(Address("127.0.0.1", node.port)) as holder:
        holder.call("BACKUP", "BEGIN", "0")
        with node.connect() as idle:
            node.call("CONFIG", "SET", "timeout", "1")
            try:
                assert idle.recv(1) == b""
            finally:
                node.call("CONFIG", "SET", "timeout", "0")
        assert holder.call("BACKUP", "READ", "0", "0")


@pytest.mark.slow
@pytest.mark.parametrize("cluster_view", [False, True])
def test_a_cut_includes_the_writes_pipelined_before_it(cluster: TestCluster, cluster_view: bool) -> None:
    node, value = cluster.leader(1), b"pipelined %d" % cluster_view
    key = next(key for key in KEYS if cluster.shard_of(key) == 1)
    with Pipeline(Address("127.0.0.1", node.cluster_port if cluster_view else node.port)) as client:
        *_, cut, _ = client.checked([("SET", key, value), ("BACKUP", "CUT"), ("SET", key, b"later " + value)])
        assert [name.decode() for name, *_ in cut] == list(cluster.leaders().values())
        listed = client.call("BACKUP", "CLAIM", "1", str(cut[1][1]))
        data = b"".join(client.checked([("BACKUP", "READ", number, 0) for number in range(len(listed))]))
        assert value in data
        assert b"later " + value not in data
        with pytest.raises(ClientError, match="TRYAGAIN this node has no snapshot of shard 1"):
            client.call("BACKUP", "CLAIM", "1", str(cut[1][1]))
