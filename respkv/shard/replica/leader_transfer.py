"""Starts the leadership transfers of one replica: for placement, on a degraded or corrupt node, and before a shutdown.

Leader placement (`Placement`) chooses the node that should lead: the shard's first replica, or the node through which
most commands arrive. `respkv.raft.elections` carries out a transfer. A degraded node
(`respkv.server.limits.degradation`) receives leadership only from a leader that must go and has no other successor.
"""

from __future__ import annotations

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
PLACEMENT_LAG_ENTRIES: Final = 1000  # a follower that lags by this much is not made leader for placement


class LeaderTransfers:
    """Decides when a replica that leads transfers its leadership, and to which node.

    Attributes:
        building: the nodes that are building the shard's search indexes, for example after a restart.
    """

    def __init__(self, shard: Shard, node: str, group: Group, handle: ShardHandle, role: LeaderRole) -> None:
        self.placement = Placement(shard.replicas, handle.tunables)
        self.building: set[str] = set()
        self._shard = shard
        self._node = node
        self._group = group
        self._handle = handle
        self._role = role
        self._now = group.clock.now
        self._elected_at = self._retry_at = self._now()

    def follow(self, shard: Shard) -> None:
        """Takes the shard's new list of replicas from `shard`, after the cluster topology has changed."""
        self._shard = shard
        self.placement.follow(shard.replicas)

    def on_elected(self) -> None:
        """Restarts leader placement after this replica has become the leader."""
        self._elected_at = self._retry_at = self._now()
        self._handle.take_command_counts()
        self.placement.begin(self._node, self._group.elections.transferred_by, self._elected_at)

    def place_leader(self, *, follow_clients: bool) -> None:
        """Transfers leadership to the node that `Placement` chooses.

        The transfer waits until that node has caught up and built its indexes, this replica has led for
        `placement_tenure_min_s`, and no slow command is still executing here. Without `follow_clients`, the shard's
        first replica is always chosen.
        """
        group, placement, now = self._group, self.placement, self._now()
        if not group.leader or group.transferring is not None or self._role.is_suspended:
            return
        if not follow_clients or self._handle.restriction is not None:  # other nodes' clients may still write elsewhere
            placement.reset_target()
        elif placement.is_due(now):
            placement.sample(self._handle.take_command_counts(), now)
        target = placement.target
        if now - self._elected_at < self._handle.tunables.placement_tenure_min_s or placement.is_backing_off(now):
            return
        if self._is_fit(target) and target not in self.building:
            event = "leadership_returned" if target == self._shard.replicas[0] else "leadership_follows_clients"
            log.info(event, shard=self._shard.id, to=target)
            placement.note_transfer(now)
            group.transfer(target)

    def leave_degraded_node(self, cause: str) -> None:
        """If this replica leads, transfers leadership to the first replica that is fit for it, once there is one."""
        group, now = self._group, self._now()
        if not group.leader or group.transferring is not None or self._role.is_suspended or now < self._retry_at:
            return
        target = next((name for name in self._shard.replicas if self._is_fit(name) and group.is_responsive(name)), None)
        if target is not None:
            self._retry_at = now + DEGRADED_RETRY_S
            log.warning("leadership_given_up", shard=self._shard.id, to=target, reason=cause)
            group.transfer(target)

    def degraded_successor(self, to: str | None = None) -> str | None:
        """Returns the node to which `start(to)` would transfer leadership if only that one is degraded, else None."""
        target, degraded = self._successor(to), self._group.degraded
        return target if target in degraded and self._node not in degraded else None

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

    def start_or_retry(self) -> None:
        """Works like `start`, unless a transfer is in progress or this was tried within the last `RETRY_S`."""
        now = self._now()
        if now >= self._retry_at and self._group.transferring is None:
            self._retry_at = now + RETRY_S
            self.start()

    def prepare_shutdown(self) -> None:
        """Stops campaigning and transfers leadership. Call it again if this replica still becomes the leader."""
        if self._group.elections.accepts_leadership:
            self._group.elections.decline_leadership()
        self.start()

    def _successor(self, to: str | None) -> str | None:
        if not self._group.leader:
            return None
        return self._group.successor() if to is None else to if self._may_lead(to) else None

    def _is_fit(self, name: str) -> bool:
        """Whether node `name` can take over without delay, and would keep the leadership."""
        return self._may_lead(name) and name not in self._group.degraded and self._has_caught_up(name)

    def _has_caught_up(self, name: str) -> bool:
        """A follower can need a snapshot although it lags by few entries, if those are large."""
        return self._group.lag()[name] < PLACEMENT_LAG_ENTRIES and name not in self._group.needs_snapshot

    def _may_lead(self, name: str) -> bool:
        return name != self._node and self._group.may_lead(name)
