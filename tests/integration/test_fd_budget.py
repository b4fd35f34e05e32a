"""Tests real nodes at their file descriptor limit."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from respkv.server.limits.fd_budget import CLIENTS_MIN
from tests.support.cluster import TestCluster, running_cluster, wait_until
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
    with node(tmp_path, 200, UNIXSOCKET=path) as cluster, Wire(cluster.port) as wire, ExitStack() as stack:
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
        for _ in range(300):  # more than there are descriptors
            with Wire(cluster.port) as other:
                assert other.rest() == REFUSED
        assert wire("SET key value") == b"OK"


def test_data_files_displace_idle_clients_and_then_writes_are_rejected_without_a_crash(tmp_path: Path) -> None:
    small = {"SEGMENT_BYTES": "64kb", "JOURNAL_SEGMENT_BYTES": "64kb", "JOURNAL_KEEP_BYTES": "1mb"}
    with node(tmp_path, 250, **small) as cluster, ExitStack() as stack, Wire(cluster.port) as wire:
        most = int(wire("CONFIG GET maxclients")[1])
        for _ in range(most - 1):
            stack.enter_context(socket.create_connection((HOST, cluster.port)))
        replies = []
        for number in range(2000):
            replies.append(wire([b"SET", b"key:%d" % number, b"v" * 30_000]))
            if replies[-1] != b"OK":
                break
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
    with node(tmp_path, 300, **options) as cluster, ExitStack() as stack, Wire(cluster.port) as wire:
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
