"""Tests the Sentinel port of a single node: its options, authentication and limits."""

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
from respkv.server.sentinel.commands import SUBSCRIPTIONS_MAX
from tests.support.cluster import ROOT, START_S, environment, wait_until
from tests.support.running import HOST, Wire, embedded_server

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


def test_the_sentinel_port_and_the_data_port_accept_only_their_own_credentials(server: respkv.Server) -> None:
    with Wire(server.sentinel_port) as wire:
        for login in ("AUTH data-secret", "AUTH sentinel-secret", "AUTH watcher wrong", "HELLO 3 AUTH watcher wrong"):
            assert str(wire(login)).startswith("WRONGPASS")
        for command in (MASTER, "SUBSCRIBE +switch-master", "INFO", "HELLO 3"):
            assert str(wire(command)).startswith("NOAUTH")
    with Wire(server.port) as wire:
        assert str(wire(LOGIN)).startswith("WRONGPASS")


def test_the_sentinel_port_gives_no_access_to_keys_or_application_messages(server: respkv.Server, wire: Wire) -> None:
    assert str(wire("GET key")).startswith("ERR unknown command 'GET'")
    assert wire("PSUBSCRIBE *") == [b"psubscribe", b"*", 1]
    with server.client() as client:
        assert client.publish("+switch-master", "text") == 0
    assert wire("PING") == [b"pong", b""]


def test_the_options_that_libraries_set_on_every_connection_are_accepted(wire: Wire) -> None:
    wire("HELLO 3")
    for option in ("TRACKING ON OPTIN", "TRACKING ON BCAST PREFIX a", "NO-TOUCH ON", "NO-EVICT ON"):
        assert wire(f"CLIENT {option}") == b"OK"


def test_a_pipeline_larger_than_the_socket_buffers_gets_all_replies_in_order(wire: Wire) -> None:
    texts = [b"%4000d" % number for number in range(2000)]
    with ThreadPoolExecutor(1) as pool:
        sent = pool.submit(wire.send, *([b"PING", text] for text in texts), "QUIT", "PING")
        assert [wire.reply() for _ in texts] == texts
        sent.result()
    assert wire.reply() == b"OK"
    assert wire.rest() == b""


@pytest.mark.parametrize(
    "request_bytes",
    [b"*129\r\n", b"*1\r\n$5000\r\n", b"*9\r\n" + b"$4000\r\n%b\r\n" % bytes(4000) * 4 + b"$4000\r\n", b"*1\r\n:1\r\n"],
    ids=["many arguments", "large argument", "large command", "malformed"],
)
def test_an_oversized_or_malformed_request_closes_the_connection(wire: Wire, request_bytes: bytes) -> None:
    wire.socket.sendall(b"PING\r\n" + request_bytes)
    assert wire.rest().startswith(b"+PONG\r\n-ERR Protocol error")


def test_an_oversized_inline_command_closes_the_connection(wire: Wire) -> None:
    wire.socket.sendall(b"PING " + b"x" * (16 << 10))
    assert wire.rest() == b"-ERR Protocol error: too big inline request\r\n"


def test_subscriptions_are_limited(wire: Wire) -> None:
    assert "at most 256 bytes" in str(wire("PSUBSCRIBE " + "*" * 257))
    for count in range(1, SUBSCRIPTIONS_MAX + 1):
        assert wire(f"SUBSCRIBE {count}") == [b"subscribe", b"%d" % count, count]
    assert "at most 64 subscriptions" in str(wire("PSUBSCRIBE *"))
    assert wire("SUBSCRIBE 1") == [b"subscribe", b"1", SUBSCRIPTIONS_MAX]


def test_maxclients_limits_sentinel_clients_separately(server: respkv.Server, wire: Wire) -> None:
    with server.client() as client:
        before = client.config_get("maxclients")["maxclients"]
        client.config_set("maxclients", 1)
        try:
            with Wire(server.sentinel_port) as surplus:
                assert surplus.rest() == b"-ERR max number of clients reached\r\n"
            assert wire("PING") == b"PONG"
        finally:
            client.config_set("maxclients", before)


def test_the_announced_address_of_the_node_is_used(server: respkv.Server, wire: Wire) -> None:
    with server.client() as client:
        client.config_set("cluster-announce-ip", "127.0.0.9")
        try:
            assert wire(MASTER) == [b"127.0.0.9", b"%d" % server.port]
        finally:
            client.config_set("cluster-announce-ip", "")


def test_the_port_is_off_by_default_and_must_differ_from_the_others() -> None:
    assert load(environ={}).sentinel_port == 0
    with pytest.raises(ConfigError, match="sentinel-port: 6379 is already the port"):
        load(environ={}, flags={"sentinel-port": "6379"})


def init_cluster(directory: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "respkv", "cluster", str(directory), "--init-only", *flags]
    return subprocess.run(command, capture_output=True, text=True, timeout=START_S, cwd=ROOT, env=environment({}))


def test_respkv_cluster_gives_each_node_a_sentinel_port(tmp_path: Path) -> None:
    refused = init_cluster(tmp_path, "--sentinel-port", "7999")
    assert "node n1 already uses port 8001" in refused.stderr
    assert not list(tmp_path.iterdir())
    assert init_cluster(tmp_path, "--sentinel-port", "26379").returncode == 0
    (tmp_path / "node-1/respkv.toml").unlink()
    assert "--sentinel-port is ignored" in init_cluster(tmp_path, "--sentinel-port", "5000").stderr
    ports = [load(file, {}).sentinel_port for file in sorted(tmp_path.glob("node-*/respkv.toml"))]
    assert ports == [26379, 26380, 26381]
