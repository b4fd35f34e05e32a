"""Chooses a Raft leader's next membership change on the way to a target set of voters. All functions are pure.

The order of the steps keeps as many healthy voters as possible: new members first catch up as non-voters, are then
promoted, and only then are the old voters removed. `docs/internals/membership.md` explains why each rule is needed.

A voter that has lost only data is refilled by the leader, and reports itself as a learner meanwhile. One that has lost
its journal is *wiped*.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from respkv.raft.configuration import Configuration
from respkv.raft.log import VoterStatus

PROMOTION_LAG_MAX: Final = 1000  # entries


class Member(NamedTuple):
    """What the leader knows about a node.

    Attributes:
        is_connected: there is a connection to the node.
        is_responsive: its replica has responded to this leader within the last election timeout.
        is_replicating: its replica has acknowledged entries in this term, and needs none that are trimmed.
        status, incarnation: as its replica reported them over the current connection; None and empty if it has not. The
            status is `VOTER` if it may vote, `LEARNER` while it is refilled or halted, and `STRANGER` or `NEW` if it is
            wiped or new.
        lag: the number of entries that it has not acknowledged.
        is_repair_source: its replica may have data intact that another replica is waiting for.
        why_unverified: for a non-voter whose data must be verified before its promotion, a clause such as "is being
            compared"; otherwise empty.
    """

    is_connected: bool = False
    is_responsive: bool = False
    is_replicating: bool = False
    status: VoterStatus | None = None
    incarnation: str = ""
    lag: int = 0
    is_repair_source: bool = False
    why_unverified: str = ""

    @property
    def is_healthy(self) -> bool:
        """Whether the replica can both acknowledge entries and vote."""
        return self.is_connected and self.is_responsive and self.is_replicating and self.status is VoterStatus.VOTER

    @property
    def has_lost_journal(self) -> bool:
        return self.status in {VoterStatus.STRANGER, VoterStatus.NEW}


class Wait(NamedTuple):
    """No step is possible now. `reason` is a sentence for the operator."""

    reason: str


@dataclass(frozen=True)
class Leave:
    """The leader must transfer its leadership. The next leader then removes it from the voters."""


Step = Configuration | Leave | Wait


@dataclass(frozen=True, kw_only=True)
class Situation:
    """The leader's view of its Raft group, from which `next_step` chooses a step.

    Attributes:
        leader: the leader's node id.
        current: the committed configuration. The log must hold no later one.
        target, epoch: the wanted voters, starting with the preferred leader, and the version of the cluster topology
            that lists them.
        members: an entry for every node in `current` and `target`, including the leader.
    """

    leader: str
    current: Configuration
    target: tuple[str, ...]
    epoch: int
    members: Mapping[str, Member]


def next_step(situation: Situation) -> Step | None:
    """Returns what the leader does next, or None if the configuration is the target."""
    if is_map_outdated(situation):
        return Wait(f"The leader, {situation.leader}, has not received the newest cluster map.")
    for choose in (_update_non_voters, _remove_wiped_voter, _await_repair, _promote, _remove_surplus_voter):
        step = choose(situation)
        if step is not None:
            return step
    return None


# -- the rules


def is_map_outdated(situation: Situation) -> bool:
    return situation.epoch < situation.current.epoch


def is_caught_up(member: Member) -> bool:
    """Whether a non-voter may be promoted."""
    return member.is_healthy and member.lag < PROMOTION_LAG_MAX


def promoted_together(current: Configuration) -> int:
    """The number of non-voters that one configuration entry promotes.

    A single voter goes straight to three if it can, because two voters tolerate no failure.
    """
    return 2 if len(current.voters) == 1 and len(current.non_voters) > 1 else 1


def has_quorum(voters: Iterable[str], members: Mapping[str, Member]) -> bool:
    """Whether a majority of `voters` is healthy."""
    healthy = [members[name].is_healthy for name in voters]
    return 2 * sum(healthy) > len(healthy)


# -- the steps


def _update_non_voters(situation: Situation) -> Step | None:
    """Makes the non-voters exactly the target nodes that do not vote yet, and records their incarnations.

    The same configuration entry records a new topology version (`epoch`). It changes no voter, so it needs no further
    check.
    """
    current, members = situation.current, situation.members
    non_voters = {
        name: members[name].incarnation or current.non_voters.get(name, "")
        for name in situation.target
        if name not in current.voters
    }
    wanted = replace(current, non_voters=non_voters, epoch=situation.epoch)
    return None if wanted == current else wanted


def _remove_wiped_voter(situation: Situation) -> Step | None:
    """Removes a voter that has lost its journal. If it is in the target, it is then added again as a new member."""
    wiped = [name for name in situation.current.voters if situation.members[name].has_lost_journal]
    return _remove_one_of(wiped, situation) if wiped else None


def _await_repair(situation: Situation) -> Step | None:
    """While a voter is being refilled or is halted, allows no change of voters other than its removal."""
    current, target = situation.current, situation.target
    learners = [name for name in current.voters if situation.members[name].status is VoterStatus.LEARNER]
    if not learners or current.voters.keys() == set(target):
        return None
    surplus = [name for name in learners if name not in target]
    if surplus:
        return _remove_one_of(surplus, situation)
    return Wait(f"Voter {learners[0]} has lost data or has a full disk, and must catch up first.")


def _promote(situation: Situation) -> Step | None:
    current, members = situation.current, situation.members
    if not current.non_voters:
        return None
    count = promoted_together(current)
    ready = [name for name in current.non_voters if is_caught_up(members[name])][:count]
    if len(ready) < count:
        name = next(name for name in current.non_voters if name not in ready)
        return Wait(f"New replica {name} {_why_not_caught_up(members[name])}.")
    for name in ready:
        if reason := members[name].why_unverified:
            return Wait(f"New replica {name} {reason}.")
    voters = current.voters | {name: current.non_voters[name] for name in ready}
    if not has_quorum(voters, members):
        return _no_quorum(f"Promoting {' and '.join(ready)}", voters, members)
    non_voters = {name: incarnation for name, incarnation in current.non_voters.items() if name not in ready}
    return replace(current, voters=voters, non_voters=non_voters)


def _why_not_caught_up(member: Member) -> str:
    if not member.is_connected:
        return "is not connected"
    if member.status is None or member.has_lost_journal:
        return "has not been created yet"
    return "is still copying the shard" if member.is_responsive else "does not respond"


def _remove_surplus_voter(situation: Situation) -> Step | None:
    """Removes a voter that is not in the target: unhealthy ones first, and the leader last.

    The leader transfers leadership instead, and the new leader removes it.
    """
    leader, members = situation.leader, situation.members
    surplus = [name for name in situation.current.voters if name not in situation.target]
    others = sorted((name for name in surplus if name != leader), key=lambda name: members[name].is_healthy)
    if others:
        return _remove_one_of(others, situation)
    return _leave(situation) if surplus else None


def _leave(situation: Situation) -> Step:
    """Transfers leadership away from a leader that is to be removed. A leader never removes itself."""
    removal = _remove_one_of([situation.leader], situation)
    return removal if isinstance(removal, Wait) else Leave()


def _remove_one_of(names: list[str], situation: Situation) -> Step:
    """Returns the configuration without the voter `names[0]`, or a `Wait` if the others still need it."""
    current, members = situation.current, situation.members
    voters = {name: incarnation for name, incarnation in current.voters.items() if name != names[0]}
    if not has_quorum(voters, members):
        return _no_quorum(f"Removing {names[0]}", voters, members)
    if members[names[0]].is_repair_source:
        return Wait(f"Voter {names[0]} may have the last intact copy of data that another replica is repairing.")
    return replace(current, voters=voters)


def _no_quorum(action: str, voters: Iterable[str], members: Mapping[str, Member]) -> Wait:
    unavailable = [name for name in voters if not members[name].is_healthy]
    verb = "is" if len(unavailable) == 1 else "are"
    return Wait(f"{action} would lose the quorum, because {', '.join(unavailable)} {verb} not available.")
