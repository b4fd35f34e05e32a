"""Decides how a replica replaces corrupt files whose keys are unknown, such as a block of RocksDB.

The replica keeps its files and its vote, tells the others its *condition*, and so asks the leader for a snapshot. A
corrupt leader first transfers leadership to a replica in a better condition. If there is none, it offers its own
corrupt files to the other corrupt replicas. Each of them rebuilds intact data from those and its own
(`respkv.storage.rebuilding`), and can then lead. A leader that must do without them rebuilds its data from its own
files, in which case its corrupt values become unreadable keys.

A replica makes `ATTEMPTS_MAX` offers to each peer and one attempt alone. It then logs the remedy, and serves the rest
of its data as far as it can.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from enum import IntEnum
from typing import Final

import structlog

from respkv.raft.group import Group
from respkv.storage.errors import Damaged

log = structlog.get_logger()

ATTEMPTS_MAX: Final = 3
RETRY_S: Final = 60.0  # after an attempt that failed for lack of space
_REMEDY: Final = (
    "keep the data directories of all replicas, and start any that is down; otherwise stop all nodes and run"
    " `respkv recover --rebuild-corrupt-shards`, or restore a backup"
)
_WAITING_REMEDY: Final = (
    "these nodes may have data that is corrupt here: start them, or free disk space on them; if they are lost and the"
    " shard has no majority, stop all nodes and run `respkv recover`"
)


class Condition(IntEnum):
    """The state of a replica's data, from the best to the worst. The values are sent to peers."""

    INTACT = 0  # as far as is known, and apart from unreadable keys
    CORRUPT = 1
    STUCK = 2  # the corruption keeps it from applying the next entry
    EMPTY = 3  # it has only its Raft log. If it leads, it passes that on, and has no files to offer


def able_successors(group: Group) -> list[str]:
    """On a leader, returns the replicas that could take over without a snapshot, which a corrupt leader cannot send."""
    available = (name for name in group.other_voters if group.may_lead(name) and group.is_responsive(name))
    return sorted(name for name in available if name not in group.needs_snapshot)


class Replacement:
    """The conditions of a shard's replicas, as one of them knows them.

    Attributes:
        corruption: the first corruption that requires this replica's files to be replaced; None if they are intact.
        peers: the condition of each connected replica that is not intact.
        has_given_up: all offers and the attempt alone have failed.
    """

    def __init__(self, group: Group, awaits_invitation: Callable[[str], bool]) -> None:
        self.corruption: Damaged | None = None
        self.condition = Condition.INTACT
        self.peers: dict[str, Condition] = {}
        self._group = group
        self._awaits_invitation = awaits_invitation
        self._offers: Counter[str] = Counter()
        self._tried_logs: set[str] = set()  # the empty replicas to which this one has transferred leadership
        self._has_tried_alone = self.has_given_up = False
        self._retry_at = self._warn_at = 0.0

    @property
    def is_required(self) -> bool:
        """Whether this replica's files have to be replaced."""
        return self.corruption is not None

    def require(self, corruption: Damaged, condition: Condition) -> None:
        self.corruption = self.corruption or corruption
        self.condition = max(self.condition, condition)

    def complete(self) -> None:
        """Records that the replica's files were replaced."""
        self.corruption, self.condition = None, Condition.INTACT
        self._offers.clear()
        self._tried_logs.clear()
        self._has_tried_alone = self.has_given_up = False

    def follow(self, conditions: dict[str, Condition]) -> None:
        """Adopts the conditions that the connected nodes have announced. A node that returns gets new offers."""
        peers: dict[str, Condition] = {
            name: condition for name, condition in conditions.items() if condition is not Condition.INTACT
        }
        for name in peers.keys() ^ self.peers.keys():
            del self._offers[name]
            self._tried_logs.discard(name)
        self.peers = peers

    def successors_no_worse(self) -> list[str]:
        """On the leader, returns the replicas that could take over, and whose condition is no worse than its own.

        Any other would hand leadership back at once.
        """
        able = able_successors(self._group)
        return [name for name in able if self.peers.get(name, Condition.INTACT) <= self.condition]

    def _has_better_successor(self) -> bool:
        return any(self.peers.get(name, Condition.INTACT) < self.condition for name in able_successors(self._group))

    @property
    def may_be_helped(self) -> bool:
        """On a corrupt leader, whether a peer could take over, at once or after a rebuild from both their files."""
        return self._has_better_successor() or bool(self._peers_to_offer() & self._group.nodes.keys())

    def note_transfer(self, to: str) -> None:
        """Records a transfer for a repair request, so that each of `other_logs` is tried only once."""
        if to in self.other_logs():
            self._tried_logs.add(to)

    def other_logs(self) -> list[str]:
        """On an empty leader whose log does not reach back to a peer's data, the empty voters whose log may."""
        group, empty = self._group, {name for name, its in self.peers.items() if its is Condition.EMPTY}
        if self.condition is not Condition.EMPTY or not group.needs_snapshot - empty:
            return []
        return sorted(empty.intersection(group.other_voters) - group.needs_snapshot - self._tried_logs)

    def take_offers(self, wanted: set[str]) -> set[str]:
        """On a corrupt leader, returns those of the followers that want a snapshot to which it may offer its files."""
        if self._has_better_successor():
            return set()
        offers = wanted & self._peers_to_offer()
        self._offers.update(offers)
        return offers

    def take_attempt_alone(self) -> bool:
        """On a corrupt leader that has nothing to offer, returns whether it should rebuild its data from itself."""
        if self.may_be_helped or self.awaits_voters(self.peers.keys()) or self._group.clock.now() < self._retry_at:
            return False
        if self.condition is Condition.EMPTY:
            if self._unavailable_voters() or self.other_logs() or self._group.transferring is not None:
                return False
        elif not self._has_tried_alone:
            self._has_tried_alone = True
            return True
        if not self.has_given_up:
            self.has_given_up = True
            log.error("repair_impossible", shard=self._group.shard, reason=str(self.corruption), remedy=_REMEDY)
        return False

    def postpone_attempt_alone(self) -> None:
        """Allows another attempt after `RETRY_S`, because it was not the corruption that made the last one fail."""
        if self._has_tried_alone:
            self._has_tried_alone, self._retry_at = False, self._group.clock.now() + RETRY_S

    def _peers_to_offer(self) -> set[str]:
        """The peers that may yet rebuild intact data from their own files and this replica's."""
        if self.condition is Condition.EMPTY:
            return set()
        return {name for name, its in self.peers.items() if its < Condition.EMPTY and self._offers[name] < ATTEMPTS_MAX}

    # -- waiting for voters

    def awaits_voters(self, lacking: AbstractSet[str]) -> bool:
        """On the leader, returns whether it must wait before it writes markers for data that the nodes `lacking` lack.

        A voter that installs markers may give up its own copy. So the leader waits for an unavailable voter that may
        have the data, if another may have it too, or if that voter has itself asked for a snapshot.
        """
        group, awaited = self._group, self._unavailable_voters() - lacking
        receivers = filter(group.is_connected, group.needs_snapshot.intersection(group.other_voters))
        if not awaited or (len(awaited) == 1 and not set(receivers) - group.refilling - lacking):
            return False
        if group.clock.now() >= self._warn_at:
            self._warn_at = group.clock.now() + RETRY_S
            log.warning("repair_postponed", shard=group.shard, voters=sorted(awaited), remedy=_WAITING_REMEDY)
        return True

    def _unavailable_voters(self) -> set[str]:
        """On the leader, returns the voters that cannot take over now, but may later, without a snapshot from it.

        The reason does not matter: a voter counts unless it has shown that it depends on a snapshot, or on an
        invitation. That takes a commit, which may in turn take a snapshot.
        """
        voters = set(self._group.other_voters).difference(able_successors(self._group))
        return {name for name in voters if not (self._depends_on_snapshot(name) or self._awaits_invitation(name))}

    def _depends_on_snapshot(self, name: str) -> bool:
        """Whether the voter `name` has shown that it cannot lead before it has installed a snapshot."""
        group = self._group
        # A voter still counts as responsive for an election timeout after its node has stopped.
        if not (group.is_connected(name) and group.is_responsive(name)) or name in group.elections.stopping_peers:
            return False
        # A halted replica reports itself as a learner, and asks for a snapshot even if the log would do.
        may_be_halted = name in group.learners and name not in group.refilling
        return self.peers.get(name) is Condition.EMPTY or (name in group.needs_snapshot and not may_be_halted)
