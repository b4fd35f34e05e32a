"""`respkv recover` refuses while other members answer, whether or not it can log in to them."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from respkv.admin import members
from respkv.admin.overview import NodeStatus
from respkv.admin.tls import TlsOptions
from respkv.cli.recover_check import check_other_members
from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Node, Topology
from respkv.config import load
from respkv.control.planning.planner import Refused
from tests.support.cluster import CLUSTER_PORT_OFFSET, PEER_PORT_OFFSET, free_ports
from tests.unit.node.support import survivor


class Members:
    """Five members on loopback ports, of which n1 is the survivor."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        first = free_ports(5)
        nodes = [
            Node(f"n{index + 1}", "127.0.0.1", port, port + CLUSTER_PORT_OFFSET, port + PEER_PORT_OFFSET)
            for index, port in enumerate(range(first, first + 5))
        ]
        self.topology = Topology.build(nodes, shards=1, replicas=5)
        self._stack = stack

    def listen(self, *names: str) -> None:
        """Opens only the peer ports, so the nodes accept a connection and reveal nothing."""
        for name in names:
            self._stack.enter_context(socket.create_server(("127.0.0.1", self.topology.node(name).peer_port)))

    def check(self, *, force: bool = False) -> list[str]:
        survivors = [survivor("n1", map=ClusterMap.initial(self.topology))]
        return check_other_members(survivors, load(environ={}), TlsOptions(), force=force)


@pytest.fixture
def cluster() -> Iterator[Members]:
    with contextlib.ExitStack() as stack:
        yield Members(stack)


def reply_with(monkeypatch: pytest.MonkeyPatch, role: str, **info: str) -> None:
    status = NodeStatus("", "", info=info, shards={0: {"role": role}})
    monkeypatch.setattr(members, "query_node", lambda _address: status)


def test_nodes_that_only_accept_a_connection_count_towards_a_majority(cluster: Members) -> None:
    assert cluster.check() == []
    cluster.listen("n2")
    [warning] = cluster.check()
    assert "n2 answers at" in warning
    cluster.listen("n3")  # a majority together with the survivor
    with pytest.raises(Refused, match=r"still has a majority.*n2 at .*n3 at "):
        cluster.check()
    assert len(cluster.check(force=True)) == 2


def test_the_majority_of_one_shard_is_enough(cluster: Members) -> None:
    shards = Topology.build(cluster.topology.nodes, shards=5, replicas=1).shards
    cluster.topology = replace(cluster.topology, shards=shards)
    cluster.listen("n4")
    with pytest.raises(Refused, match="n4 at"):
        cluster.check()


def test_one_ready_member_proves_a_majority_that_an_outdated_map_does_not_show(
    cluster: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.listen("n2")
    reply_with(monkeypatch, "follower", history_id="old", ready="1")
    with pytest.raises(Refused, match="n2 at"):
        cluster.check()


def test_nodes_of_another_cluster_do_not_count(cluster: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.listen("n2", "n3", "n4")
    reply_with(monkeypatch, "leader", history_id="other", ready="1")
    assert ["another cluster" in warning for warning in cluster.check()] == [True] * 3
