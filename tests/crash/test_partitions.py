"""Tests one-way and two-way partitions: the minority side serves nothing, and the majority side recovers quickly.

The links are proxies (`tests.crash.network.Mesh`), which work everywhere. The last test partitions in the kernel.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import redis

from respkv.tunables import Tunables
from tests.crash.isolated import unavailable_reason
from tests.crash.network import Mesh, separate
from tests.crash.writers import assert_no_errors, check, on_other_nodes, wait_for_progress, writing
from tests.support.clock import LONG_S
from tests.support.cluster import ROOT, START_S, NodeProcess, TestCluster, environment, free_ports, wait_until

KERNEL_S = 400
# Disables leader placement, so that only a partition starts a new term.
NO_TRANSFERS = Tunables(placement_busy_per_s=1e9, placement_quiet_s=LONG_S)


class Cut:
    """A running cluster and its links."""

    def __init__(self, directory: Path) -> None:
        self.cluster = TestCluster(directory, 3, 3, tunables=NO_TRANSFERS)
        self.mesh = Mesh(self.cluster.nodes)

    def isolate(self, node: NodeProcess) -> list[NodeProcess]:
        """Cuts `node` off and returns the other nodes."""
        others = [other for other in self.cluster.nodes if other is not node]
        separate(self.mesh, [[node], others])
        return others

    def heal(self) -> None:
        self.mesh.heal()
        self.cluster.start()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cut]:
    cut = Cut(tmp_path_factory.mktemp("partitions") / "cluster")
    try:
        cut.cluster.start()
        yield cut
    finally:
        for node in cut.cluster.running:
            node.kill()
        cut.mesh.close()


@pytest.fixture
def cut(shared: Cut) -> Cut:
    shared.heal()
    return shared


class ThisProcess(NodeProcess):
    """Makes a `Mesh` attribute the test's own connections to a node."""

    running = True
    pid = os.getpid()


def test_a_cut_is_one_way_and_delivers_buffered_data_after_healing(tmp_path: Path) -> None:
    """The other tests rely on this: cutting one direction of a link leaves the other direction working."""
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


def test_a_partitioned_leader_serves_no_stale_reads(cut: Cut) -> None:
    """It may serve its old value until another leader could have written, but never after the first new write."""
    (key,) = cut.cluster.keys_of_shard(0, 1, "stale")
    leader = cut.cluster.leader(0)
    with leader.client(socket_timeout=30) as client:
        assert client.set(key, "old")
    answers: list[tuple[float, bytes | None]] = []
    refusals: list[str] = []
    stop = threading.Event()

    def read() -> None:
        with leader.client(socket_timeout=30) as client:
            while not stop.wait(0.002):
                asked = time.monotonic()
                try:
                    answers.append((asked, client.get(key)))
                except redis.ResponseError as error:
                    refusals.append(str(error))

    reader = threading.Thread(target=read)
    reader.start()
    wait_until(lambda: answers, "the leader serves reads")
    others = cut.isolate(leader)
    with others[0].client(socket_timeout=30) as client:
        assert client.set(key, "new")
        written = time.monotonic()
        time.sleep(1)
        assert client.get(key) == b"new"
    cut.heal()
    stop.set()
    reader.join(120)
    assert not reader.is_alive()
    assert all("not applied" in text for text in refusals), refusals
    assert any(answer == b"old" for _, answer in answers), "the leader served no read before the new write"
    assert [answer for asked, answer in answers if asked > written and answer != b"new"] == []


def mute(cut: Cut, leader: NodeProcess) -> None:
    for node in cut.cluster.nodes:
        if node is not leader:
            cut.mesh.cut(leader, node)


def deaf(cut: Cut, leader: NodeProcess) -> None:
    for node in cut.cluster.nodes:
        if node is not leader:
            cut.mesh.cut(node, leader)


@pytest.mark.parametrize("partition", [Cut.isolate, mute, deaf], ids=["both directions", "outbound", "inbound"])
def test_majority_side_clients_only_wait_when_a_leader_is_partitioned(
    cut: Cut, partition: Callable[[Cut, NodeProcess], object]
) -> None:
    with writing(cut.cluster.nodes) as writers:
        leader = cut.cluster.leader(1)
        partition(cut, leader)
        wait_for_progress(on_other_nodes(writers, leader), 100)
        cut.heal()
        wait_for_progress(writers)
    assert_no_errors(on_other_nodes(writers, leader))
    check(cut.cluster, writers)


def test_a_write_to_a_partitioned_leader_is_never_acknowledged_and_replicas_converge(cut: Cut) -> None:
    (key,) = cut.cluster.keys_of_shard(2, 1, "lonely")
    leader = cut.cluster.leader(2)
    others = cut.isolate(leader)
    leader.call("CONFIG", "SET", "cluster-timeout-ms", "2000")
    with leader.client(socket_timeout=30) as client, pytest.raises(redis.ResponseError, match=r"applied$"):
        client.set(key, "lonely")
    leader.call("CONFIG", "SET", "cluster-timeout-ms", leader.options["CLUSTER_TIMEOUT_MS"])
    with others[0].client() as client:
        assert client.set(key, "majority")
    cut.heal()
    for node in cut.cluster.nodes:
        with node.client() as client:
            assert client.get(key) == b"majority"
    cut.cluster.assert_replicas_equal()


def test_a_partitioned_node_does_not_raise_its_term_and_so_cannot_depose_the_leaders(cut: Cut) -> None:
    """The node campaigns throughout the partition. Without PreVote its term would be far ahead when it returns."""
    isolated = cut.cluster.leader(0)
    others = cut.isolate(isolated)
    names = {node.name for node in others}
    wait_until(
        lambda: all(each["leader"] in names for node in others for each in node.shards().values()), "new leaders"
    )
    wait_until(lambda: all(each["role"] != "leader" for each in isolated.shards().values()), "it has stepped down")
    terms = {shard: fields["term"] for shard, fields in isolated.shards().items()}
    time.sleep(2)  # two to four election timeouts
    assert {shard: fields["term"] for shard, fields in isolated.shards().items()} == terms
    cut.heal()
    cut.cluster.assert_replicas_equal()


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
