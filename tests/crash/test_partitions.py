"""Partitions of real links: by proxies (`tests.crash.harness.network.Mesh`), which always work, and in the kernel."""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import warnings
from contextlib import closing
from pathlib import Path

import pytest

from tests.crash.harness.isolated import unavailable_reason
from tests.crash.harness.network import Mesh
from tests.support.cluster import ROOT, START_S, NodeProcess, environment, free_ports

pytestmark = pytest.mark.campaign

KERNEL_S = 400


class ThisProcess(NodeProcess):
    """Makes a `Mesh` attribute the test's own connections to a node."""

    running = True
    pid = os.getpid()


def test_a_cut_is_one_way_and_delivers_buffered_data_after_healing(tmp_path: Path) -> None:
    """Trials rely on this: cutting one direction of a link leaves the other direction working."""
    source, target = ThisProcess(tmp_path, "n1", free_ports(1), {}), NodeProcess(tmp_path, "n2", free_ports(1), {})
    with (
        closing(Mesh([source, target])) as mesh,
        socket.create_server((target.host, int(target.options["PEER_PORT"]))) as listener,
        socket.create_connection((target.host, target.peer_port), START_S) as at_source,
        listener.accept()[0] as at_target,
    ):
        mesh.cut(source, target)
        at_source.sendall(b"buffered")
        at_target.sendall(b"delivered")
        assert at_source.recv(100) == b"delivered"
        assert select.select([at_target], [], [], 0.1)[0] == []
        mesh.heal()
        assert at_target.recv(100) == b"buffered"


def test_kernel_level_partitions_lose_nothing() -> None:
    """Packets are dropped silently, as on a real network. Without namespaces, proxies cut the links instead."""
    reason = unavailable_reason()
    network = "namespaces" if reason is None else "mesh"
    if reason is not None:
        warnings.warn(f"links were cut by proxies, not by the kernel: {reason}", stacklevel=1)
    only = "isolate the leader,split the cluster,drop the leader's outbound traffic"
    command = [sys.executable, "-m", "tests.crash", "cycles", "--count", "3", "--seed", "7", "--nodes", "3"]
    command += ["--network", network, "--only", only]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment({}), timeout=KERNEL_S)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"network: {network}" in done.stdout
