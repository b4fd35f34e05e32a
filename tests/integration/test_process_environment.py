"""Tests unusual process environments: closed standard streams, resource limits and permissive umasks."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from respkv import Server
from respkv.cli import main
from respkv.cli.supervisor import node_environment
from respkv.config import ConfigError
from respkv.fileio.disk import Disk
from respkv.system.threads import THREADS, check_threads
from tests.support.cluster import ROOT, free_ports, running_cluster
from tests.support.wire import Wire

pytestmark = pytest.mark.slow

ENVIRONMENT = {key: value for key, value in os.environ.items() if key != "PYTHONUNBUFFERED"} | {"PYTHONPATH": str(ROOT)}
ALL_CLOSED = "<&- >&- 2>&-"


def in_shell(redirections: str, *command: str, before: str = "") -> list[str]:
    return ["sh", "-c", f'{before} exec "$@" {redirections}', "sh", *command]


@contextmanager
def node(directory: Path, redirections: str = "", before: str = "", **options: str) -> Iterator[tuple[int, int]]:
    """Runs a node, yields its pid and port, and asserts that it shuts down cleanly."""
    with running_cluster(directory, nodes=1, shards=1, start=False, **options) as cluster:
        cluster["n1"].prefix = in_shell(redirections, before=before)
        cluster.start()
        yield cluster["n1"].pid, cluster["n1"].port
        cluster.stop()


@pytest.mark.sample(1)
@pytest.mark.parametrize("redirections", ["<&-", "2>&-", ALL_CLOSED])
def test_a_node_runs_without_standard_streams(tmp_path: Path, redirections: str) -> None:
    log = {} if redirections == "2>&-" else {"LOG_FILE": str(tmp_path / "log")}
    with node(tmp_path / "data", redirections, **log) as (pid, port):
        with Wire(port) as wire:
            assert wire("SET key value") == b"OK"
        for number, closed in enumerate(("<&-", " >&-", "2>&-")):
            if closed in redirections:
                assert str(Path(f"/proc/{pid}/fd/{number}").readlink()) == os.devnull
        assert len(list(Path(f"/proc/{pid}/task").iterdir())) <= 1 + THREADS


@pytest.mark.parametrize(
    ("redirections", "status", "output"),
    [
        (">&-", 0, ""),
        (ALL_CLOSED, 0, ""),
        (">/dev/full", 1, "respkv: standard output: No space left on device\n"),
    ],
)
def test_the_exit_status_is_correct_when_stdout_is_closed_or_full(redirections: str, status: int, output: str) -> None:
    command = in_shell(redirections, sys.executable, "-m", "respkv", "keyslot", "key")
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (status, output)


def test_a_fatal_error_exits_even_if_stderr_is_a_broken_pipe() -> None:
    fail = "from respkv.reporting import log; from respkv.node import node; log.setup(); "
    fail += "node.Node.fatal(None, OSError('a failed sync'))"
    script = f"import os\ntry:\n    {fail}\nfinally:\n    os._exit(7)  # a node would go on here\n"
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as broken:
        assert subprocess.run([sys.executable, "-c", script], env=ENVIRONMENT, stderr=broken).returncode == 1


def test_a_low_thread_limit_gives_a_one_line_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    check_threads()
    started: list[threading.Thread] = []
    start = threading.Thread.start

    def start_few(thread: threading.Thread) -> None:
        if len(started) == THREADS - 1:
            raise RuntimeError("can't start new thread")
        start(thread)
        started.append(thread)

    monkeypatch.setattr(threading.Thread, "start", start_few)
    with pytest.raises(
        ConfigError, match="ulimit -u: cannot start another thread, and a node needs 7: raise this limit"
    ):
        check_threads()
    assert len(started) == THREADS - 1
    assert not any(thread.is_alive() for thread in started)
    started.clear()
    assert main(["server", "--dir", str(tmp_path / "data"), "--log-file", str(tmp_path / "log")]) == 2
    output = capsys.readouterr().err
    assert output.startswith("respkv: ulimit -u: ")
    assert output.count("\n") == 1


@pytest.mark.sample(1)
@pytest.mark.parametrize(("umask", "log"), [("000", 0o664), ("027", 0o640)])
def test_data_is_private_whatever_the_umask(tmp_path: Path, umask: str, log: int) -> None:
    there = tmp_path / "there"
    there.mkdir()
    there.chmod(0o777)
    file = there / "log"
    with node(tmp_path / "config", before=f"umask {umask};", DIR=str(there / "new" / "data"), LOG_FILE=str(file)):
        found = [path for path in there.rglob("*") if not path.is_socket()]
        assert {path.stat().st_mode & 0o777 for path in found if path.is_dir()} == {0o700}
        assert {path.stat().st_mode & 0o777 for path in found if path.suffix == ".data"} == {0o600}
        assert not [path for path in found if path.stat().st_mode & 0o002]
        assert there / "new" / "data" / "respkv.pid" in found
        assert file.stat().st_mode & 0o777 == log
    assert there.stat().st_mode & 0o777 == 0o777


def test_the_directories_of_a_cluster_and_of_an_embedded_server_are_private(tmp_path: Path) -> None:
    umask = os.umask(0)
    try:
        assert main(["cluster", str(tmp_path / "cluster"), "--init-only"]) == 0
        Server(tmp_path / "embedded").stop()
    finally:
        os.umask(umask)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*") if path.is_dir()} == {0o700}


def test_exceeding_the_file_size_limit_names_the_limit_and_the_file(tmp_path: Path) -> None:
    server = (sys.executable, "-m", "respkv", "server", "--dir", str(tmp_path / "data"), "--port", str(free_ports(1)))
    command = in_shell("", *server, "--log-format", "json", before="ulimit -f 1000;")
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stderr.count("\n") == 1
    assert "File too large (ulimit -f allows " in done.stderr
    assert str(tmp_path / "data" / "journal") in done.stderr


@pytest.mark.parametrize("call", ["write", "truncate", "allocate"])
def test_disk_errors_name_the_file(tmp_path: Path, call: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"x")
    with file.open("rb") as opened, pytest.raises(OSError, match=str(file)) as raised:
        getattr(Disk(), call)(opened.fileno(), *((b"y", 0) if call == "write" else (5,)))
    assert raised.value.filename == str(file)


def test_cluster_nodes_inherit_only_settings_that_they_can_share(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = {
        "RESPKV_CLUSTER_FOLLOW_CLIENTS": "no",
        "RESPKV_CLUSTER_PREFERRED_ENDPOINT_TYPE": "hostname",
        "RESPKV_CLUSTER_TIMEOUT_MS": "100",
        "RESPKV_REQUIREPASS": "secret",
        "RESPKV_TLS_CERT_FILE": "cert.pem",
        "RESPKV_PORT_OF_SOMEBODY_ELSE": "1",
    }
    own = ["DIR", "NODE", "BIND", "PORT", "CLUSTER_PORT", "PEER_PORT", "METRICS_PORT", "TLS_PORT", "TLS_CLUSTER_PORT"]
    own += ["UNIXSOCKET", "LOG_FILE", "CLUSTER_ANNOUNCE_PORT", "CONFIG"]
    own += ["CLUSTER_ID", "CLUSTER_SECRET", "CLUSTER_SHARDS", "CLUSTER_REPLICAS", "CLUSTER_NODES"]
    for name, value in (shared | {f"RESPKV_{name}": "1" for name in own}).items():
        monkeypatch.setenv(name, value)
    found = {name: value for name, value in node_environment().items() if name.startswith("RESPKV_")}
    assert found == shared
