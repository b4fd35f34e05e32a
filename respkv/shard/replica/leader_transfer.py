"""Starts the leadership transfers of one replica. `respkv.raft.elections` carries them out.

Leader placement (`Placement`) chooses the node that should lead: the shard's first replica, or the node through which
most commands arrive. Every other transfer has a cause on the node that gives up leadership. Placement must not undo it
while that cause persists, so the next leader has to know the cause:

| cause                                 | the next leader knows it from | decided in                          |
| ------------------------------------- | ----------------------------- | ----------------------------------- |
| the node is degraded                  | `Group.degraded`              | `respkv.server.limits.degradation`  |
| shard 0's leader cannot reach a shard | `worse_connected`, `unready`  | `respkv.server.limits.connectivity` |
| it was elected during an index build  | `unready`                     | `leave_unready_node`                |
| the replica is corrupt                | `corrupt`                     | `respkv.shard.replica.repair`       |
| the node is shutting down             | `Elections.stopping_peers`    | `prepare_shutdown`                  |
| the replica is being removed          | the shard's target replicas   | `respkv.raft.reconfiguration`       |

`FAILOVER` has no lasting cause. For a cause that the next leader does not know, `Placement` backs off exponentially.

A degraded node receives leadership only from a leader that must go and has no other successor.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import structlog

from respkv.cluster.topology import Shard
from respkv.raft.group import Group
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.leader import LeaderRole
from respkv.shard.replica.placement import Placement

log = structlog.get_logger()

RETRY_S: Final = 1.0
DEGRADED_RETRY_S: Final = 3.0  # a failed transfer pauses writes for one election timeout
CUT_OFF_RETRY_S: Final = 10.0  # a successor that does not report its links may be no better
UNREADY_GRACE_S: Final = 0.3  # a short build ends first, and the reports catch up with the new leader's first commit
UNREADY_RETRY_S: Final = 10.0  # a failed transfer pauses writes, which matter more than queries
PLACEMENT_LAG_ENTRIES: Final = 1000  # a follower that lags by this much is not made leader for placement


class LeaderTransfers:
    """Decides when a replica that leads transfers its leadership, and to which node.

    Attributes:
        unready: the nodes that report that placement must not give them the shard (`Report.unready`).
        worse_connected: the nodes that lack a link which this node has.
        corrupt: the nodes whose replicas are waiting for a repair.
    """

    def __init__(self, shard: Shard, node: str, group: Group, handle: ShardHandle, role: LeaderRole) -> None:
        self.placement = Placement(shard.replicas, handle.tunables)
        self.unready: set[str] = set()
        self.worse_connected: set[str] = set()
        self.corrupt: set[str] = set()
        self._shard = shard
        self._node = node
        self._group = group
        self._handle = handle
        self._role = role
        self._now = group.clock.now
        self._elected_at = self._retry_at = self._cut_off_retry_at = self._unready_retry_at = self._now()
        self._built_in_term = -1  # the last term in which this replica has led with all indexes built

    def follow(self, shard: Shard) -> None:
        """Takes the shard's new list of replicas from `shard`, after the cluster topology has changed."""
        self._shard = shard
        self.placement.follow(shard.replicas)

    def on_elected(self) -> None:
        """Restarts leader placement after this replica has become the leader."""
        self._elected_at = self._retry_at = self._now()
        self._handle.take_command_counts()
        elections = self._group.elections
        if elections.transferred_by in elections.stopping_peers:  # that cause ends with the node's restart
            self.placement.forget_transfer()
        self.placement.begin(self._node, elections.transferred_by, self._elected_at)

    def place_leader(self, *, follow_clients: bool) -> None:
        """Transfers leadership to the node that `Placement` chooses.

        The transfer waits until that node has caught up, is ready and has all of this node's links, this replica has
        led for `placement_tenure_min_s`, and no slow command is still executing here. Without `follow_clients`, the
        shard's first replica is always chosen.
        """
        group, placement, now = self._group, self.placement, self._now()
        if not group.leader or group.transferring is not None or self._role.is_executing:
            return
        if not follow_clients or self._handle.restriction is not None:  # other nodes' clients may still write elsewhere
            placement.reset_target()
        elif placement.is_due(now):
            placement.sample(self._handle.take_command_counts(), now)
        target = placement.target
        if now - self._elected_at < self._handle.tunables.placement_tenure_min_s or placement.is_backing_off(now):
            return
        if self._is_fit(target) and target not in self.unready and target not in self.worse_connected:
            event = "leadership_returned" if target == self._shard.replicas[0] else "leadership_follows_clients"
            log.info(event, shard=self._shard.id, to=target)
            placement.note_transfer(now)
            group.transfer(target)

    def leave_degraded_node(self, cause: str) -> None:
        """If this replica leads, transfers leadership to the first replica that is fit for it, once there is one."""
        group, now = self._group, self._now()
        if not group.leader or group.transferring is not None or self._role.is_executing or now < self._retry_at:
            return
        target = min(self._fit_replicas(), key=self.worse_connected.__contains__, default=None)
        if target is not None:
            self._retry_at = now + DEGRADED_RETRY_S
            log.warning("leadership_given_up", shard=self._shard.id, to=target, reason=cause)
            group.transfer(target)

    def leave_cut_off_node(self, unreachable: int, candidates: Collection[str]) -> None:
        """Transfers leadership to one of the `candidates`, which may reach the leader of the shard `unreachable`.

        The successor must be fit and have all of this node's links, because it might otherwise hand leadership back.
        """
        group, now = self._group, self._now()
        if not group.leader or group.transferring is not None or self._role.is_executing:
            return
        able = [name for name in self._fit_replicas() if name in candidates and name not in self.worse_connected]
        if able and now >= self._cut_off_retry_at:
            self._cut_off_retry_at = now + CUT_OFF_RETRY_S
            log.info("coordinator_cannot_reach_shard", shard=unreachable, leadership_to=able[0])
            group.transfer(able[0])

    def leave_unready_node(self, *, is_building: bool, reporting: Collection[str]) -> None:
        """If this replica was elected during an index build, transfers leadership to one that can answer queries.

        Elections ignore builds, because the building replica may be the only one that can win. A build that begins
        later in the term, as for FT.CREATE, runs on all replicas and moves nothing. `reporting` are the nodes whose
        reports have arrived.
        """
        group, now = self._group, self._now()
        if not group.readable or self._built_in_term == group.term:
            return
        if not is_building:
            self._built_in_term = group.term
            return
        is_due = now >= max(self._elected_at + UNREADY_GRACE_S, self._unready_retry_at)
        if not is_due or group.transferring is not None or self._role.is_executing:
            return
        if ready := [name for name in self._ready_replicas() if name in reporting]:
            self._unready_retry_at = now + UNREADY_RETRY_S
            log.info("leadership_follows_index", shard=self._shard.id, to=ready[0])
            group.transfer(ready[0])

    def degraded_successor(self, to: str | None = None) -> str | None:
        """Returns the node to which `start(to)` would transfer leadership if only that one is degraded, else None."""
        target, degraded = self._successor(to), self._group.degraded
        return target if target in degraded and self._node not in degraded else None

    def able_successors(self) -> list[str]:
        """Returns the replicas that could take over without a snapshot, which a corrupt leader cannot send."""
        group = self._group
        available = (name for name in group.other_voters if group.may_lead(name) and group.is_responsive(name))
        return sorted(name for name in available if name not in group.needs_snapshot)

    def absent_voters(self) -> set[str]:
        """On a leader, returns the voters that are disconnected, are stopping or do not respond.

        A voter still counts as responsive for an election timeout after its node has stopped.
        """
        group, stopping = self._group, self._group.elections.stopping_peers
        return {
            name
            for name in group.other_voters
            if name in stopping or not (group.is_connected(name) and group.is_responsive(name))
        }

    def start(self, to: str | None = None) -> bool:
        """Transfers leadership to node `to`, or else to the group's `successor`. Returns whether it started.

        A slow command that is still executing is aborted first, so that the node that sent the command learns of the
        abort before the new leader takes over, and can retry the command there.
        """
        target = self._successor(to)
        if target is not None:
            self._role.abandon_execution()
            self._group.transfer(target)
        return target is not None

    def start_or_retry(self, to: str) -> None:
        """Works like `start`, unless a transfer is in progress or this was tried within the last `RETRY_S`."""
        now = self._now()
        if now >= self._retry_at and self._group.transferring is None:
            self._retry_at = now + RETRY_S
            self.start(to)

    def prepare_shutdown(self) -> None:
        """Stops campaigning and transfers leadership. Call it again if this replica still becomes the leader."""
        if self._group.elections.accepts_leadership:
            self._group.elections.decline_leadership()
        self.start()

    def _successor(self, to: str | None) -> str | None:
        if not self._group.leader:
            return None
        if to is not None:
            return to if self._may_lead(to) else None
        successor = self._group.successor()
        return next(iter(self._ready_replicas()), successor) if successor in self.unready else successor

    def _ready_replicas(self) -> list[str]:
        return [name for name in self._fit_replicas() if name not in self.unready and name not in self.worse_connected]

    def _fit_replicas(self) -> list[str]:
        return [name for name in self._shard.replicas if self._is_fit(name) and self._group.is_responsive(name)]

    def _is_fit(self, name: str) -> bool:
        """Whether node `name` can take over without delay, and would keep the leadership."""
        is_healthy = name not in self._group.degraded and name not in self.corrupt
        return self._may_lead(name) and is_healthy and self._has_caught_up(name)

    def _has_caught_up(self, name: str) -> bool:
        """A follower can need a snapshot although it lags by few entries, if those are large."""
        return self._group.lag()[name] < PLACEMENT_LAG_ENTRIES and name not in self._group.needs_snapshot

    def _may_lead(self, name: str) -> bool:
        return name != self._node and self._group.may_lead(name)
