"""Tests the Sentinel port of a real node, and its options."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

import respkv
from respkv.config import ConfigError, load
from tests.support.cluster import ROOT, START_S, environment, wait_until
from tests.support.running import embedded_server
from tests.support.wire import HOST, Wire

LOGIN = "AUTH watcher sentinel-secret"
MASTER = "SENTINEL GET-MASTER-ADDR-BY-NAME jobs"


@pytest.fixture(scope="module")
def server() -> Iterator[respkv.Server]:
    credentials = {"sentinel_username": "watcher", "sentinel_password": "sentinel-secret", "requirepass": "data-secret"}
    with embedded_server(sentinel_port=True, sentinel_master_name="jobs", **credentials) as server:
        with Wire(server.sentinel_port) as wire:
            wire(LOGIN)
            wait_until(lambda: wire(MASTER), "the node names a master")
        yield server
        assert "Traceback" not in (server.directory / "respkv.log").read_text()


@pytest.fixture
def wire(server: respkv.Server) -> Iterator[Wire]:
    with Wire(server.sentinel_port) as wire:
        assert wire(LOGIN) == b"OK"
        yield wire


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_finds_an_embedded_server(server: respkv.Server, protocol: int) -> None:
    login = {"username": "watcher", "password": "sentinel-secret", "protocol": protocol}
    sentinel = redis.Sentinel([(HOST, server.sentinel_port)], sentinel_kwargs=login)
    assert sentinel.discover_master("jobs") == (HOST, server.port)
    with sentinel.master_for("jobs", password="data-secret", protocol=protocol) as client:
        assert client.set("key", "value")
    with sentinel.slave_for("jobs", password="data-secret", protocol=protocol) as client:
        assert client.get("key") == b"value"
    sentinel.sentinels[0].close()


def test_a_pipeline_larger_than_the_socket_buffers_gets_all_replies_in_order(wire: Wire) -> None:
    texts = [b"%4000d" % number for number in range(2000)]
    with ThreadPoolExecutor(1) as pool:
        sent = pool.submit(wire.send, *([b"PING", text] for text in texts), "QUIT", "PING")
        assert [wire.reply() for _ in texts] == texts
        sent.result()
    assert wire.reply() == b"OK"
    assert wire.rest() == b""


def test_the_port_is_off_by_default_and_must_differ_from_the_others() -> None:
    assert load(environ={}).sentinel_port == 0
    with pytest.raises(ConfigError, match="sentinel-port: 6379 is already the port"):
        load(environ={}, flags={"sentinel-port": "6379"})


def init_cluster(directory: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "respkv", "cluster", str(directory), "--init-only", *flags]
    return subprocess.run(command, capture_output=True, text=True, timeout=START_S, cwd=ROOT, env=environment({}))


@pytest.mark.slow
def test_respkv_cluster_gives_each_node_a_sentinel_port(tmp_path: Path) -> None:
    refused = init_cluster(tmp_path, "--sentinel-port", "7999")
    assert "node n1 already uses port 8001" in refused.stderr
    assert not list(tmp_path.iterdir())
    assert init_cluster(tmp_path, "--sentinel-port", "26379").returncode == 0
    (tmp_path / "node-1/respkv.toml").unlink()
    assert "--sentinel-port is ignored" in init_cluster(tmp_path, "--sentinel-port", "5000").stderr
    ports = [load(file, {}).sentinel_port for file in sorted(tmp_path.glob("node-*/respkv.toml"))]
    assert ports == [26379, 26380, 26381]
