"""Elections and leadership transfer in a Raft group, on a virtual clock, network and disk."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from respkv.raft.messages import (
    ACK,
    APPEND,
    PREVOTE,
    PREVOTED,
    TIMEOUT_NOW,
    VOTE,
    Ack,
    Append,
    Prevote,
    Prevoted,
    TimeoutNow,
    Vote,
)
from respkv.raft.timing import Timing
from tests.unit.raft.world import World, applied

MIN = Timing().election_min


# --- elections ---


def test_a_prevote_is_discarded_once_the_leader_is_heard_again(world, leader) -> None:
    world.settle(0.3)
    candidate, other = world.followers()
    delayed: list[Any] = []

    def slow(source: str, target: str, message: Any) -> bool:
        if leader.name in {source, target}:
            if target == candidate.name:
                delayed.append(message)
            return False
        return message[0] != PREVOTED

    world.intercept = slow
    world.record = True
    world.run_until(lambda: any(message[0] == PREVOTED and message[3] for _, _, message in world.sent))
    world.record = False
    term = candidate.group.term
    stood = candidate if candidate.group.elections.prevotes else other
    assert stood is candidate or stood is other
    stood.group.receive(leader.name, Append(APPEND, 0, term, 0, *stood.group.log[-1][1:], world.now, []))
    peer = other if stood is candidate else candidate
    stood.group.receive(peer.name, Prevoted(PREVOTED, 0, term + 1, True))
    assert stood.group.term == term


def test_no_vote_is_given_for_the_minimum_election_timeout_after_a_start(world) -> None:
    world.leader()
    world.settle(0.3)
    node = world.nodes["c"]
    world.run(10)
    node.crash()
    world.run(10)
    world.intercept = lambda source, target, message: False
    node.start()
    term = node.group.term
    world.now += MIN - 0.001
    node.group.receive("b", Vote(VOTE, 0, term + 1, 99, 99, False))
    node.group.receive("b", Prevote(PREVOTE, 0, term + 1, 99, 99))
    assert node.group.term == term
    world.now += 0.002
    node.group.receive("b", Vote(VOTE, 0, term + 1, 99, 99, False))
    assert node.group.term == term + 1


def test_only_the_first_election_can_be_hastened(make: Callable[..., World]) -> None:
    world = make(3, first_election_s=0.05)
    world.isolate("a")
    world.run(0.1)
    world.heal()
    world.run_until(lambda: world.nodes["a"].group.readable, 0.15)
    world.settle(0.3)
    node = world.nodes["c"]
    node.crash()
    node.start()
    node.group.receive("b", Vote(VOTE, 0, 2, 99, 99, False))
    assert node.group.term == 1, "the leader's lease may rely on it"


def test_a_leader_grants_neither_votes_nor_prevotes(world, leader) -> None:
    world.record = True
    leader.group.receive("b", Vote(VOTE, 0, 50, 99, 99, False))
    leader.group.receive("b", Prevote(PREVOTE, 0, 50, 99, 99))
    assert leader.group.leader
    assert [message[3] for _, _, message in world.sent if message[0] == PREVOTED] == [False]


def test_a_replica_with_a_shorter_log_gets_no_prevote(world) -> None:
    world.write(b"x")
    world.settle(0.3)
    world.intercept = lambda source, target, message: False
    world.record = True
    node = world.followers()[0]
    world.run(3 * MIN)
    world.sent.clear()
    last = node.group.log[-1]
    for index, term, granted in ((last[1] - 1, last[2], False), (last[1] + 9, last[2] - 1, False), (*last[1:], True)):
        node.group.receive("a", Prevote(PREVOTE, 0, node.group.term + 1, index, term))
        assert [m for _, _, m in world.sent if m[0] == PREVOTED][-1][3] is granted


# the library's leaderFallbackTimeout
def test_a_leader_that_no_majority_answers_steps_down_within_about_an_election_timeout(
    make: Callable[..., World],
) -> None:
    for notice in (True, False):
        world = make(5)
        leader = world.leader()
        world.settle(0.3)
        world.isolate(leader.name, notice=notice)
        world.run(1.5 * MIN)
        assert not leader.group.leader
        assert leader.group.leader_id is None


def test_a_follower_of_a_higher_term_makes_a_stale_leader_step_down_and_a_leader_is_found(
    world,
    leader,
) -> None:
    world.settle(0.3)
    follower = world.nodes["b"]
    follower.group.core.step_down(leader.group.term + 7)
    follower.wake()
    world.run_until(lambda: not leader.group.leader, 1.0)
    again = world.leader()
    assert again.group.term > 7
    world.write(b"x")
    world.settle()
    assert all(applied(node) == [b"x"] for node in world.nodes.values())


def test_a_higher_term_in_an_ack_or_a_refused_prevote_is_adopted(
    world,
    leader,
) -> None:
    leader.group.receive("b", Ack(ACK, 0, 40, 1, False, False, world.now))
    assert not leader.group.leader
    assert leader.group.term == 40
    leader.group.receive("b", Prevoted(PREVOTED, 0, 50, False))
    assert leader.group.term == 50


@pytest.mark.parametrize("seed", range(6))
def test_a_new_leader_is_found_soon_after_the_old_one_dies(make: Callable[..., World], seed: int) -> None:
    world = make(3, seed=seed)
    leader = world.leader()
    world.settle(0.3)
    died_at = world.now
    leader.crash()
    world.leader()
    assert world.now - died_at < 5 * MIN


# --- leadership transfer ---


def test_the_lease_is_not_used_again_in_the_term_of_a_transfer(world, leader) -> None:
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != TIMEOUT_NOW
    leader.group.transfer("b")
    world.run(2 * MIN)
    assert leader.group.leader
    assert leader.group.transferring is None, "it gives up after an election timeout"
    assert leader.group.lease_until < world.now
    assert leader.group.confirmed > world.now - 0.2
    world.write(b"still led")
    world.settle(0.3)
    assert applied(leader) == [b"still led"]
    world.intercept = lambda source, target, message: True
    leader.group.transfer("b")
    world.run_until(lambda: world.nodes["b"].group.readable, 1.0)


def test_a_leader_knows_which_node_transferred_leadership_to_it(world, leader) -> None:
    world.settle(0.3)
    assert leader.group.elections.transferred_by is None, "it was elected"
    transferee = world.followers()[0]
    leader.group.transfer(transferee.name)
    world.run_until(lambda: transferee.group.readable, 1.0)
    assert transferee.group.elections.transferred_by == leader.name
    transferee.crash()
    world.run_until(lambda: any(node.group.readable for node in world.nodes.values() if node is not transferee), 5.0)
    assert world.leader().group.elections.transferred_by is None


def test_timeout_now_from_another_term_or_a_non_leader_is_ignored(world, leader) -> None:
    world.settle(0.3)
    term = leader.group.term
    follower, other = world.followers()
    follower.group.receive(other.name, TimeoutNow(TIMEOUT_NOW, 0, term))
    follower.group.receive(leader.name, TimeoutNow(TIMEOUT_NOW, 0, term - 1))
    assert follower.group.term == term
    follower.group.receive(leader.name, TimeoutNow(TIMEOUT_NOW, 0, term))
    assert follower.group.term == term + 1


def test_leadership_is_not_transferred_to_a_follower_that_lacks_entries(world, leader) -> None:
    world.settle(0.3)
    world.isolate("c", notice=False)
    world.write(b"x", on=leader)
    world.record = True
    leader.group.transfer("c")
    world.run(0.3)
    assert not [message for _, _, message in world.sent if message[0] == TIMEOUT_NOW]


def test_a_stopping_replica_is_not_offered_leadership_and_does_not_accept_it(world, leader) -> None:
    world.settle(0.3)
    stopping, other = world.followers()
    term = leader.group.term
    assert leader.group.may_lead(stopping.name)
    leader.group.transfer(stopping.name)
    stopping.group.elections.decline_leadership()
    stopping.group.receive(leader.name, TimeoutNow(TIMEOUT_NOW, 0, term))
    world.run_until(lambda: leader.group.transferring is None, MIN / 2)  # sooner than an election timeout
    assert stopping.group.term == term
    assert not leader.group.may_lead(stopping.name)
    assert leader.group.may_lead(other.name)
    leader.group.disconnected(stopping.name)
    leader.group.connected(stopping.name)
    assert leader.group.may_lead(stopping.name), "it was started again"


def test_a_stopping_replica_does_not_campaign_but_still_votes(world, leader) -> None:
    world.settle(0.3)
    stopping, other = world.followers()
    stopping.group.elections.decline_leadership()
    leader.crash()
    world.run_until(lambda: other.group.readable, 20 * MIN)
    assert not stopping.group.leader
