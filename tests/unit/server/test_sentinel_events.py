"""Tests the events that a subscriber of the Sentinel port receives as nodes fail, return, join and leave."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from respkv.server.sentinel.events import EventSource
from respkv.server.sentinel.records import SentinelRecords
from respkv.server.sentinel.selection import MasterSelection, Status
from tests.support.clock import stopped_clock

PORTS = {"a": 1, "b": 2, "c": 3, "d": 4}


class NodeB:
    """The Sentinel state of node b with one subscriber. At first a is the master, and b and c are replicas."""

    def __init__(self) -> None:
        self.members, self.links = [], set()
        self.selection = MasterSelection("b", 102, 0)
        self.topology = SimpleNamespace(redis_id=str.upper)
        router = SimpleNamespace(node="b", topology=self.topology, is_reachable=self.links.__contains__)
        endpoints = SimpleNamespace(
            of=lambda _node, _client: SimpleNamespace(ip="h", hostname=""),
            node=lambda node: SimpleNamespace(port=PORTS[node]),
        )
        self.records = SentinelRecords("m", router, endpoints, self.selection, stopped_clock())
        self.members += ["a", "b", "c"]
        self.connect("a", since_ms=1)
        self.connect("c", since_ms=2)
        self.refresh(is_ready=True)
        self.source = EventSource(self.records, None)

    def connect(self, peer: str, since_ms: int) -> None:
        self.links.add(peer)
        self.selection.receive(peer, Status(0, 100 + PORTS[peer], 0, False, since_ms, None))

    def disconnect(self, peer: str) -> None:
        self.links.remove(peer)
        self.selection.link_down(peer)

    def refresh(self, *, is_ready: bool) -> None:
        self.topology.nodes = [SimpleNamespace(id=node) for node in self.members]
        self.selection.update(self.members, 10, is_ready=is_ready, is_leaving=False)
        self.records.master = self.selection.master if is_ready else None
        self.records.update_down_times()

    def events(self, *, is_ready: bool = True) -> list[str]:
        self.refresh(is_ready=is_ready)
        found = [b" ".join(event).decode() for event in self.source.poll()]
        assert self.source.poll() == []
        return found


@pytest.fixture
def node() -> NodeB:
    return NodeB()


def test_a_failed_master_is_replaced_and_announced_as_a_replica_that_is_down(node: NodeB) -> None:
    node.disconnect("a")
    assert node.events() == [
        "+switch-master m h 1 h 3",
        "+sdown sentinel A h 101 @ m h 3",
        "+slave slave h:2 h 2 @ m h 3",
        "+slave slave h:1 h 1 @ m h 3",
        "+sdown slave h:1 h 1 @ m h 3",
    ]


def test_a_replica_that_fails_and_returns_is_reported_both_times(node: NodeB) -> None:
    node.disconnect("c")
    assert node.events() == ["+sdown slave h:3 h 3 @ m h 1", "+sdown sentinel C h 103 @ m h 1"]
    assert [b"s-down-time" in each for each in node.records.replica_records(None)] == [False, True]
    node.connect("c", since_ms=20)
    assert node.events() == ["-sdown slave h:3 h 3 @ m h 1", "-sdown sentinel C h 103 @ m h 1"]


def test_nodes_that_join_and_leave_are_reported(node: NodeB) -> None:
    node.members.append("d")
    node.connect("d", since_ms=20)
    assert node.events() == ["+slave slave h:4 h 4 @ m h 1", "+sentinel sentinel D h 104 @ m h 1"]
    node.members.remove("d")
    assert node.events() == ["+sdown slave h:4 h 4 @ m h 1", "+sdown sentinel D h 104 @ m h 1"]


def test_a_node_that_is_not_ready_reports_only_the_master_as_down(node: NodeB) -> None:
    assert node.events(is_ready=False) == ["+sdown master m h 1"]
    assert node.events() == ["-sdown master m h 1"]
