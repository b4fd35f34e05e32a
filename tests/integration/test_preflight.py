"""Tests startup checks: each invalid setting gives a one-line error that names the option and its value."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from respkv.admin.client import Address
from respkv.admin.overview import find_warnings, query_node
from respkv.config import ConfigError, load
from respkv.server import preflight
from tests.support.cluster import ROOT, free_ports, running_cluster
from tests.support.wire import HOST


def startup_error(flags: dict[str, str]) -> str:
    with pytest.raises(ConfigError) as refused:
        preflight.check(load(environ={}, flags=flags))
    return str(refused.value)


@pytest.mark.parametrize(
    ("flags", "line"),
    [
        (
            {"rename-command": "a b c"},
            'rename-command: entry 1 must be a command and its new name (or "")',
        ),
        ({"rename-command": "NOSUCH x"}, "rename-command: no such command: NOSUCH"),
        ({"user": "foo bar"}, "user: line:1: Syntax error."),
        ({"user": "a on\nfoo +nosuch"}, "user: line:2: Error in applying operation '+nosuch': Unknown command or"),
        ({"aclfile": "none"}, "aclfile: Error loading ACLs, opening file 'none': No such file or directory"),
        ({"user": "foo on", "aclfile": "none"}, "aclfile: users may be defined in the configuration or in an ACL file"),
        ({"tls-port": "7000"}, "tls-cert-file: is required for TLS"),
        ({"tls-port": "7000", "tls-cert-file": "none"}, "tls-cert-file: none: No such file or directory"),
        (
            {"tls-port": "7000", "tls-cert-file": "junk", "tls-key-file": "none"},
            "tls-key-file: none: No such file or directory",
        ),
        ({"tls-port": "7000", "tls-cert-file": "junk"}, "tls-cert-file: junk cannot be used: "),
        (
            {"tls-port": "7000", "tls-cert-file": "junk", "tls-ciphers": "x"},
            "tls-ciphers: x cannot be used: No cipher can be selected.",
        ),
        ({"unixsocket": "none/socket"}, "unixsocket: none/socket: no such directory"),
        ({"dir": "junk"}, "dir: junk: not a directory"),
        ({"dir": "junk/data"}, "dir: junk/data: not a directory"),
    ],
)
def test_invalid_settings_are_reported_before_any_file_is_created(
    flags: dict[str, str], line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("junk").write_text("junk")
    found = startup_error(flags)
    assert found.startswith(line)
    assert "no change to" not in found
    assert [path.name for path in tmp_path.iterdir()] == ["junk"]


def test_tls_ca_cert_dir_must_exist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """OpenSSL does not check that the directory exists."""
    monkeypatch.setattr("ssl.SSLContext.load_cert_chain", lambda *_: None)
    flags = {"tls-port": "7000", "tls-cert-file": __file__, "tls-ca-cert-dir": str(tmp_path / "none")}
    assert startup_error(flags) == f"tls-ca-cert-dir: {tmp_path / 'none'}: no such directory"


def test_valid_settings_pass(tmp_path: Path) -> None:
    flags = {"dir": str(tmp_path / "new" / "data"), "user": "foo on +get", "rename-command": 'FLUSHALL ""'}
    preflight.check(load(environ={}, flags=flags | {"unixsocket": str(tmp_path / "socket")}))
    assert not list(tmp_path.iterdir())


def server(directory: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    """Runs a `respkv server` that is expected to fail at startup, and returns the finished process."""
    command = [sys.executable, "-m", "respkv", "server", "--dir", str(directory / "data"), *flags]
    environ = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(command, capture_output=True, text=True, timeout=60, cwd=directory, env=environ, check=False)


def test_an_invalid_setting_prints_one_line_and_exits_with_status_2(tmp_path: Path) -> None:
    done = server(tmp_path, "--rename-command", "NOSUCH x")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "respkv: rename-command: no such command: NOSUCH\n"


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--port {free} --bind 300.1.1.1", "bind: 300.1.1.1, port {free}: "),
        ("--port {taken}", "port: {taken} at 127.0.0.1: Address already in use: stop the process that listens there"),
        ("--port {free} --metrics-port {taken}", "metrics-port: {taken} at 127.0.0.1: Address already in use"),
        ("--port {free} --unixsocket data", "unixsocket: data: Address already in use"),
    ],
)
def test_a_bind_failure_logs_the_option_and_exits_with_status_1(flags: str, expected: str, tmp_path: Path) -> None:
    free = free_ports(1)
    with socket.create_server((HOST, 0)) as other:
        taken = other.getsockname()[1]
        ports = ["--cluster-port", str(free + 1000), "--peer-port", str(free + 10_000)]
        done = server(tmp_path, *ports, *flags.format(free=free, taken=taken).split())
    assert done.returncode == 1
    assert "node_cannot_start" in done.stderr
    assert expected.format(free=free, taken=taken) in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_status_repeats_each_unsafe_configuration_of_the_log(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1, CLUSTER_SECRET="short", LOG_FORMAT="json") as cluster:
        [node] = cluster.nodes
        cluster.stop()
        (node.directory / "node-1/journal").mkdir(parents=True)
        if is_root := os.geteuid() == 0:
            os.chown(node.directory, 1234, 1234)
        cluster.start()
        warnings = find_warnings([query_node(Address(HOST, node.port))])
    events = [json.loads(line) for line in node.log().splitlines()]
    reasons = {event["reason"].partition(" Run `")[0] for event in events if event["event"] == "unsafe_configuration"}
    assert len(reasons) == len(warnings) == 2 + is_root
    assert all(any(reason in warning for warning in warnings) for reason in reasons)
