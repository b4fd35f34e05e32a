"""Tracks which node leads a shard, as far as this node knows, and logs leader changes."""

from __future__ import annotations

import structlog

from respkv.cluster.topology import Shard
from respkv.raft.clock import Clock
from respkv.raft.group import Group

log = structlog.get_logger()


class NoLease:
    """Replaces the Raft group as the lease holder on a node without a replica."""

    lease_until = float("-inf")


class LeaderHint:
    """This node's view of a shard's leader. It comes from the local replica, or else from other nodes' responses."""

    def __init__(self, shard: Shard, group: Group | None) -> None:
        self.shard = shard.id
        self.is_replicated = len(shard.replicas) > 1
        self.lease: Group | NoLease = group or NoLease()
        self._replicas = shard.replicas
        self._group = group
        self._hint = shard.replicas[0]

    @property
    def has_replica(self) -> bool:
        return self._group is not None

    @property
    def has_lease(self) -> bool:
        """Whether this node holds the leader lease, which makes its applied state the newest."""
        return self.lease.lease_until > Clock.now()

    @property
    def term(self) -> int:
        """The current term of this node's replica, or -1 without a replica."""
        return -1 if self._group is None else self._group.term

    def leader(self) -> tuple[str, int] | None:
        """Returns the presumed leader and its term (-1 if unknown), or None if the local replica knows no leader."""
        group = self._group
        if group is None:
            return self._hint, -1
        leader = group.leader_id
        return None if leader is None else (leader, group.term)

    def leads_in(self, term: int) -> bool:
        """Whether this node is the leader in `term`. -1 matches any term."""
        group = self._group
        return group is not None and group.leader and term in (-1, group.term)

    def was_transferred(self, term: int) -> bool:
        """Whether the leader of `term` is known to have transferred its leadership, as opposed to having failed."""
        return self._group is not None and self._group.elections.transferred_term == term

    def no_leader_at(self, name: str) -> None:
        """Notes that node `name` is unreachable or knows no leader. A node without a replica then tries the next
        replica.
        """
        if self._group is None and self._hint == name:
            following = self._replicas.index(name) + 1 if name in self._replicas else 0
            self._hint = self._replicas[following % len(self._replicas)]

    def refused(self, name: str, leader: tuple[str, int] | None) -> None:
        """Notes that node `name` is not the leader, and has named `leader` (node and term) instead."""
        if leader is None:
            self.no_leader_at(name)
        else:
            self._hint = leader[0]


class LeaderChangeLog:
    """Logs the leader that a replica follows, so that every node's log shows each leader change.

    A new leader logs `leader_elected` itself. A voter also logs when it has had no leader for `missed_s`; a learner
    cannot detect that.
    """

    def __init__(self, node: str, missed_s: float, now: float) -> None:
        self._node = node
        self._missed_s = missed_s
        self._known: tuple[str, int] | None = None
        self._seen_at = now
        self._missing = False

    def poll(self, group: Group, now: float) -> None:
        """Logs any change since the last call. Call it about once a second."""
        leader = group.leader_id
        if leader is not None and group.elections.prevotes is None:
            self._seen_at, self._missing = now, False
            if self._known != (leader, group.term):
                self._known = (leader, group.term)
                if leader != self._node:
                    log.info("leader_known", shard=group.shard, leader=leader, term=group.term)
        elif not self._missing and now - self._seen_at >= self._missed_s:
            self._known, self._missing = None, True
            log.warning("no_leader", shard=group.shard, term=group.term, missed_s=round(now - self._seen_at, 1))
