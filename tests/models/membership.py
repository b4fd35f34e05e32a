"""An explicit-state model of Raft membership changes with disk loss, as `docs/internals/membership.md` describes them.

`search` visits every state that a `Scenario` can reach and returns the shortest trace to a violation: two leaders in
one term, a new leader that lacks a committed entry, or two different committed entries at one index. A scenario bounds
the search by naming the campaigns, configurations and faults that may occur; their order is free.

The model leaves out time, leases and snapshots. An election is one step, and so is copying a leader's log to one
follower. Invitations are never lost: each can arrive at any later time, any number of times. The leader may make any
change that is safe, whatever the health of the members, so the rules that only protect availability are not modelled.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, IntEnum
from itertools import combinations
from typing import NamedTuple


class Rule(Enum):
    ONE_VOTER_PER_ENTRY = "an entry adds or removes one voter, except that a single voter may add two"
    PREVIOUS_COMMITTED = "a configuration entry waits until the previous one is committed"
    OWN_TERM_FIRST = "a leader commits an entry of its own term before it changes the configuration"
    ONLY_VOTERS_COUNT = "the acknowledgement of a non-voter does not count towards a majority"
    SYNCED_BEFORE_SENT = "a single voter syncs a configuration entry before it sends it"
    LEARNER_AFTER_DATA_LOSS = "a replica that has lost entries does not vote until a leader has refilled it"
    NEW_ASKS_MOST_OTHERS = "a new founder votes once more than half of the others know its incarnation"
    STRANGER_ASKS_ALL = "a stranger takes the highest term of all other founders"
    FOUNDERS_ONLY_BEFORE_CHANGE = "a replica that holds a configuration entry does not respond to a stranger"
    INVITATION_NAMES_INCARNATION = "an invitation admits only the incarnation that it names as a non-voter"
    ADMITTED_AS_LEARNER = "an admitted replica does not vote until it has caught up"
    ADMITTED_IN_LEADERS_TERM = "an admitted replica adopts the term of the invitation"
    TOMBSTONE_KEEPS_TERM = "a dropped replica keeps its term"


class Status(IntEnum):
    VOTER = 0
    LEARNER = 1
    STRANGER = 2  # also stands for a node without a replica
    NEW = 3


class Members(NamedTuple):
    """A configuration. Nodes are single letters; `incarnations` belong to `non_voters`, in order."""

    voters: str
    non_voters: str = ""
    incarnations: tuple[int, ...] = ()


class Entry(NamedTuple):
    term: int
    members: Members | None = None


class Node(NamedTuple):
    """One node. `term` implies that its vote in that term is cast.

    Attributes:
        met: the founders, with their incarnations, that have introduced themselves to it.
        matched: on a leader, the length of the log that each node has acknowledged; otherwise None.
        commit: on a leader, the length of the log that it has committed.
        is_synced: false while a leader's last entry can be lost in a power failure.
    """

    status: Status
    incarnation: int = 0
    term: int = 0
    log: tuple[Entry, ...] = ()
    met: frozenset[tuple[str, int]] = frozenset()
    matched: tuple[int, ...] | None = None
    commit: int = 0
    is_synced: bool = True


class State(NamedTuple):
    """The nodes, what has been committed and sent, and the number of changes, writes and faults that are left."""

    nodes: tuple[Node, ...]
    changes: int
    writes: int
    faults: int
    committed: tuple[Entry, ...] = ()
    led_terms: frozenset[int] = frozenset()
    invitations: frozenset[tuple[int, Members]] = frozenset()


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """The bounds of a search.

    Attributes:
        campaigns: the elections that may be held, such as "a1 b2" for node a in term 1 and node b in term 2.
        configurations: those that a leader may propose, such as "abc abc+d", with the non-voters after the plus sign.
        changes, writes, faults: how many configuration entries, other entries and faults there may be.
        wiped, corrupted, unplugged: the nodes that may lose their journal, their entries, or power.
        dropped: the nodes that may drop their replica once any committed configuration has excluded them.
        is_founded: whether the founders have met before the first step.
    """

    founders: str
    spares: str = ""
    campaigns: str
    configurations: str = ""
    changes: int = 0
    writes: int = 0
    faults: int = 1
    wiped: str = ""
    corrupted: str = ""
    unplugged: str = ""
    dropped: str = ""
    is_founded: bool = True


class Result(NamedTuple):
    """`trace` is empty if no violation was found. `is_complete` is false if the search stopped early."""

    states: int
    is_complete: bool
    trace: list[str]


class Violation(NamedTuple):
    what: str


Steps = Iterator[tuple[str, State | Violation]]


def search(scenario: Scenario, without: Rule | None = None, states_max: int = 200_000) -> Result:
    """Searches breadth first, with every rule in force except `without`."""
    model = _Model(scenario, set(Rule) - {without})
    start = model.initial()
    origins: dict[State, tuple[State, str] | None] = {start: None}
    queue = deque([start])
    while queue and len(origins) < states_max:
        state = queue.popleft()
        for action, successor in model.steps(state):
            if isinstance(successor, Violation):
                trace = [f"{action}: {successor.what}"]
                while (origin := origins[state]) is not None:
                    state = origin[0]
                    trace.append(origin[1])
                return Result(len(origins), is_complete=False, trace=trace[::-1])
            if successor not in origins:
                origins[successor] = state, action
                queue.append(successor)
    return Result(len(origins), is_complete=not queue, trace=[])


def _last_change(log: tuple[Entry, ...]) -> int:
    """Returns the length of `log` up to its last configuration entry, or 0."""
    return next((length for length in range(len(log), 0, -1) if log[length - 1].members), 0)


def _recency(node: Node) -> tuple[int, int]:
    return (node.log[-1].term if node.log else 0), len(node.log)


def _follower(node: Node, term: int) -> Node:
    return node._replace(term=term, matched=None, commit=0, is_synced=True)


class _Model:
    def __init__(self, scenario: Scenario, rules: set[Rule]) -> None:
        self.scenario = scenario
        self.rules = rules
        self.names = scenario.founders + scenario.spares
        self.campaigns = [(word[0], int(word[1:])) for word in scenario.campaigns.split()]
        self.configurations = [word.partition("+")[::2] for word in scenario.configurations.split()]

    def initial(self) -> State:
        scenario = self.scenario
        founded = Node(Status.VOTER, met=frozenset((name, 0) for name in scenario.founders))
        founder = founded if scenario.is_founded else Node(Status.NEW)
        nodes = tuple(founder if name in scenario.founders else Node(Status.STRANGER) for name in self.names)
        return State(nodes, scenario.changes, scenario.writes, scenario.faults)

    def steps(self, state: State) -> Steps:
        for name, term in self.campaigns:
            yield from self._elect(state, name, term)
        for name, node in zip(self.names, state.nodes, strict=True):
            if node.matched is not None:
                yield from self._replicate(state, name, node)
                yield from self._append(state, name, node)
            if node.status is Status.NEW:
                yield from self._introduce(state, name, node)
            if node.status is Status.STRANGER:
                yield from self._bound_term(state, name, node)
            if node.status >= Status.STRANGER:
                yield from self._admit(state, name, node)
            yield from self._drop(state, name, node)
            if state.faults:
                yield from self._fail(state._replace(faults=state.faults - 1), name, node)

    def _node(self, state: State, name: str) -> Node:
        return state.nodes[self.names.index(name)]

    def _with(self, state: State, changed: dict[str, Node]) -> State:
        return state._replace(nodes=tuple(map(changed.get, self.names, state.nodes)))

    def _members(self, log: tuple[Entry, ...]) -> Members:
        length = _last_change(log)
        return (log[length - 1].members if length else None) or Members(self.scenario.founders)

    # -- Raft

    def _elect(self, state: State, name: str, term: int) -> Steps:
        candidate = self._node(state, name)
        voters = self._members(candidate.log).voters
        if candidate.status is not Status.VOTER or name not in voters or candidate.term >= term:
            return
        others = {other: self._node(state, other) for other in voters if other != name}
        willing = [
            other
            for other, node in others.items()
            if node.status is Status.VOTER and node.term < term and _recency(node) <= _recency(candidate)
        ]
        committed = state.committed
        for quorum in combinations(willing, len(voters) // 2):
            action = f"{name} is elected in term {term} by {name}{''.join(quorum)}"
            if term in state.led_terms:
                yield action, Violation("the term has two leaders")
            elif committed and term > committed[-1].term and candidate.log[: len(committed)] != committed:
                yield action, Violation("it lacks a committed entry")
            else:
                voted = self._with(state, {other: _follower(others[other], term) for other in quorum})
                log, matched = (*candidate.log, Entry(term)), (0,) * len(self.names)
                leader = _follower(candidate, term)._replace(log=log, matched=matched)
                yield action, self._commit(voted._replace(led_terms=state.led_terms | {term}), name, leader)

    def _replicate(self, state: State, name: str, leader: Node) -> Steps:
        """Copies the leader's log to one member, which makes a learner a voter."""
        if not leader.is_synced:
            yield f"{name} syncs", self._commit(state, name, leader._replace(is_synced=True))
            if Rule.SYNCED_BEFORE_SENT in self.rules:
                return
        members, log = self._members(leader.log), leader.log
        assert leader.matched is not None
        for other in members.voters + members.non_voters:
            follower = self._node(state, other)
            if other == name or follower.status > Status.LEARNER or follower.term > leader.term:
                continue
            copied = self._with(state, {other: _follower(follower, leader.term)._replace(status=Status.VOTER, log=log)})
            matched = tuple(
                len(log) if each == other else was for each, was in zip(self.names, leader.matched, strict=True)
            )
            yield f"{name} replicates to {other}", self._commit(copied, name, leader._replace(matched=matched))

    def _commit(self, state: State, name: str, leader: Node) -> State | Violation:
        """Stores the leader, after committing what a majority has acknowledged and sending invitations for it."""
        members, log = self._members(leader.log), leader.log
        assert leader.matched is not None
        matched = dict(zip(self.names, leader.matched, strict=True)) | {name: len(log) - (not leader.is_synced)}
        counted = members.voters if Rule.ONLY_VOTERS_COUNT in self.rules else members.voters + members.non_voters
        length = sorted((matched[each] for each in counted), reverse=True)[len(members.voters) // 2]
        if length <= leader.commit or log[length - 1].term != leader.term:
            return self._with(state, {name: leader})
        shared = min(length, len(state.committed))
        if log[:shared] != state.committed[:shared]:
            return Violation("it commits an entry that contradicts a committed one")
        committed = self._members(log[:length])
        return self._with(state, {name: leader._replace(commit=length)})._replace(
            committed=max(state.committed, log[:length], key=len),
            invitations=state.invitations | ({(leader.term, committed)} if committed.non_voters else set()),
        )

    def _append(self, state: State, name: str, leader: Node) -> Steps:
        if not leader.is_synced:
            return
        if state.writes:
            written = leader._replace(log=(*leader.log, Entry(leader.term)))
            yield f"{name} appends a write", self._commit(state._replace(writes=state.writes - 1), name, written)
        if not state.changes or not self._may_reconfigure(leader):
            return
        current = self._members(leader.log)
        is_synced = name not in self.scenario.unplugged or current.voters != name
        for voters, non_voters in self.configurations:
            members = Members(voters, non_voters, tuple(self._node(state, each).incarnation for each in non_voters))
            if name in voters and members != current and self._may_follow(current, members):
                changed = leader._replace(log=(*leader.log, Entry(leader.term, members)), is_synced=is_synced)
                action = f"{name} appends the configuration {voters}{'+' if non_voters else ''}{non_voters}"
                yield action, self._commit(state._replace(changes=state.changes - 1), name, changed)

    def _may_reconfigure(self, leader: Node) -> bool:
        if Rule.OWN_TERM_FIRST in self.rules and not leader.commit:
            return False
        length = _last_change(leader.log)
        is_pending = length > leader.commit and leader.log[length - 1].term == leader.term
        return not is_pending or Rule.PREVIOUS_COMMITTED not in self.rules

    def _may_follow(self, current: Members, members: Members) -> bool:
        """Voters are added only by promotion, and are never demoted."""
        before, after = set(current.voters), set(members.voters)
        if not after - before <= set(current.non_voters) or not before.isdisjoint(members.non_voters):
            return False
        return len(before ^ after) <= (2 if len(before) == 1 else 1) or Rule.ONE_VOTER_PER_ENTRY not in self.rules

    # -- gaining a vote

    def _responding_founders(self, state: State, name: str) -> list[str]:
        founders = [other for other in self.scenario.founders if other != name]
        if Rule.FOUNDERS_ONLY_BEFORE_CHANGE not in self.rules:
            return founders
        return [other for other in founders if not _last_change(self._node(state, other).log)]

    def _introduce(self, state: State, name: str, node: Node) -> Steps:
        """A founder with an empty journal learns from some of the others whether it has had another journal."""
        others = len(self.scenario.founders) - 1
        needed = others // 2 + (Rule.NEW_ASKS_MOST_OTHERS in self.rules)
        for names in combinations(self._responding_founders(state, name), needed):
            asked = {other: self._node(state, other) for other in names}
            action = f"{name} introduces itself to {''.join(names)}"
            if any(known == name and it != node.incarnation for each in asked.values() for known, it in each.met):
                yield action, self._with(state, {name: node._replace(status=Status.STRANGER)})
            else:
                met = {other: each._replace(met=each.met | {(name, node.incarnation)}) for other, each in asked.items()}
                yield action, self._with(state, met | {name: node._replace(status=Status.VOTER)})

    def _bound_term(self, state: State, name: str, node: Node) -> Steps:
        """A wiped founder, which may have an outdated view of the members, asks the other founders for their terms."""
        if name not in self.scenario.founders or not node.incarnation or node.term:
            return
        needed = len(self.scenario.founders) - 1 if Rule.STRANGER_ASKS_ALL in self.rules else 1
        for names in combinations(self._responding_founders(state, name), needed):
            term = max((self._node(state, other).term for other in names), default=0)
            learner = node._replace(status=Status.LEARNER, term=term)
            yield f"{name} takes term {term} from {''.join(names)}", self._with(state, {name: learner})

    def _admit(self, state: State, name: str, node: Node) -> Steps:
        for term, members in sorted(state.invitations):
            named = dict(zip(members.non_voters, members.incarnations, strict=True)).get(name)
            if named is None or (named != node.incarnation and Rule.INVITATION_NAMES_INCARNATION in self.rules):
                continue
            admitted = node._replace(
                status=Status.LEARNER if Rule.ADMITTED_AS_LEARNER in self.rules else Status.VOTER,
                term=max(node.term, term) if Rule.ADMITTED_IN_LEADERS_TERM in self.rules else node.term,
            )
            yield f"{name} accepts an invitation of term {term}", self._with(state, {name: admitted})

    # -- losing state

    def _drop(self, state: State, name: str, node: Node) -> Steps:
        if name not in self.scenario.dropped or node.status > Status.LEARNER:
            return
        configurations = [entry.members for entry in state.committed if entry.members]
        if any(name not in members.voters + members.non_voters for members in configurations):
            term = node.term if Rule.TOMBSTONE_KEEPS_TERM in self.rules else 0
            yield f"{name} drops its replica", self._with(state, {name: Node(Status.STRANGER, node.incarnation, term)})

    def _fail(self, state: State, name: str, node: Node) -> Steps:
        scenario = self.scenario
        if name in scenario.wiped:
            empty = Node(Status.NEW if name in scenario.founders else Status.STRANGER, node.incarnation + 1)
            yield f"{name} loses its journal", self._with(state, {name: empty})
        if name in scenario.corrupted and node.status is Status.VOTER:
            status = Status.LEARNER if Rule.LEARNER_AFTER_DATA_LOSS in self.rules else Status.VOTER
            emptied = _follower(node, node.term)._replace(status=status, log=())
            yield f"{name} loses its entries", self._with(state, {name: emptied})
        if not node.is_synced:
            restarted = _follower(node, node.term)._replace(log=node.log[:-1])
            yield f"{name} loses power", self._with(state, {name: restarted})
