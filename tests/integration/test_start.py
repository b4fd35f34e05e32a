"""The server and the tools import only what they need, and the plain flag parser agrees with the full one."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from respkv import Server
from respkv.cli import commands, export, server
from respkv.cli.flags import plain_flags
from respkv.cli.shell import command as shell
from respkv.cli.shell.options import plain_request
from tests.support.cluster import ROOT, free_ports, wait_until
from tests.support.wire import Wire

TELLING = (
    "import atexit, sys; atexit.register(lambda: print(*sys.modules)); from respkv.cli import main; sys.exit(main())"
)
OF_OTHERS = {
    "cyclopts", "respkv.cli.commands", "respkv.cli.status", "respkv.admin.client",  # interactive commands
    "prometheus_client", "wsgiref", "http", "email", "respkv.server.metrics.prometheus",  # the metrics endpoint
    "tomlkit", "respkv.config.rewrite",  # CONFIG REWRITE
    "rich", "pygments", "cryptography",  # optional in structlog and PySyncObj
    "multiprocessing", "hypothesis", "pytest", "unittest",
}  # fmt: skip


OF_NODES = ("respkv.node", "respkv.server", "uvloop")
OF_ENGINES = ("respkv.commands", "respkv.storage", "structlog", "asyncio", "numpy")
OF_PARSER = ("cyclopts", "rich", "msgspec", "concurrent", "logging")
OF_RARE_USE = ("tomllib", "fractions", "shutil", "subprocess")


@pytest.mark.parametrize(
    ("words", "unwanted"),
    [
        ("--version", OF_NODES + OF_ENGINES + OF_PARSER),
        ("shell --url {url} -n 1 PING", OF_NODES + OF_ENGINES + OF_PARSER + OF_RARE_USE),
        ("shell --url {url} --pipe", OF_NODES + OF_ENGINES + OF_PARSER),
        ("health --url {url}", (*OF_NODES, *OF_ENGINES, "rich", "msgspec")),
        ("status --url {url} --json", (*OF_NODES, *OF_ENGINES, "rich")),
        ("--help", OF_NODES + OF_ENGINES),
        ("import {dump} --url {url}", (*OF_NODES, "respkv.shard.state", "pysyncobj", "structlog", "asyncio", "rich")),
        (
            "export --url {url}",
            (
                *OF_NODES,
                "cyclopts",
                "rich",
                "respkv.commands",
                "respkv.shard.state",
                "pysyncobj",
                "respkv.admin.backup.restoring",
                "respkv.admin.transfer.target",
            ),
        ),
    ],
)
def test_a_short_command_imports_no_heavy_module(
    words: str, unwanted: tuple[str, ...], url: str, tmp_path: Path
) -> None:
    (dump := tmp_path / "empty.rdb").write_bytes(b"REDIS0010\xff" + bytes(8))
    command = [sys.executable, "-c", TELLING, *words.format(url=url, dump=dump).split()]
    done = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    modules = done.stdout.decode(errors="replace").splitlines()[-1].split()
    assert "respkv.cli" in modules
    assert [name for name in modules if name in unwanted] == []


def test_a_restore_imports_no_state_machine(tmp_path: Path) -> None:
    command = [sys.executable, "-c", TELLING, "restore", str(tmp_path), "--to", str(tmp_path / "dump.rdb")]
    modules = set(subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.split())
    assert "respkv.admin.backup.restoring" in modules
    assert modules.isdisjoint((*OF_NODES, "respkv.shard.state", "rich"))


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with Server() as node:
        yield node.url


def test_server_startup_imports_no_optional_modules(tmp_path: Path) -> None:
    port = free_ports(1)
    command = [sys.executable, "-c", TELLING, "server", "--dir", str(tmp_path), "--port", str(port)]
    environ = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as node:
        try:
            with wait_until(lambda: Wire(port)) as wire:
                assert wire("SET key value") == b"OK"
        finally:
            node.terminate()
        modules = set(node.communicate()[0].split())
    assert "respkv.node.node" in modules
    assert modules & OF_OTHERS == set()


@pytest.mark.parametrize(
    ("words", "plain"),
    [
        ([], True),
        (["--port", "1", "--config", "a b", "--cluster-nodes=n1=h:1", "--requirepass="], True),
        (["--requirepass", "", "--requirepass2", "x"], False),
        (["--requirepass=-x"], True),
        (["--requirepass", "-5"], False),
        (["--bind", "-::1"], False),
        (["--log_level", "info"], False),
        (["--port", "1", "--port", "2"], False),
        (["--port"], False),
        (["extra"], False),
        (["--port", "1", "--help"], False),
        (["--requirepass", "--version"], False),
        (["--", "--port", "1"], False),
    ],
)
def test_the_fast_flag_parser_agrees_with_the_full_parser(
    words: list[str], plain: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    understood: list[Mapping[str, str]] = []
    monkeypatch.setattr(server, "run", lambda flags: understood.append(flags) or 0)
    commands.run(["server", *words])
    flags = plain_flags(words, server.known_flags())
    assert (flags is not None) == plain
    assert flags is None or [flags] == understood


@pytest.mark.parametrize("variable", [None, "", "other:7001"])
@pytest.mark.parametrize(
    ("line", "plain"),
    [
        ("", True),
        ("--url h:1 -n 2 -x --raw SET k -1 --help --version", True),
        ("--url=h:1 --database=02 --no-raw -- --url -- [1] ''", True),
        ("--url= --cert a --key b --cacert=c --sni d --pipe", True),
        ("--scan --pattern=-a*", True),
        ("--scan --pattern -a*", False),
        ("-n=1", False),
        ("-n -1", False),
        ("-n 0x1", False),
        ("-n 1 --database 2", False),
        ("--raw --no-raw", False),
        ("--raw=false", False),
        ("--url a --url b", False),
        ("--url -- PING", False),
        ("--help", False),
    ],
)
def test_the_shell_parses_plain_options_as_the_full_parser_does(
    line: str, plain: bool, variable: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    understood: list[object] = []
    monkeypatch.setattr(shell, "run", lambda request: understood.append(request) or 0)
    if variable is not None:
        monkeypatch.setenv("RESPKVCLI_URL", variable)
    commands.run(["shell", *shlex.split(line)])
    request = plain_request(shlex.split(line))
    assert (request is not None) == plain
    assert request is None or [request] == understood


@pytest.mark.parametrize("variable", [None, "", "other:7001"])
@pytest.mark.parametrize(
    ("line", "plain"),
    [
        ("", True),
        ("'a b.rdb' --url h:1 --replace --allow-incomplete", True),
        ("[1] --url= --cert a --key b --cacert=c --sni d", True),
        ("--url h:1 a.rdb", True),
        ("--url a.rdb", True),
        ("--users a.rdb", True),
        ("--users a.rdb --replace", False),
        ("a.rdb b.rdb", False),
        ("- --users", False),
        ("--users=false", False),
        ("a.rdb --help", False),
    ],
)
def test_the_export_parses_plain_options_as_the_full_parser_does(
    line: str, plain: bool, variable: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    understood: list[object] = []
    monkeypatch.setattr(export, "run", lambda request: understood.append(request) or 0)
    if variable is not None:
        monkeypatch.setenv("RESPKVCLI_URL", variable)
    commands.run(["export", *shlex.split(line)])
    request = export.plain_request(shlex.split(line))
    assert (request is not None) == plain
    assert request is None or [request] == understood
