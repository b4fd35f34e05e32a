"""A node that takes long to load its data logs its progress, and is not taken for a failed one."""

from __future__ import annotations

import http.client
import os
from contextlib import closing
from pathlib import Path
from select import select
from socket import socket
from subprocess import Popen
from unittest.mock import Mock

import pytest

import respkv
from respkv import embedded
from respkv.constants.tunables import TUNABLES_VARIABLE, Tunables
from tests.support.clock import ManualTime
from tests.support.cluster import REPLY_S, ROOT, START_S, free_ports, running_cluster, wait_until

pytestmark = pytest.mark.slow

SLOW_STORE = """
import os, time
from respkv.shard.replica.store import ReplicaStore

def open_slowly(store, open_store=ReplicaStore.open):
    {wait}
    return open_store(store)

ReplicaStore.open = open_slowly
"""


def path_with_slow_store(directory: Path, wait: str) -> str:
    """Returns a PYTHONPATH with which a node executes the statement `wait` before it opens each store."""
    (directory / "sitecustomize.py").write_text(SLOW_STORE.format(wait=wait))
    return os.pathsep.join(map(str, (directory, ROOT)))


def get(port: int, path: str) -> tuple[int, str]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=REPLY_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode().strip()


def test_a_loading_node_is_alive_but_not_ready(tmp_path: Path) -> None:
    port, loaded, step = free_ports(1), tmp_path / "loaded", "loading shard 1 (2 of 2)"
    wait = f"while store.path.name == 'shard-1' and not os.path.exists({str(loaded)!r}): time.sleep(0.02)"
    tunables = Tunables(start_progress_s=0.1, wait_for_members_s=0.0)
    with running_cluster(tmp_path / "cluster", 1, 2, start=False, tunables=tunables, METRICS_PORT=str(port)) as cluster:
        [node] = cluster.nodes
        node.variables["PYTHONPATH"] = path_with_slow_store(tmp_path, wait)
        node.start()
        wait_until(lambda: step in node.log(), "the node logs its progress")
        assert get(port, "/healthz") == (200, "ok")
        assert get(port, "/readyz") == get(port, "/metrics") == (503, f"starting: {step}")
        loaded.touch()
        wait_until(lambda: get(port, "/readyz") == (200, "ok"), "the node is ready")
        assert "respkv_" in get(port, "/metrics")[1]


def test_a_node_logs_what_it_waits_for_after_loading(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, start=False, tunables=Tunables(start_progress_s=0.1)) as cluster:
        node = cluster["n1"]
        node.start()
        wait_until(lambda: "step='cut off from the majority of shard 0" in node.log(), "the node logs its progress")


def test_an_embedded_server_may_load_for_longer_than_its_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded, time, wait_until_started = tmp_path / "loaded", ManualTime(), embedded._wait_until_started

    def wait_on_manual_time(process: Popen[bytes], channel: socket, timeout_s: float) -> bool:
        """Lets each of the node's reports take most of the timeout, and ends the loading after several."""
        began_at, log = time.now, tmp_path / "data" / embedded.LOG

        def receive(size_bytes: int) -> bytes:
            assert select([channel], [], [], START_S)[0], "the node reports nothing"
            time.advance(0.6 * timeout_s)
            if time.now > began_at + 2 * timeout_s and "loading shard 0 (1 of 1)" in log.read_text():
                loaded.touch()
            return channel.recv(size_bytes)

        return wait_until_started(process, Mock(recv=receive), timeout_s, time.clock)

    wait = f"while not os.path.exists({str(loaded)!r}): time.sleep(0.02)"
    monkeypatch.setattr(embedded, "_wait_until_started", wait_on_manual_time)
    monkeypatch.setenv(TUNABLES_VARIABLE, '{"start_progress_s": 0.05}')
    monkeypatch.setenv("PYTHONPATH", path_with_slow_store(tmp_path, wait))
    with respkv.Server(tmp_path / "data") as server, server.client() as client:
        assert client.ping()
