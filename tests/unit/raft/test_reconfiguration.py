"""The order of a leader's configuration entries, and the conditions under which it waits."""

from __future__ import annotations

import pytest

from respkv.raft.configuration import Configuration, ConfigurationHistory, Indexed
from respkv.raft.log import NO_OP, VoterStatus
from respkv.raft.reconfiguration import PROMOTION_LAG_MAX, Leave, Member, Situation, Step, Wait, next_step

HEALTHY = Member(is_connected=True, is_responsive=True, is_replicating=True, status=VoterStatus.VOTER)
DEAD = Member()
LEARNER = HEALTHY._replace(status=VoterStatus.LEARNER)
WIPED = Member(is_connected=True, status=VoterStatus.STRANGER)


def configuration(text: str, epoch: int = 2) -> Configuration:
    voters, _, non_voters = text.partition("+")
    return Configuration(voters=dict.fromkeys(voters, ""), non_voters=dict.fromkeys(non_voters, ""), epoch=epoch)


def step(current: str, target: str, epoch: int = 2, **members: Member) -> Step | None:
    """Returns the next step of leader a, for whom all nodes other than `members` are healthy."""
    known = dict.fromkeys("abcdef", HEALTHY) | members
    return next_step(
        Situation(leader="a", current=configuration(current), target=tuple(target), epoch=epoch, members=known)
    )


@pytest.mark.parametrize(
    ("current", "target", "members", "following"),
    [
        ("abc", "abd", {}, "abc+d"),
        ("abc+d", "abd", {}, "abcd"),
        ("abcd", "abd", {}, "abd"),
        ("abc+de", "abcde", {}, "abcd+e"),
        ("abc+de", "abcde", {"d": DEAD}, "abce+d"),
        ("a+bc", "abc", {}, "abc"),
        ("a+bcd", "abcd", {}, "abc+d"),
        ("a+b", "b", {}, "ab"),
        ("ab", "a", {}, "a"),
        ("abc+d", "abc", {"d": DEAD}, "abc"),
        ("abcde", "abc", {"e": DEAD}, "abcd"),
        ("abcd", "bc", {}, "abc"),
        ("abc", "abc", {"c": WIPED}, "ab"),
        ("abc+d", "abd", {"c": LEARNER}, "ab+d"),
    ],
)
def test_the_next_configuration(current: str, target: str, members: dict[str, Member], following: str) -> None:
    assert step(current, target, **members) == configuration(following)


@pytest.mark.parametrize(
    ("current", "target", "members", "reason"),
    [
        ("abc+d", "abd", {"d": DEAD}, "d is not connected"),
        ("abc+d", "abd", {"d": WIPED}, "d has not been created"),
        ("abc+d", "abd", {"d": LEARNER}, "d is still copying"),
        ("abc+d", "abd", {"d": HEALTHY._replace(lag=PROMOTION_LAG_MAX)}, "d is still copying"),
        ("abc+d", "abd", {"d": HEALTHY._replace(is_responsive=False)}, "d does not respond"),
        ("a+bc", "abc", {"c": LEARNER}, "c is still copying"),
        ("abc+d", "abcd", {"c": LEARNER}, "Voter c has lost data"),
        ("abc", "ab", {"b": DEAD}, "Removing c would lose the quorum, because b is not available"),
        ("abc", "bc", {"b": DEAD}, "Removing a would lose the quorum, because b is not available"),
        ("abc", "abc", {"b": DEAD, "c": WIPED}, "Removing c would lose the quorum"),
        ("abc+d", "abcd", {"b": DEAD, "c": DEAD}, "Promoting d would lose the quorum, because b, c are not available"),
    ],
)
def test_a_step_that_is_not_possible_says_why(
    current: str, target: str, members: dict[str, Member], reason: str
) -> None:
    waiting = step(current, target, **members)
    assert isinstance(waiting, Wait)
    assert reason in waiting.reason


def test_nothing_is_done_at_the_target_even_if_a_voter_is_dead_or_being_refilled() -> None:
    assert step("abcde", "edcba", b=DEAD, c=LEARNER) is None


def test_the_leader_transfers_leadership_instead_of_removing_itself() -> None:
    assert step("abcd", "bcd", b=DEAD) == Leave()


def test_a_new_epoch_is_recorded_and_an_older_map_changes_nothing() -> None:
    assert step("abc", "abc", epoch=3) == configuration("abc", epoch=3)
    assert isinstance(step("abc", "ab", epoch=1), Wait)


def test_the_incarnation_of_a_non_voter_is_recorded_before_anything_else() -> None:
    recorded = step("abc+d", "abd", d=WIPED._replace(incarnation="new"))
    assert isinstance(recorded, Configuration)
    assert recorded.non_voters == {"d": "new"}


def test_entries_at_or_before_the_committed_configuration_have_no_effect() -> None:
    invited = Indexed(9, configuration("bcd+a"))
    history = ConfigurationHistory(invited)
    history.append([(configuration("a").to_entry(), 5, 1), (NO_OP, 6, 2)])
    history.commit(Indexed(5, configuration("a")))
    assert history.latest == history.committed == invited
