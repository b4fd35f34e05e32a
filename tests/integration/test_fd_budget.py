"""Tests real nodes at their file descriptor limit."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest
import trustme

from respkv.net.pending import RESERVED_CLIENTS
from respkv.server.limits.fd_budget import CLIENTS_MIN, SPARES, allowed
from tests.support.cluster import (
    REPLY_S,
    STABLE_LEADERS,
    TLS_PORT_OFFSET,
    NodeProcess,
    TestCluster,
    free_ports,
    running_cluster,
    wait_until,
)
from tests.support.replies import info
from tests.support.wire import HOST, Wire

pytestmark = pytest.mark.slow

LIMITS = """
import resource, sys
from respkv.server.limits.fd_budget import allowed
resource.setrlimit(resource.RLIMIT_NOFILE, tuple(map(int, sys.argv[1:])))
print(allowed(), *resource.getrlimit(resource.RLIMIT_NOFILE))
"""
REFUSED = b"-ERR max number of clients reached\r\n"
FILES_MAX = 400
IDLE = FILES_MAX + 20


def test_the_soft_descriptor_limit_is_raised_to_the_hard_limit() -> None:
    done = subprocess.run([sys.executable, "-c", LIMITS, "100", "300"], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["300"] * 3


@contextmanager
def node(directory: Path, files_max: int, **options: str) -> Iterator[TestCluster]:
    """Runs one node that is limited to `files_max` descriptors."""
    with running_cluster(directory / "data", nodes=1, shards=1, start=False, **options) as cluster:
        cluster["n1"].prefix = ["sh", "-c", f'ulimit -n {files_max}; exec "$0" "$@"']
        cluster.start()
        yield cluster
        cluster.stop()


def test_maxclients_covers_all_listeners_and_excess_clients_get_an_error(tmp_path: Path) -> None:
    path = str(tmp_path / "socket")
    with (
        node(tmp_path, 256 + RESERVED_CLIENTS, UNIXSOCKET=path) as cluster,
        Wire(cluster.port) as wire,
        ExitStack() as stack,
    ):
        most = int(wire("CONFIG GET maxclients")[1])
        assert CLIENTS_MIN < most < 150

        def clients() -> dict[str, str]:
            return info(wire, "clients")

        assert clients()["maxclients"] == str(most)
        wait_until(lambda: clients()["connected_clients"] == "1")
        for number in range(most - 1):
            if number % 3:
                stack.enter_context(socket.create_connection((HOST, cluster.port + number % 3 // 2 * 1000)))
            else:
                stack.enter_context(socket.socket(socket.AF_UNIX)).connect(path)
        wait_until(lambda: clients()["connected_clients"] == str(most))
        for other in [stack.enter_context(Wire(cluster.port)) for _ in range(300)]:  # more than there are descriptors
            assert other.rest() == REFUSED
        assert wire("SET key value") == b"OK"


def test_data_files_displace_idle_clients_and_then_writes_are_rejected_without_a_crash(tmp_path: Path) -> None:
    small = {"SEGMENT_BYTES": "64kb", "JOURNAL_SEGMENT_BYTES": "64kb", "JOURNAL_KEEP_BYTES": "1mb"}
    with node(tmp_path, 250 + RESERVED_CLIENTS, **small) as cluster, ExitStack() as stack, Wire(cluster.port) as wire:
        most = int(wire("CONFIG GET maxclients")[1])
        for _ in range(most - 1):
            stack.enter_context(socket.create_connection((HOST, cluster.port)))
        replies = []
        for number in range(2000):
            replies.append(wire([b"SET", b"key:%d" % number, b"v" * 30_000]))
            if replies[-1] != b"OK":
                break
            time.sleep(0.02)  # so that these tiny files do not outnumber `SPARES` before the node counts them again
        assert str(replies[-1]).startswith("MISCONF writes are refused: more data files need a higher 'ulimit -n'")
        assert wire("GET key:0") == b"v" * 30_000
        wait_until(lambda: wire("CONFIG GET maxclients") == [b"maxclients", b"%d" % CLIENTS_MIN])
        stack.close()
        cluster.stop()
        cluster.start()
        assert cluster["n1"].call("GET", "key:0") == b"v" * 30_000
        assert cluster["n1"].call("DBSIZE") == len(replies) - 1


def test_rocksdb_files_displace_idle_clients_before_a_compaction_needs_their_descriptors(tmp_path: Path) -> None:
    options = {"ENGINE": "rocksdb", "SEGMENT_BYTES": "1mb", "APPENDFSYNC": "no"}
    with node(tmp_path, 300 + RESERVED_CLIENTS, **options) as cluster, ExitStack() as stack, Wire(cluster.port) as wire:
        for _ in range(int(wire("CONFIG GET maxclients")[1]) - 1):
            stack.enter_context(socket.create_connection((HOST, cluster.port)))
        for number in range(2000):
            if (reply := wire([b"SET", b"key:%d" % number, os.urandom(200_000)])) != b"OK":
                break
        assert str(reply).startswith("MISCONF writes are refused: more data files need a higher 'ulimit -n'")
        wait_until(lambda: b"connected_clients:%d\r" % CLIENTS_MIN in wire("INFO clients"))
        assert wire("DBSIZE") == number
        assert wire("FLUSHALL") == b"OK"
        wait_until(lambda: wire("SET key value") == b"OK")


class Ports:
    """Gives `node` every kind of listener and `FILES_MAX` descriptors. The Sentinel port uses TLS too."""

    def __init__(self, node: NodeProcess, directory: Path) -> None:
        authority, self.client_context = trustme.CA(), ssl.create_default_context()
        authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(directory / "node.pem")
        authority.configure_trust(self.client_context)
        self.metrics = free_ports(2)
        self.sentinel = self.metrics + 1
        self.tls = node.port + TLS_PORT_OFFSET
        self.all = (self.metrics, self.sentinel, self.tls, node.peer_port, node.port, node.cluster_port)
        node.prefix = ["sh", "-c", f'ulimit -n {FILES_MAX}; exec "$0" "$@"']
        node.options |= {
            "BIND": HOST,
            "METRICS_PORT": str(self.metrics),
            "SENTINEL_PORT": str(self.sentinel),
            "TLS_PORT": str(self.tls),
            "TLS_CERT_FILE": str(directory / "node.pem"),
            "TLS_AUTH_CLIENTS": "no",
            "TLS_CLUSTER": "no",
        }

    def connect_tls(self, port: int) -> socket.socket:
        return self.client_context.wrap_socket(socket.create_connection((HOST, port), REPLY_S), server_hostname=HOST)


def open_descriptors(node: NodeProcess) -> int:
    return len(list(Path(f"/proc/{node.pid}/fd").iterdir()))


def get(port: int, path: str) -> bytes:
    with urllib.request.urlopen(f"http://{HOST}:{port}{path}", timeout=REPLY_S) as response:
        return response.read()


def is_alive(port: int) -> bool:
    with socket.create_connection((HOST, port), REPLY_S) as probe:
        return passes_probe(probe)


def passes_probe(connection: socket.socket) -> bool:
    connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
    return connection.recv(100).split()[1:2] == [b"200"]


def test_idle_connections_to_every_port_keep_out_neither_rocksdb_nor_probes_nor_peers(tmp_path: Path) -> None:
    allowed()  # for this process's own connections
    options = {"ENGINE": "rocksdb", "SEGMENT_BYTES": "1mb"} | STABLE_LEADERS
    with running_cluster(tmp_path / "data", nodes=3, shards=1, start=False, **options) as cluster, ExitStack() as stack:
        target, _, peer = cluster.nodes
        ports = Ports(target, tmp_path)
        cluster.start()
        wire = stack.enter_context(Wire(target.port))
        assert wire("PING") == b"PONG"
        peer.kill()
        for port in ports.all:
            for _ in range(IDLE):
                stack.enter_context(socket.create_connection((HOST, port), REPLY_S))
        for port in (ports.metrics, target.port, target.cluster_port):
            assert wait_until(partial(is_alive, port))
        assert open_descriptors(target) < FILES_MAX - SPARES

        peer.start()
        wait_until(lambda: info(wire, "everything")["peers_connected"] == "2", "the peer has connected")
        for number in range(30):  # RocksDB needs several new files
            assert wire([b"SET", b"key:%d" % number, os.urandom(100_000)]) == b"OK"
        assert b"respkv_shard_term" in get(ports.metrics, "/metrics")
        assert "Traceback" not in target.log()


def test_rejected_tls_clients_that_stay_connected_do_not_keep_their_descriptors(tmp_path: Path) -> None:
    allowed()
    with running_cluster(tmp_path / "data", nodes=1, shards=1, start=False) as cluster, ExitStack() as stack:
        [target] = cluster.nodes
        ports = Ports(target, tmp_path)
        cluster.start()
        for port in (ports.tls, ports.sentinel):
            for _ in range(FILES_MAX // 3):
                last = stack.enter_context(ports.connect_tls(port))
            assert last.recv(100) == REFUSED
        assert open_descriptors(target) < FILES_MAX - SPARES

        wait_until(lambda: passes_probe(stack.enter_context(ports.connect_tls(ports.tls))))
        stack.close()
        wait_until(target.answers, "the clients are gone")
        assert "Traceback" not in target.log()
