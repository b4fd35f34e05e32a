"""`respkv server --check-config`: it agrees with a start, works beside running nodes, and changes nothing."""

from __future__ import annotations

import json
import os
import shutil
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from respkv.config import load
from respkv.node import start_check
from tests.support.cluster import START_S, NodeProcess, free_ports, running_cluster, wait_until
from tests.support.supervisor import Start, connect
from tests.support.wire import HOST

pytestmark = pytest.mark.slow

CHECK = "--check-config"
SECRET = "5f" * 32


def snapshot(directory: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.lstat().st_ino, path.lstat().st_ctime_ns) for path in (directory, *directory.rglob("*"))}


class Outcome:
    """The result of a `respkv server` that ends by itself. `events` are its logged warnings and errors."""

    def __init__(self, scratch: Path, *arguments: str) -> None:
        node = NodeProcess(scratch, "", 0, {"LOG_FORMAT": "json"})
        node.log_file.unlink(missing_ok=True)
        node.arguments = list(arguments)
        node.start()
        assert node.process is not None
        try:
            self.status = node.process.wait(START_S)
        finally:
            node.kill()
        self.text = node.log()
        self.events = warnings_in(self.text)
        self.errors = [line for line in self.text.splitlines() if line.startswith("respkv: ")]


def warnings_in(log: str) -> list[dict[str, object]]:
    events = [json.loads(line) | {"timestamp": ""} for line in log.splitlines() if line.startswith("{")]
    return [event for event in events if event["level"] != "info"]


Run = Callable[..., Outcome]


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory) -> Run:
    scratch = tmp_path_factory.mktemp("output")
    return lambda *arguments: Outcome(scratch, *arguments)


@pytest.fixture(scope="module")
def used(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a stopped single node that had an ACL file."""
    root = tmp_path_factory.mktemp("used")
    (root / "users.acl").write_text("user app on >password +get\n")
    with running_cluster(root / "data", nodes=1, shards=1, ACLFILE=str(root / "users.acl")) as cluster:
        assert cluster["n1"].call("SET", "key", "value") == b"OK"
        cluster.stop()
    return cluster["n1"].directory


@pytest.fixture
def taken() -> Iterator[int]:
    with socket.create_server((HOST, 0)) as other:
        yield other.getsockname()[1]


def remove_segments(directory: Path) -> None:
    for segment in (directory / "journal").glob("[0-9]*"):
        segment.unlink()


def replace_with_redis_data(directory: Path) -> None:
    shutil.rmtree(directory)
    directory.mkdir()
    (directory / "dump.rdb").write_bytes(b"REDIS0011")


REFUSALS: dict[str, tuple[str, Callable[[Path], object] | None]] = {
    "a start without it would delete its users": ("", None),
    "Address already in use": ("--aclfile {acl} --metrics-port {taken}", None),
    "not 2 shards": ("--cluster-shards 2", None),
    "not expanded": ("--requirepass ${{PASSWORD}}", None),
    "but the engine is": ("--engine {other_engine}", None),
    "holds Redis's data": ("", replace_with_redis_data),
    "the segments are missing": ("--aclfile {acl}", remove_segments),
    "only an empty directory can join": (f"--join 127.0.0.1:1 --cluster-secret {SECRET}", None),
    "has a member n1 at": (f"--cluster-secret {SECRET}", lambda directory: (directory / "forked").touch()),
    "No such file or directory": ("--log-file {data}/none/log", None),
    "unixsocket": ("--aclfile {acl} --unixsocket {acl}", None),
    "File name too long": ("--aclfile {acl} --unixsocket {data}/" + 110 * "s", None),
    "cannot found a cluster": ("--cluster-secret short --cluster-nodes {nodes}", shutil.rmtree),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("reason", REFUSALS)
def test_it_refuses_what_a_start_refuses(reason: str, used: Path, taken: int, server: Run, tmp_path: Path) -> None:
    (flags, prepare), data, port = REFUSALS[reason], tmp_path / "data", free_ports(2)
    shutil.copytree(used, data)
    if prepare is not None:
        prepare(data)
    engine, other_engine = ("bitcask", "rocksdb") if any(used.glob("shard-0/*.data")) else ("rocksdb", "bitcask")
    nodes = f"n1={HOST}:{port},n2={HOST}:{port + 1}"
    flags = flags.format(
        acl=used.parents[1] / "users.acl", taken=taken, data=data, nodes=nodes, other_engine=other_engine
    )
    arguments = ["--dir", str(data), "--port", str(port), *flags.split()]
    arguments += [] if "--engine" in flags else ["--engine", engine]
    before = snapshot(tmp_path)
    checked = server(*arguments, CHECK)
    assert snapshot(tmp_path) == before
    started = server(*arguments)
    assert checked.status == started.status != 0
    assert (checked.errors or checked.events[-1]) == (started.errors or started.events[-1])
    assert reason in checked.text


def test_it_warns_as_a_start_does_and_creates_neither_directory_nor_log(server: Run, tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, "n1", free_ports(1), {"LOG_FORMAT": "json"})
    node.arguments = ["--dir", str(tmp_path / "data"), "--port", str(node.port), "--appendfsync", "no"]
    node.arguments += ["--cluster-secret", "short", "--daemonize", "yes", "--maxclients", "4000000000"]
    checked = server(CHECK, *node.arguments, "--log-file", str(tmp_path / "log"), "--log-level", "error")
    assert (checked.status, list(tmp_path.iterdir())) == (0, [])
    assert checked.text.endswith(f"would start with no data, in {tmp_path / 'data'}\n")
    node.start(founds_cluster=True)
    try:
        wait_until(node.answers)
    finally:
        node.kill()
    expected = [event | {"maxclients": 0} for event in warnings_in(node.log())]  # the start has created data files
    assert [event | {"maxclients": 0} for event in checked.events] == expected
    names = {"config_remark", "reduced_durability", "unsafe_configuration", "maxclients_reduced"}
    assert {event["event"] for event in expected} == names


def test_beside_a_running_node_only_the_ports_of_other_processes_are_refused(
    server: Run, taken: int, tmp_path: Path
) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1) as cluster:
        [node] = cluster.nodes
        node.freeze()
        if os.geteuid() == 0:  # as under systemd, where root checks for the service's user
            for path in (node.directory, node.directory / "respkv.pid"):
                os.chown(path, 1234, 1234)
        before = snapshot(tmp_path)
        checked, refused = server(CHECK, *node.arguments), server(CHECK, *node.arguments, "--metrics-port", str(taken))
        mistyped = server(CHECK, *node.arguments, "--dir", str(tmp_path / "typo"))
        assert snapshot(tmp_path) == before
        node.thaw()
        assert (checked.status, checked.events) == (0, [])
        assert checked.text.endswith(f"would start with the data in {node.directory}\n")
        assert (refused.status, f"metrics-port: {taken} at" in refused.text) == (1, True)
        assert "no node runs" not in refused.text
        assert (mistyped.status, f"no node runs in {tmp_path / 'typo'};" in mistyped.text) == (1, True)
        assert node.call("SET", "key", "value") == b"OK"


@pytest.mark.campaign
def test_it_checks_each_running_process_with_the_edited_file_of_its_machine(
    server: Run, start_supervisor: Start, tmp_path: Path
) -> None:
    port, file = free_ports(3), tmp_path / "data/machine.toml"
    start_supervisor(file.parent, "--processes", "2", "--shared-port", str(port), "--port", str(port + 1))
    wait_until(lambda: connect(port).close() is None)
    generated = (file.parent / "node-2/respkv.toml").read_text()
    file.write_text('appendfsync = "no"\n' + file.read_text())
    checked = server(CHECK, "--config", str(file))
    assert (checked.status, checked.text.count("would start with the data in")) == (0, 2)
    assert [event["event"] for event in checked.events].count("reduced_durability") == 2
    file.write_text(file.read_text().replace("shards = 2", "shards = 3"))
    refused = server(CHECK, "--config", str(file))
    assert (refused.status, refused.text.count("would refuse to start")) == (1, 2)
    assert (file.parent / "node-2/respkv.toml").read_text() == generated
    assert server(CHECK, "--config", str(file.parent / "node-2/respkv.toml")).status == 0


def test_a_file_that_the_user_cannot_read_is_refused(used: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, access = used / "journal/manifest", os.access
    monkeypatch.setattr(os, "access", lambda path, mode: path != file and access(path, mode))  # even for root
    with capture_logs() as events:
        assert start_check.run(load(used / "respkv.toml", {}), None) is None
    assert "chown -R" in events[-1]["error"]


@pytest.mark.campaign
def test_it_warns_of_the_directory_of_another_member(server: Run, tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=2, shards=1) as cluster:
        cluster.stop()
    checked = server(CHECK, *cluster["n1"].arguments, "--dir", str(cluster["n2"].directory))
    assert "belongs to node n2, not to n1" in str(checked.events[0]["reason"])
