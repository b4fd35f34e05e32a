"""Tests the harness that starts real nodes."""

from __future__ import annotations

import socket

import pytest

from tests.support.cluster import running_cluster

pytestmark = pytest.mark.slow

LATE_UNIX_SOCKET = """
import asyncio, runpy
from respkv.node import listeners

async def listen_late(*args, listen=listeners.listen_unix):
    await asyncio.sleep(1)
    return await listen(*args)

listeners.listen_unix = listen_late
runpy.run_module("respkv", run_name="__main__")
"""


def test_a_started_cluster_has_opened_all_its_listeners(tmp_path):
    path = str(tmp_path / "socket")
    (tmp_path / "late_unix_socket.py").write_text(LATE_UNIX_SOCKET)
    with running_cluster(tmp_path / "data", nodes=1, shards=1, start=False, UNIXSOCKET=path) as cluster:
        cluster["n1"].launcher, cluster["n1"].variables = "late_unix_socket", {"PYTHONPATH": str(tmp_path)}
        cluster.start()
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(path)
            client.sendall(b"PING\r\n")
            assert client.recv(7) == b"+PONG\r\n"
