"""Tests the child process that exports for SYNC, and the relay of its output, without redis-cli."""

from __future__ import annotations

import io
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.admin.client import ClientError
from respkv.admin.transfer import child, files
from respkv.admin.transfer.child_request import ChildRequest
from respkv.constants.tunables import Tunables
from tests.support.cluster import NodeProcess, TestCluster, wait_until
from tests.support.running import embedded_server, stable_cluster
from tests.support.wire import Wire

pytestmark = pytest.mark.slow

OPTIONS = "REPLCONF capa eof rdb-only 1"
LARGE_KEYS = 24  # of 1 MiB each: more than the sockets can buffer


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    with stable_cluster(tmp_path_factory.mktemp("sync"), nodes=1, shards=2, start=False) as cluster:
        node = cluster.nodes[0]
        node.variables["TMPDIR"] = str(tmp_path_factory.mktemp("temporary"))
        cluster.start()
        for number in range(LARGE_KEYS):
            node.call("SET", f"large {number}", os.urandom(1 << 20))
        yield cluster


@pytest.fixture
def node(running: TestCluster) -> Iterator[NodeProcess]:
    """The cluster's node. After the test, no child process and no temporary file may remain."""
    node = running.nodes[0]
    if not node.running:
        running.start()
    yield node
    wait_until(lambda: not children(node) and not temporary_files(node), "the export has left nothing behind")


def temporary_files(node: NodeProcess) -> list[Path]:
    return list(Path(node.variables["TMPDIR"]).iterdir())


def children(node: NodeProcess) -> list[int]:
    """Returns the processes whose command line names the node's temporary directory."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if node.variables["TMPDIR"].encode() in path.read_bytes():
                found.append(int(path.parent.name))
        except OSError:  # it has exited
            continue
    return found


def sync(wire: Wire, *before: str) -> bytes:
    """Sends `before`, REPLCONF and SYNC in one pipeline. Returns the line that follows the keepalives."""
    wire.send(*before, OPTIONS, "SYNC")
    assert [wire.rest_of_line() for _ in range(len(before) + 1)] == [b"+OK\r\n"] * (len(before) + 1)
    return wire.rest_of_line().strip()


def mark_of(header: bytes) -> bytes:
    assert (header[:5], len(header)) == (b"$EOF:", 45), header
    return header[5:]


def names(wire: Wire, header: bytes) -> set[bytes]:
    """Reads a complete file, and returns its keys."""
    data, mark = wire.rest(), mark_of(header)
    assert data.endswith(mark)
    return {key.name for key in files.read(data.removesuffix(mark))}


def test_the_file_follows_the_replies_and_has_the_writes_of_earlier_commands(node: NodeProcess) -> None:
    with Wire(node.port) as wire:
        found = names(wire, sync(wire, "MSET a 1 b 2 c 3"))
    assert found == {b"a", b"b", b"c", *(b"large %d" % number for number in range(LARGE_KEYS))}


def test_a_slow_reader_costs_little_memory_and_blocks_only_other_exports(node: NodeProcess) -> None:
    with Wire(node.port) as slow, Wire(node.port) as second:
        header = sync(slow)

        def buffered() -> int:
            [line] = [line for line in node.call("CLIENT", "LIST").decode().splitlines() if "cmd=sync" in line]
            return int(dict(field.split("=", 1) for field in line.split())["omem"])

        wait_until(lambda: buffered() > 128 << 10, "the socket is full")
        assert max(buffered() for _ in range(200)) < 1 << 20
        assert b"already sending an RDB file" in sync(second)
        assert second("SET later 1") == b"OK"
        assert b"later" not in names(slow, header)
        assert b"later" in names(second, sync(second))
    node.call("DEL", "later")


def test_the_child_has_a_low_priority_and_no_password_in_its_arguments_or_environment(tmp_path: Path) -> None:
    with embedded_server(tmp_path, requirepass="hunter2") as server, Wire(server.port) as wire:
        assert wire("AUTH hunter2") == b"OK"
        for number in range(LARGE_KEYS):
            wire([b"SET", b"%d" % number, os.urandom(1 << 20)])
        header, pid = sync(wire), int((tmp_path / "respkv.pid").read_text())
        [exporter] = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        assert os.getpriority(os.PRIO_PROCESS, int(exporter)) > os.getpriority(os.PRIO_PROCESS, pid)
        assert Path("/proc", exporter, "oom_score_adj").read_text() == "1000\n"
        assert not any(b"hunter2" in Path("/proc", exporter, name).read_bytes() for name in ("cmdline", "environ"))
        assert len(names(wire, header)) == LARGE_KEYS
    assert "hunter2" not in (tmp_path / "respkv.log").read_text()


@pytest.mark.parametrize("has_begun", [False, True])
def test_the_child_ends_when_the_client_disconnects(node: NodeProcess, has_begun: bool) -> None:
    failures = node.log().count("the connection was closed")
    with Wire(node.port) as wire:
        if has_begun:
            mark_of(sync(wire))
        else:
            wire.send(OPTIONS, "SYNC")
            wait_until(lambda: children(node), "the child runs")
    wait_until(lambda: node.log().count("the connection was closed") > failures, "the export fails")


@pytest.mark.sample(2)
@pytest.mark.parametrize("fault", ["kill the child", "kill the node", "stop the node", "delete the user"])
def test_a_file_that_is_cut_short_has_no_end_mark(node: NodeProcess, fault: str) -> None:
    node.call("ACL", "SETUSER", "dumper", "on", "nopass", "~*", "+@all")
    with Wire(node.port) as wire:
        mark = mark_of(sync(wire, "AUTH dumper any"))
        assert temporary_files(node)
        {
            "kill the child": lambda: os.kill(children(node)[0], signal.SIGKILL),
            "kill the node": node.kill,
            "stop the node": node.stop,
            "delete the user": lambda: node.call("ACL", "DELUSER", "dumper"),
        }[fault]()
        rest = wire.rest()
    assert mark not in rest
    assert b"-ERR the export" not in rest


def test_a_node_that_is_short_of_disk_space_refuses_with_the_reason(node: NodeProcess) -> None:
    before = node.call("CONFIG", "GET", "disk-headroom-bytes")[1]
    node.call("CONFIG", "SET", "disk-headroom-bytes", str(1 << 49))
    try:
        with Wire(node.port) as wire:
            assert sync(wire).startswith(b"-ERR the export failed: its temporary files would leave this node less")
            assert wire("PING") == b"PONG"
    finally:
        node.call("CONFIG", "SET", "disk-headroom-bytes", before)
        wait_until(lambda: node.call("SET", "large 0", os.urandom(1 << 20)), "writes are accepted")


def test_the_child_fails_rather_than_export_the_shards_at_different_times(node: NodeProcess) -> None:
    node.call("ACL", "SETUSER", "uncut", "on", ">secret", "~*", "+@all", "-backup|cut")
    request = ChildRequest(
        host=node.host, port=node.port, user=b"uncut", password=b"secret", tls=None, data_dir=b"/", headroom_bytes=0
    )
    with pytest.raises(ClientError, match="different points in time"):
        child.export(request, io.BytesIO())


def test_a_client_that_stops_reading_is_disconnected(running: TestCluster, node: NodeProcess) -> None:
    node.stop()
    before, node.tunables = node.tunables, Tunables(export_stall_s=0.2)
    running.start()
    try:
        with Wire(node.port) as wire:
            mark = mark_of(sync(wire))
            wait_until(lambda: "has not read its replies" in node.log(), "the export fails")
            assert mark not in wire.rest()
    finally:
        node.tunables = before
        node.stop()
