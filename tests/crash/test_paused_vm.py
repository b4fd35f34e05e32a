"""Tests nodes whose virtual machine is paused, which also stops its clocks."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from respkv.tunables import Tunables
from tests.crash.harness.inject import Injector
from tests.support.cluster import SHORT_TRANSFER_BACKOFF, running_cluster

FROZEN_S = 1.5  # long enough for another node to become leader


@pytest.mark.sample(1)
@pytest.mark.parametrize("read_mode", ["lease", "readindex"])
def test_a_leader_serves_no_stale_read_after_its_vm_was_paused(tmp_path: Path, read_mode: str) -> None:
    """By its own clocks the lease is still valid. Messages from the new leader must be handled before client reads."""
    options = {"tunables": Tunables(**SHORT_TRANSFER_BACKOFF), "READ_MODE": read_mode}
    with running_cluster(tmp_path / "cluster", shards=1, start=False, **options) as cluster:
        injectors = {node.name: Injector(node) for node in cluster.nodes}
        cluster.start()
        for value in (b"1", b"2"):
            cluster.wait_preferred_leaders()
            leader = cluster.leader(0)
            other = next(node for node in cluster.nodes if node is not leader)
            with leader.connect() as client:
                client.sendall(b"PING\r\n")
                assert client.recv(100) == b"+PONG\r\n"
                frozen_at = time.monotonic()
                leader.freeze()
                assert other.call("SET", "x", value, timeout_s=60) == b"OK"
                time.sleep(max(0.0, frozen_at + FROZEN_S - time.monotonic()))
                client.sendall(b"GET x\r\n")
                injectors[leader.name].freeze_clocks(int((time.monotonic() - frozen_at) * 1000))
                leader.thaw()
                assert client.recv(100) == b"$1\r\n" + value + b"\r\n"
            cluster.wait_ready()
