"""Degraded nodes, on a simulated cluster of three whose preferred leader is `a`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv import errors
from respkv.cluster.map import NEWEST_VERSION
from respkv.commands.core.table import Growth
from respkv.server.limits.degradation import CONFIRM_S, RECOVERY_S
from respkv.shard.pipeline.admission import Restriction
from respkv.shard.replica.placement import BACKOFF_S, QUIET_S
from tests.sim import seams
from tests.sim.clients import encoded
from tests.sim.degraded import degrade, free_disk, is_written
from tests.sim.directed_cross_shard import Controls
from tests.sim.scenario import Scenario
from tests.sim.sockets import Transport
from tests.sim.world import World

HANDOVER_S = CONFIRM_S + 0.5
PLACEMENT_S = RECOVERY_S + BACKOFF_S + QUIET_S  # long enough for placement to move the leader


class Cluster:
    def __init__(self, world: World) -> None:
        self.world = world
        self.nodes = world.nodes
        self._controls = Controls(world)

    def call(self, name: str, command: str) -> str:
        return self._controls.send_unrecorded(name, *command.encode().split()).decode().strip()

    def run_short(self, name: str, resource: str, *, is_short: bool = True) -> None:
        node = self.nodes[name]
        if resource == "disk":
            (degrade if is_short else free_disk)(node)
        elif resource == "files":
            node.core.handles[0].refuse(
                "files", Restriction(errors.misconf("files"), Growth.ADDS) if is_short else None
            )
        else:
            policy = "volatile-lru" if resource == "no victims" else "noeviction"

            assert self.call(name, f"CONFIG SET maxmemory {int(is_short)} maxmemory-policy {policy}") == "+OK"

    @property
    def leadership(self) -> tuple[str, int] | None:
        leader = self.world.leader_of(0)
        return None if leader is None else (leader.node, leader.group.term)

    @property
    def leader(self) -> str | None:
        return None if self.leadership is None else self.leadership[0]

    def writable(self) -> str:
        """Returns the nodes through which a write succeeds."""
        return "".join(node.name for node in self.world.up() if is_written(self.world, node))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    world = World(1, Scenario(clients=0, timeout_ms=3000), tmp_path / "world")
    with seams.installed(world):
        try:
            world.start()
            world.run_until(lambda: world.cluster_map.version == NEWEST_VERSION, 10, "the cluster is founded")
            world.run(0.5)
            for node in world.up():
                node.server.readiness.phase = None
            cluster = Cluster(world)
            assert (cluster.leader, cluster.writable()) == ("a", "abc")
            yield cluster
        finally:
            world.close()


@pytest.mark.parametrize("resource", ["disk", "memory", "no victims", "files"])
def test_a_degraded_leader_hands_over_until_the_cause_ends(cluster: Cluster, resource: str) -> None:
    cluster.run_short("a", resource)
    cluster.world.run(HANDOVER_S)
    leadership = cluster.leadership
    assert (cluster.leader, cluster.writable()) == ("b", "abc")
    cluster.world.run(PLACEMENT_S)
    assert cluster.leadership == leadership
    assert cluster.nodes["a"].server.readiness.problem() is None
    assert [node.name for node in cluster.world.up() if node.server.readiness.defers_to_healthy_node] == ["a"]

    cluster.run_short("a", resource, is_short=False)
    cluster.world.run_until(lambda: cluster.leader == "a", PLACEMENT_S, "leadership returns")
    assert cluster.writable() == "abc"


@pytest.mark.parametrize("resource", ["disk", "memory", "no victims"])
def test_the_leader_stays_if_all_nodes_are_degraded(cluster: Cluster, resource: str) -> None:
    leadership = cluster.leadership
    for name in "abc":
        cluster.run_short(name, resource)
        cluster.world.run(0.2)
    cluster.world.run(PLACEMENT_S)
    assert (cluster.leadership, cluster.writable()) == (leadership, "")
    assert cluster.call("b", "DEL key") == ":0"
    assert not any(node.server.readiness.defers_to_healthy_node for node in cluster.world.up())


def test_leadership_does_not_return_to_a_node_that_hovers_around_its_limit(cluster: Cluster) -> None:
    cluster.run_short("a", "disk")
    cluster.world.run(HANDOVER_S)
    leadership = cluster.leadership
    for second in range(int(PLACEMENT_S)):
        cluster.run_short("a", "disk", is_short=second % 2 == 1)
        cluster.world.run(1.0)
        assert cluster.writable() == "abc"
    assert cluster.leadership == leadership


def test_a_degraded_leader_skips_a_degraded_follower(cluster: Cluster) -> None:
    for name in "ab":
        cluster.run_short(name, "disk")
    term = cluster.nodes["a"].replicas[0].group.term
    cluster.world.run(HANDOVER_S)
    assert (cluster.leadership, cluster.writable()) == (("c", term + 1), "abc")


@pytest.mark.parametrize("command", ["FAILOVER", "shutdown"])
def test_a_voluntary_transfer_avoids_a_degraded_node(cluster: Cluster, command: str) -> None:
    cluster.run_short("b", "disk")
    cluster.world.run(HANDOVER_S)
    node = cluster.nodes["a"]
    term = node.replicas[0].group.term
    if command == "shutdown":
        cluster.world.act(node, node.replicas[0].transfers.prepare_shutdown)
    else:
        assert cluster.call("a", command) == "+OK"
    cluster.world.run(0.5)
    assert cluster.leadership == ("c", term + 1)


def test_failover_to_a_degraded_node_is_refused(cluster: Cluster) -> None:
    leadership = cluster.leadership
    cluster.run_short("b", "disk")
    cluster.world.run(HANDOVER_S)
    assert "b is degraded" in cluster.call("a", "FAILOVER TO host-b 1")
    cluster.nodes["c"].kill()
    cluster.world.run(0.1)
    assert "b is degraded" in cluster.call("a", "FAILOVER")
    assert cluster.leadership == leadership


def test_failover_works_if_all_nodes_are_degraded(cluster: Cluster) -> None:
    for name in "abc":
        cluster.run_short(name, "disk")
    cluster.world.run(HANDOVER_S)
    assert cluster.call("a", "FAILOVER TO host-b 1") == "+OK"
    cluster.world.run(0.5)
    assert cluster.leadership[0] == "b"


@pytest.mark.parametrize(("degraded", "healthy"), ["bc", "cb"])
def test_a_healthy_node_wins_the_election(cluster: Cluster, degraded: str, healthy: str) -> None:
    cluster.run_short(degraded, "disk")
    cluster.world.run(HANDOVER_S)
    term = cluster.nodes["a"].replicas[0].group.term
    cluster.nodes["a"].kill()
    assert cluster.writable() == "bc"
    assert cluster.leadership == (healthy, term + 1)


def test_a_degraded_node_that_alone_has_the_whole_log_is_elected_and_hands_over(cluster: Cluster) -> None:
    cluster.run_short("b", "disk")
    cluster.world.run(HANDOVER_S)
    cluster.world.network.cut_off("a", "c", notice=True)
    assert is_written(cluster.world, cluster.nodes["a"])
    cluster.nodes["a"].kill()
    assert cluster.writable() == "bc"
    cluster.world.run(0.5)
    assert cluster.leader == "c"


@pytest.mark.parametrize("other_fault", ["disk", "down"])
def test_writes_stop_before_the_disk_of_a_needed_follower_is_full(cluster: Cluster, other_fault: str) -> None:
    degrade(cluster.nodes["b"], 0.4)
    cluster.world.run(HANDOVER_S)
    assert cluster.writable() == "abc"
    if other_fault == "down":
        cluster.nodes["c"].kill()
    else:
        degrade(cluster.nodes["c"], 0.4)
    cluster.world.run(HANDOVER_S)
    assert cluster.writable() == ""
    assert "half of disk-headroom-bytes is free on b" in cluster.call("b", "SET key value")
    assert cluster.call("b", "DEL key") == ":0"
    free_disk(cluster.nodes["b"])
    cluster.world.run(0.3)
    assert cluster.writable().startswith("ab")


def test_a_healthy_leader_enforces_the_memory_limit_of_the_majority(cluster: Cluster) -> None:
    for name in "bc":
        cluster.run_short(name, "memory")
    cluster.world.run(HANDOVER_S)
    assert [cluster.call(name, "SET key value").split()[0] for name in "abc"] == ["-OOM"] * 3
    cluster.run_short("c", "memory", is_short=False)
    cluster.world.run(0.5)
    assert cluster.writable() == "abc"


@pytest.mark.parametrize("command", [b"DBSIZE", b"FLUSHALL"])
def test_a_transaction_without_keys_fails_as_a_whole_without_a_majority(cluster: Cluster, command: bytes) -> None:
    world, node, reply = cluster.world, cluster.nodes["c"], bytearray()
    cluster.nodes["a"].kill()
    cluster.nodes["b"].kill()
    world.run(2)

    def send() -> None:
        connection = node.server.connect(cluster_view=False)
        connection.connection_made(Transport(reply.extend))
        connection.data_received(b"".join(encoded([name]) for name in (b"MULTI", command, b"PING", b"EXEC")))

    world.at(world.now, node, send)
    world.run_until(lambda: b"CLUSTERDOWN" in reply, 10, "EXEC is answered")
    assert reply.startswith(b"+OK\r\n+QUEUED\r\n+QUEUED\r\n-CLUSTERDOWN ")
    assert b"PONG" not in reply
