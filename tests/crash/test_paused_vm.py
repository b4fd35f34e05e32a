"""Tests nodes whose virtual machine is paused, which also stops its clocks."""

from __future__ import annotations

import select
import time
from contextlib import closing
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.crash.harness.inject import Injector
from tests.crash.harness.network import Mesh
from tests.support.cluster import SHORT_TRANSFER_BACKOFF, running_cluster

FROZEN_S = 1.5  # long enough for another node to become leader
LATE_S = 0.2  # how long after the client's request the messages of its peers reach the node


@pytest.mark.sample(1)
@pytest.mark.parametrize("has_lease", [False, True], ids=["default, peers late", "lease, peers on time"])
def test_a_leader_serves_no_stale_read_after_its_vm_was_paused(tmp_path: Path, has_lease: bool) -> None:
    """By its own clocks no time has passed. With a lease it depends on handling the new leader's messages first."""
    options = {"tunables": Tunables(**SHORT_TRANSFER_BACKOFF)} | ({"READ_MODE": "lease"} if has_lease else {})
    with (
        running_cluster(tmp_path / "cluster", shards=1, start=False, **options) as cluster,
        closing(Mesh(cluster.nodes)) as mesh,
    ):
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
                for node in cluster.nodes:
                    if node is not leader and not has_lease:
                        mesh.cut(node, leader)
                assert other.call("SET", "x", value, timeout_s=60) == b"OK"
                time.sleep(max(0.0, frozen_at + FROZEN_S - time.monotonic()))
                client.sendall(b"GET x\r\n")
                injectors[leader.name].freeze_clocks(int((time.monotonic() - frozen_at) * 1000))
                leader.thaw()
                select.select([client], [], [], LATE_S)
                mesh.heal()
                assert client.recv(100) == b"$1\r\n" + value + b"\r\n"
            cluster.wait_ready()
