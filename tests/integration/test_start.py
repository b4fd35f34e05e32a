"""Tests server startup: it imports only what it needs, and its fast flag parser agrees with the full CLI parser."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from respkv.cli import commands, server
from tests.support.cluster import ROOT, free_ports, wait_until
from tests.support.wire import Wire

TELLING = (
    "import atexit, sys; atexit.register(lambda: print(*sys.modules)); from respkv.cli import main; sys.exit(main())"
)
OF_OTHERS = {
    "cyclopts", "respkv.cli.commands", "respkv.cli.status", "respkv.admin.client",  # interactive commands
    "prometheus_client", "wsgiref", "http", "email", "respkv.server.metrics.prometheus",  # the metrics endpoint
    "tomlkit", "respkv.config.rewrite",  # CONFIG REWRITE
    "multiprocessing", "hypothesis", "pytest", "unittest",
}  # fmt: skip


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
    flags = server.plain_flags(words)
    assert (flags is not None) == plain
    assert flags is None or [flags] == understood
