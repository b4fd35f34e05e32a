"""Readiness and the health probes, with a fake clock and fake replicas."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from respkv.cluster import topology
from respkv.cluster.map import Change, ClusterMap
from respkv.config import Config
from respkv.raft.configuration import Configuration
from respkv.replies import errors
from respkv.server.metrics import probes
from respkv.server.metrics.readiness import GRACE_TIMEOUTS, Readiness
from tests.support.clock import ManualTime

GRACE_S = GRACE_TIMEOUTS * Config.election_timeout_ms / 1000


class Node:
    """Node n1, which follows n2 in a shard of `replicas`."""

    def __init__(self, replicas: tuple[str, ...] = ("n1", "n2", "n3")) -> None:
        self.time = ManualTime()
        self.links = set(replicas) - {"n1"}
        self.access = SimpleNamespace(known=True, is_unreadable=False)
        self.group: Any = None
        if "n1" in replicas:
            elections = SimpleNamespace(prevotes=None)
            self.group = SimpleNamespace(
                is_learner=False,
                leader=False,
                readable=False,
                leader_id="n2",
                elections=elections,
            )
            self.group.log = SimpleNamespace(missing=[])
            self.group.is_voter, self.group.configuration = True, Configuration.of(replicas)
        self.leadership, self.follows_log = self, self.group is not None
        self.hint = "n2"
        self.reads: list[Any] = []
        self.handles = [self]
        fakes: Any = [topology.Shard(0, (0,), replicas)], self.handles, self.links, self.access
        self.readiness = Readiness(Config(), *fakes, self.time.clock)
        self.readiness.phase = None

    def leader(self) -> tuple[str, int] | None:
        name = self.hint if self.group is None else self.group.leader_id
        return None if name is None else (name, 1)

    def query(self, args: list[bytes], on_reply: Any) -> None:
        self.reads.append(on_reply)

    def answer(self, reply: Any) -> None:
        [on_reply], self.reads = self.reads, []
        on_reply(reply)

    def problem_after(self, seconds: float) -> str | None:
        self.time.advance(seconds)
        self.readiness.tick()
        return self.readiness.problem()


def test_a_node_is_not_ready_while_it_starts_or_stops() -> None:
    node = Node()
    node.group.leader_id = None
    assert node.problem_after(0) == "no contact with a leader of shard 0"
    node.group.leader_id, node.access.known = "n2", False
    assert "ACL users" in str(node.problem_after(0))
    node.access.known = True
    assert node.problem_after(0) is None
    node.readiness.phase = "stopping"
    assert node.problem_after(0) == "stopping"


def test_a_follower_stays_ready_for_an_election_and_no_longer() -> None:
    node = Node()
    assert node.readiness.problem() is None  # this counts as evidence even without a tick
    node.group.elections.prevotes = (2, set())  # the leader is silent, although its link is up
    assert node.problem_after(GRACE_S / 2) is None
    assert node.problem_after(GRACE_S / 2) == "no contact with a leader of shard 0"
    assert node.reads == []


def test_a_leader_without_links_to_a_majority_gets_no_grace_period() -> None:
    node = Node()
    node.group.leader, node.group.readable, node.group.leader_id = True, True, "n1"
    node.links.remove("n2")
    assert node.problem_after(0) is None
    node.links.clear()
    assert node.problem_after(0) == "cut off from the majority of shard 0: reaches 1 of 3 replicas"


def test_a_follower_needs_a_link_to_the_leader_only() -> None:
    node = Node(("n1", "n2", "n3", "n4", "n5"))
    node.links.intersection_update({"n2"})
    assert node.problem_after(0) is None


@pytest.mark.parametrize("is_learner", [False, True])
def test_a_node_without_a_vote_asks_the_leader(is_learner: bool) -> None:
    node = Node(("n1" if is_learner else "n4", "n2", "n3"))
    if is_learner:
        assert node.problem_after(0) is None
        node.group.is_learner = True
    assert node.problem_after(GRACE_S) is not None
    node.answer(0)
    assert node.problem_after(GRACE_S / 2) is None
    assert node.problem_after(GRACE_S / 2) is not None
    node.answer(errors.cluster_down())  # one probe is in flight at a time
    assert node.problem_after(0) is not None


def test_a_node_that_starts_without_its_data_is_ready_once_it_votes_again() -> None:
    refilling = "starting: the replica of shard 0 is being refilled"
    node = Node()
    group, node.group = node.group, None
    node.problem_after(0)
    node.answer(0)
    assert node.problem_after(0) == refilling
    node.group, group.is_learner = group, True
    assert node.problem_after(0) == refilling
    group.is_learner, group.is_voter, group.configuration = False, False, Configuration.of(("n2", "n3"))
    assert node.problem_after(0) == refilling  # it has the data, but is not promoted yet
    group.is_voter = True
    assert node.problem_after(0) is None


def test_a_node_is_ready_while_it_copies_a_shard_that_has_one_voter() -> None:
    node = Node()
    node.group.is_voter, node.group.configuration = False, Configuration.of(("n2",))
    assert node.problem_after(0) is None


def test_a_node_that_starts_while_a_change_adds_its_replica_is_ready() -> None:
    node = Node()
    node.group.is_voter, node.group.configuration = False, Configuration.of(("n2", "n3"))
    nodes = [topology.Node(name, name, 1, 2, 3) for name in ("n1", "n2", "n3")]
    cluster_map = ClusterMap.initial(topology.Topology.build(nodes, 1, 3))
    node.readiness.follow(cluster_map)
    assert "refilled" in str(node.problem_after(0))
    change = Change(title="shard replicas 3", previous=(("n2", "n3"),), goal=cluster_map.placement, shard=0)
    node.readiness.follow(replace(cluster_map, change=change))
    assert node.problem_after(0) is None


def test_a_shard_without_slots_does_not_affect_readiness() -> None:
    node = Node()
    node.handles.append(Node(("n4",)))
    founding = topology.Topology.build([topology.Node(name, name, 1, 2, 3) for name in ("n1", "n2", "n3")], 1, 3)
    grown = founding.with_new_shard("n4")
    node.readiness.follow(ClusterMap.initial(grown))
    assert node.problem_after(0) is None
    node.readiness.follow(ClusterMap.initial(grown.with_slots_moved([0], 0, 1)))
    assert "no contact with a leader of shard 1" in str(node.problem_after(0))


def test_a_new_guess_of_the_leader_does_not_make_a_node_ready() -> None:
    node = Node(("n2", "n3", "n4"))
    node.problem_after(0)
    node.answer(0)
    node.links.intersection_update({"n3"})
    assert "cut off" in str(node.problem_after(0))
    node.hint = "n3"
    assert node.problem_after(0) is not None


def test_a_leader_fails_the_role_check_while_it_is_new_stopping_or_being_removed() -> None:
    def status(node: Node) -> int:
        response = probes.response_to([b"GET", b"/readyz?verbose&leader=1", b"HTTP/1.0"], node.readiness)
        return int(response.split()[1])

    node = Node()
    assert status(node) == 404
    node.group.leader = True
    assert status(node) == 404
    node.group.readable = True
    assert status(node) == 200
    node.readiness.phase = "stopping"
    assert status(node) == 503
    leaving = Node(("n2", "n3", "n4"))
    leaving.group, leaving.leadership.follows_log = node.group, True
    assert status(leaving) == 404


def test_a_blocked_event_loop_is_not_alive() -> None:
    loop, statuses = asyncio.new_event_loop(), []
    app: Any = probes.with_probes(lambda *_: [], loop, Node().readiness, timeout_s=0.01)
    body = app({"PATH_INFO": "/healthz", "REQUEST_METHOD": "GET"}, lambda status, _: statuses.append(status))
    loop.close()
    assert statuses == ["503 Service Unavailable"]
    assert b"event loop" in body[0]
