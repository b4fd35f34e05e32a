"""Imports from a redis-server that requires client certificates from a CA of its own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import respkv
from respkv.admin.client import Address, Client
from tests.support.certificates import Authority
from tests.support.cluster import ROOT, START_S, environment, free_ports, running_redis
from tests.support.running import embedded_server


@pytest.fixture
def server() -> Iterator[respkv.Server]:
    """Unlike `respkv_server`, it does not use CPU until all tests have run."""
    with embedded_server() as started:
        yield started


def test_the_source_flags_present_a_certificate_to_redis(tmp_path: Path, server: respkv.Server) -> None:
    authority, tls_port = Authority(tmp_path), free_ports(1)
    certificate, key = authority.issue("redis")
    options = ("--tls-port", tls_port, "--tls-cert-file", certificate, "--tls-key-file", key)
    with running_redis(tmp_path, *map(str, options), "--tls-ca-cert-file", str(authority.file)) as port:
        with Client(Address("127.0.0.1", port)) as source:
            source.call("SET", "key", "value")
        command = [sys.executable, "-m", "respkv", "import", f"rediss://localhost:{tls_port}", "--once"]

        def run(*flags: str) -> subprocess.CompletedProcess[str]:
            words = [*command, "--url", str(server.address), *flags]
            return subprocess.run(words, env=environment({}), cwd=ROOT, capture_output=True, text=True, timeout=START_S)

        refused = run("--cacert", str(authority.file))
        assert (refused.returncode, "requires a client certificate" in refused.stderr) == (1, True), refused
        assert run(*authority.tool_flags(prefix="--source-")).returncode == 0
    with Client(server.address) as target:
        assert target.call("GET", "key") == b"value"
