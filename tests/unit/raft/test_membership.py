"""Membership changes of a Raft group on a virtual clock, network and disk. The world checks safety continuously."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from respkv.net.schema import BadMessage
from respkv.raft.configuration import CONFIGURATION, Configuration
from respkv.raft.forcing import force_configuration
from respkv.raft.log import VoterStatus
from respkv.raft.messages import APPEND, DISMISSAL, INVITATION, VOTED, Dismissal, Invitation
from respkv.raft.validation import check
from tests.support.seeds import seeds
from tests.unit.raft.member_world import ChangeScenario, ChangingWorld
from tests.unit.raft.world import applied

Make = Callable[..., ChangingWorld]


@pytest.fixture
def make(make: Make) -> Make:
    """Creates a world whose founders have elected node a."""

    def build(founders: str = "abc", **options: Any) -> ChangingWorld:
        world = make(founders, world_class=ChangingWorld, **options)
        world.complete()
        if not world.nodes["a"].group.leader:
            world.leader().group.transfer("a")
            world.run_until(lambda: world.nodes["a"].group.readable)
        return world

    return build


def change(world: ChangingWorld, target: str) -> None:
    world.retarget(target)
    world.complete()


def add_without_promoting(world: ChangingWorld, target: str) -> None:
    """Adds and admits non-voters, and then suspends the leader so that it takes no further step."""
    leader = world.leader()
    admitted = {name: world.nodes[name].identity for name in target if name not in world.founders}
    world.retarget(target)
    world.run_until(
        lambda: leader.group.configuration.non_voters == {name: each.incarnation for name, each in admitted.items()}
    )
    leader.is_suspended = True
    world.run_until(lambda: all(world.nodes[name].group.votes for name in target))
    world.settle()


@pytest.fixture
def world(make):
    return make()


# -- whole changes


def test_a_shard_with_its_founders_writes_no_configuration_and_sends_no_new_message(world) -> None:
    world.record = True
    world.nodes["c"].wipe()
    world.nodes["c"].start()
    world.complete()
    assert world.configurations() == []
    assert not [message for _, _, message in world.sent if message[0] in {INVITATION, DISMISSAL}]


def test_one_replica_grows_to_five_and_shrinks_to_another_one(make: Make) -> None:
    world = make("a")
    world.write(b"first")
    for target in ("abc", "abcde", "cde", "e"):
        change(world, target)
        world.write(target.encode())
    world.settle()
    assert world.configurations() == ["a+bc", "abc", "abc+de", "abcd+e", "abcde", "acde", "cde", "ce", "e"]
    assert applied(world.nodes["e"]) == [b"first", b"abc", b"abcde", b"cde", b"e"]
    assert world.nodes["e"].group.lease_until == float("inf")


def test_a_dead_voter_is_replaced_and_is_dismissed_by_nodes_that_it_never_knew(world) -> None:
    world.nodes["c"].crash()
    change(world, "de")
    world.nodes["c"].start()
    world.complete()
    assert world.holders() == "de"


def test_a_cancelled_addition_drops_the_non_voter(world) -> None:
    add_without_promoting(world, "abcd")
    world.retarget("abc")
    world.leader().is_suspended = False
    world.complete()
    assert (world.configurations(), world.holders()) == (["abc+d", "abc"], "abc")


@pytest.mark.parametrize("has_map", [True, False])
def test_a_wiped_voter_is_removed_and_added_again(make: Make, *, has_map: bool) -> None:
    world = make()
    change(world, "abd")
    world.write(b"kept")
    wiped = world.nodes["b"]
    wiped.wipe(has_map=has_map)
    wiped.start()
    if not has_map:
        world.run(1)
        wiped.follow()
    world.complete()
    assert world.configurations()[-3:] == ["ad", "ad+b", "abd"]
    assert applied(wiped) == [b"kept"]


def test_a_voter_that_lost_its_entries_is_refilled_in_place(world) -> None:
    change(world, "abd")
    before = world.configurations()
    world.nodes["d"].corrupt()
    world.complete()
    assert world.configurations() == before


def test_a_removal_that_would_lose_the_quorum_waits_and_says_why(world) -> None:
    world.nodes["b"].crash()
    world.retarget("ab")
    world.settle()
    assert "would lose the quorum, because b" in world.nodes["a"].membership.progress().waiting_for
    index = world.write(b"still available")
    world.run_until(lambda: world.nodes["c"].group.applied >= index)
    world.nodes["b"].start()
    world.complete()


def test_a_leader_with_an_outdated_map_does_not_undo_a_change(world) -> None:
    world.retarget("abc")
    world.retarget("abcd", informed="acd")
    world.run_until(lambda: len(world.nodes["b"].group.committed_configuration.voters) == 4)
    world.nodes["a"].group.transfer("b")
    world.settle()
    assert world.leader().name == "b"
    assert world.configurations()[-1] == "abcd"
    assert "newest cluster map" in world.nodes["b"].membership.progress().waiting_for


def test_the_founders_survive_a_restart_with_a_map_that_names_others(world) -> None:
    for node in world.nodes.values():
        node.crash()
    world.retarget("de")
    for node in world.nodes.values():
        node.start()
    assert world.nodes["a"].group.configuration == Configuration.of("abc")
    world.complete()


# -- non-voters


def test_non_voters_neither_commit_nor_keep_a_leader_or_its_lease(world) -> None:
    add_without_promoting(world, "abcde")
    group = world.nodes["a"].group
    assert set(group.lag()) == {"b", "c"}
    assert not group.may_lead("d")
    world.partition("ade")
    index = world.write(b"only on non-voters")
    world.run_until(lambda: group.matched("d") == group.matched("e") == index)
    world.run_until(lambda: group.lease_until < world.now, world.timing.election_min)
    world.run(10)
    assert group.commit < index
    assert world.leaders_now() == []


def test_the_vote_of_a_non_voter_does_not_count(world) -> None:
    add_without_promoting(world, "abcd")
    world.partition("bd")
    candidate = world.nodes["b"].group
    candidate.core.begin_term()
    candidate.receive("d", check([VOTED, 0, candidate.term]))
    assert not candidate.leader


def test_an_only_voter_with_non_voters_commits_nothing_before_it_is_durable(make: Make) -> None:
    world = make("a")
    add_without_promoting(world, "ab")
    world.sync_s = (1.0, 1.0)
    index = world.write(b"not synced")
    world.run(0.5)
    assert world.nodes["a"].group.commit < index


# -- configuration entries


def test_an_only_voter_syncs_the_promotion_before_sending_it_and_gives_up_its_unlimited_lease(make: Make) -> None:
    world = make("a")
    group = world.nodes["a"].group
    world.sync_s, world.record = (0.1, 0.1), True
    world.retarget("abc")
    world.run_until(lambda: group.is_replicated)
    assert group.lease_until < float("inf")
    assert group.needs_sync
    world.run_until(lambda: group.log.durable >= group.configuration_index)
    assert max(message.entries[-1][1] for _, _, message in world.appends()) < group.configuration_index
    world.complete()
    assert not group.needs_sync


def test_a_truncated_configuration_is_reverted(world) -> None:
    group = world.nodes["a"].group
    world.isolate("a")
    group.propose_configuration(Configuration.of("ab"))
    assert (group.other_voters, group.may_reconfigure) == (("b",), False)
    world.run_until(lambda: any(world.nodes[name].group.readable for name in "bc"))
    world.heal()
    world.settle()
    assert (group.configuration, group.configuration_index, group.other_voters) == (
        Configuration.of("abc"),
        0,
        ("b", "c"),
    )


def test_an_uncommitted_configuration_is_in_effect_after_a_restart(world) -> None:
    node = world.nodes["a"]
    world.isolate("a")
    node.group.propose_configuration(Configuration.of("ab"))
    world.run(0.1)
    node.crash()
    node.start()
    assert (node.group.configuration, node.group.committed_configuration_index) == (Configuration.of("ab"), 0)


def test_a_new_leader_changes_nothing_before_it_has_committed_an_entry(world) -> None:
    world.nodes["a"].crash()
    world.intercept = lambda _source, _target, message: message[0] != APPEND
    world.retarget("bcd")
    world.run_until(lambda: bool(world.leaders_now()))
    world.run(0.2)
    assert all(node.group.configuration_index == 0 for node in world.nodes.values())


def test_no_configuration_is_appended_during_a_suspended_run_or_a_chunked_append(world) -> None:
    node = world.nodes["a"]
    node.is_suspended = True
    world.retarget("abcd")
    world.settle()
    assert node.group.configuration_index == 0
    node.is_suspended = False
    last = node.group.propose(b"\0" * (world.tunables.log_chunk_bytes + 1))
    node.membership.tick()
    world.run_until(lambda: node.group.configuration_index > 0)
    assert node.group.configuration_index > last


@pytest.mark.parametrize(
    "body",
    [b"", b"\xc1", Configuration(voters={}).to_entry()[1:], b"\x82\xa6voters\x81\xa1a\xa0\xaanon_voters\x81\xa1a\xa0"],
    ids=["empty", "not MessagePack", "no voter", "voter and non-voter"],
)
def test_an_invalid_configuration_entry_is_refused(body: bytes) -> None:
    with pytest.raises(BadMessage, match="configuration entry 2"):
        check([APPEND, 0, 1, 0, 1, 0, 0.0, [[bytes([CONFIGURATION]) + body, 2, 1]]])


# -- invitations and dismissals


@pytest.mark.parametrize(
    ("role", "is_named", "status"),
    [
        ("non_voters", True, VoterStatus.LEARNER),
        ("non_voters", False, VoterStatus.STRANGER),
        ("voters", True, VoterStatus.STRANGER),
    ],
)
def test_only_the_named_incarnation_of_a_non_voter_is_admitted(
    make: Make, role: str, status: VoterStatus, *, is_named: bool
) -> None:
    world = make()
    node = world.nodes["d"]
    world.isolate("d")
    world.retarget("abcd", informed="d")
    members: dict[str, Any] = {"voters": {"a": ""}, "non_voters": {}}
    members[role]["d"] = node.identity.incarnation if is_named else "an earlier journal"
    node.receive("a", Invitation(INVITATION, 0, 7, 20, Configuration(**members)))
    assert node.group.log.voter_status is status
    assert node.group.term == (7 if status is VoterStatus.LEARNER else 0)


def test_a_dismissal_from_before_the_replica_was_added_is_ignored(world) -> None:
    change(world, "abcd")
    world.retarget("abc", informed="d")
    node = world.nodes["d"]
    node.receive("a", Dismissal(DISMISSAL, 0, 1, 2, Configuration.of("abc")))
    world.settle()
    assert node.has_replica


def test_a_candidate_that_loses_its_entries_is_not_elected_by_the_votes_in_flight(world) -> None:
    node = world.nodes["b"]
    node.group.core.begin_term()
    node.corrupt()
    node.receive("c", [VOTED, 0, node.group.term])
    assert not node.group.leader


def test_a_forced_configuration_lets_a_survivor_lead_and_grow_again(world) -> None:
    change(world, "abd")
    world.write(b"kept")
    world.settle()
    world.nodes["a"].wipe()
    world.nodes["b"].wipe()
    survivor = world.nodes["d"]
    world.retarget("dce")
    forced = Configuration(voters={"d": ""}, epoch=world.epoch)
    with pytest.raises(ValueError, match="not above"):
        force_configuration(survivor.group.log, survivor.identity, forced, survivor.group.term)
    force_configuration(survivor.group.log, survivor.identity, forced, survivor.group.term + 1)
    survivor.journal.close()
    survivor.crash()
    survivor.start()
    world.complete()
    assert applied(world.nodes["e"]) == [b"kept"]


# -- random schedules


@pytest.mark.parametrize("seed", seeds(quick=1, total=24))
def test_random_changes_under_faults_are_safe_and_complete(make: Make, seed: int) -> None:
    scenario = ChangeScenario(make(("abc", "a", "abcde")[seed % 3], seed=seed))
    scenario.run(80)
    scenario.finish()
