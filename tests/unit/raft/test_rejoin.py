"""A replica that has lost durable state must not vote until it has every entry that it may have acknowledged."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from respkv.raft.identity import Identity
from respkv.raft.log import VoterStatus
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter
from respkv.raft.rejoin import VoterRecovery
from tests.support.seeds import seeds
from tests.unit.raft.member_world import LOSSES, LossScenario, StateLossNode
from tests.unit.raft.world import Broken, World


@pytest.fixture
def make(make: Callable[..., World]) -> Callable[..., World]:
    return partial(make, node_class=StateLossNode)


def voter_statuses(world: World) -> dict[str, VoterStatus]:
    return {node.name: node.group.log.voter_status for node in world.nodes.values()}


def all_vote(world: World) -> bool:
    return all(node.up and node.group.votes for node in world.nodes.values())


def test_a_new_cluster_votes_as_soon_as_its_nodes_have_met(make: Callable[..., World]) -> None:
    world = make()
    assert set(voter_statuses(world).values()) == {VoterStatus.NEW}
    world.run_until(lambda: all_vote(world), 0.4)
    world.write(b"1")
    world.settle()
    assert all(node.group.learners == set() for node in world.nodes.values())


@pytest.mark.parametrize(("size", "met"), [(2, 2), (3, 3), (4, 3), (5, 4)])
def test_a_new_cluster_waits_until_it_cannot_be_founded_twice(make: Callable[..., World], size: int, met: int) -> None:
    world = make(size)
    world.partition(world.names[: met - 1], world.names[met - 1 :])
    world.run(30)
    assert not any(node.group.votes for node in world.nodes.values() if node.name in world.names[: met - 1])
    world.partition(world.names[:met], world.names[met:])
    world.run_until(lambda: all(world.nodes[name].group.votes for name in world.names[:met]), 5)


@pytest.mark.parametrize("what", LOSSES)
@pytest.mark.parametrize("size", [3, 5])
def test_after_any_loss_a_replica_recovers_its_entries_and_votes_again(
    make: Callable[..., World], size: int, what: str
) -> None:
    world = make(size)
    world.leader()
    world.write(*(b"%d" % number for number in range(100)))
    world.settle()
    for node in world.nodes.values():
        node.trim()
        node.group.log.trim(50)
    world.settle()
    node = world.followers()[0]
    node.lose(what)
    if what != "running":
        world.run(1)
        node.start()
    assert not node.group.votes
    for _ in range(20):
        world.run(0.1)
        world.supply_snapshots()
    assert node.group.votes
    assert all(other.group.learners == set() for other in world.nodes.values())
    assert (node.repairs, [command for _, _, command in node.history if command[:1] == b"\0"][-1]) == (1, b"\x0099")


def test_a_replica_that_lost_everything_does_not_vote_before_it_has_recovered(make: Callable[..., World]) -> None:
    """Of the other two replicas, the one with all entries is down and the other has none. No leader may be elected."""
    world = make()
    behind = world.followers()[0]
    world.isolate(behind.name)
    world.write(b"committed without it")
    world.settle()
    leader = world.leader()
    other = next(node for node in world.nodes.values() if node not in (leader, behind))
    other.lose("both")
    leader.crash()
    world.heal()
    other.start()
    world.run(20)
    assert not any(node.group.leader for node in (behind, other))
    leader.start()
    world.run_until(lambda: all_vote(world), 20)
    assert all(b"\0committed without it" in [command for _, _, command in n.history] for n in world.nodes.values())


def test_the_term_of_every_other_replica_is_needed_to_bound_a_lost_vote(make: Callable[..., World]) -> None:
    world = make(5)
    leader = world.leader()
    world.settle()
    lost, silent = world.followers()[:2]
    silent.crash()
    lost.lose("journal")
    lost.start()
    world.run(5)
    assert voter_statuses(world)[lost.name] is VoterStatus.STRANGER
    assert world.leader() is leader
    silent.start()
    world.run_until(lambda: lost.group.votes, 5)
    assert lost.group.term >= max(node.group.term for node in world.nodes.values())


def test_a_majority_that_lost_its_state_elects_no_leader(make: Callable[..., World]) -> None:
    world = make()
    world.leader()
    world.write(b"kept by one")
    world.settle()
    followers = world.followers()
    for node in world.nodes.values():
        node.crash()
    for node in followers:
        node.lose("both")
    for node in world.nodes.values():
        node.start()
    world.run(30)
    assert world.leaders_now() == []
    assert sorted(voter_statuses(world).values()) == [VoterStatus.VOTER, VoterStatus.LEARNER, VoterStatus.LEARNER]


@pytest.mark.parametrize("seed", seeds(quick=1, total=30))
def test_no_loss_of_a_minority_loses_a_committed_entry(make: Callable[..., World], seed: int) -> None:
    world = make(3 if seed % 3 else 5, seed=seed)
    scenario = LossScenario(world)
    scenario.run(60)
    scenario.end_faults()
    for _ in range(60):
        world.run(0.5)
        world.supply_snapshots()
    assert all_vote(world)
    world.write(b"last")
    world.settle()
    assert {node.history[-1] for node in world.nodes.values()} == {world.leader().history[-1]}


def _believe_at_once(self: VoterRecovery) -> None:
    if self.voter_status is VoterStatus.LEARNER:
        self._group.log.set_voter_status(VoterStatus.VOTER)


MUTATIONS: dict[str, tuple[type, str, Any]] = {
    "a learner is a voter at once": (VoterRecovery, "_check_target", _believe_at_once),
    "a learner may vote": (
        PySyncObjAdapter,
        "votes",
        property(lambda self: self.log.voter_status <= VoterStatus.LEARNER),
    ),
    "every incarnation is known": (Identity, "incarnation_of", lambda self, shard, node: None),
}


@pytest.mark.mutation
@pytest.mark.parametrize("mutation", MUTATIONS)
def test_the_scenarios_above_detect_each_omitted_rule(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch, mutation: str
) -> None:
    monkeypatch.setattr(*MUTATIONS[mutation])
    for seed in range(200):
        try:
            world = make(3, seed=seed)
            LossScenario(world).run(60)
        except Broken:
            return
    raise AssertionError("not found")
