"""Keeps a shard writable while some of its nodes are degraded, and protects the majority that it needs.

A node stays degraded for `RECOVERY_S` after its shortage has ended. Nodes learn each other's shortages from their
reports. Each rule applies per shard:

| voters                                  | effect                                                                   |
| --------------------------------------- | ------------------------------------------------------------------------ |
| one is healthy and connected            | a degraded node does not lead, and *waives* its own restrictions         |
| none is                                 | the leader stays, and each node's restrictions apply                     |
| no majority has memory or a disk to use | the leader refuses writes, even if it is healthy                         |
| a majority has a disk without this node | a follower halts below a quarter of `disk-headroom-bytes`                |

A follower stores every committed write, so it would gain nothing by refusing those of its own clients. Its disk
therefore keeps filling until it halts (`respkv.shard.replica.space`). The third rule lets this happen only to a
minority. A follower that its shard needs, for a majority or to repair the leader, uses up its last free space instead,
so that deletes, elections and repairs still work.

Replicas with equal limits reach them at almost the same time. A shortage therefore has only its local effect for the
first `CONFIRM_S`, in which the reports of the other nodes arrive.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import structlog
from msgspec.structs import replace

from respkv.cluster.reports import Report, ReportView
from respkv.commands.core.table import Growth
from respkv.raft.group import Group
from respkv.replies import errors
from respkv.server.limits.disk_space import DiskSpaceMonitor
from respkv.server.limits.eviction import Evictor
from respkv.shard.pipeline.batching.admission import Resource, Restriction
from respkv.shard.replica.replica import Replica
from respkv.system.clock import Clock

log = structlog.get_logger()

CONFIRM_S: Final = 1.0
RECOVERY_S: Final = 3.0  # keeps leadership from following usage that hovers around a limit
_NO_REPORT: Final = Report()

CAUSES: Final[dict[Resource, str]] = {
    "disk": "less than disk-headroom-bytes are free",
    "memory": "it has reached maxmemory or max-data-bytes",
    "files": "its data files use nearly all file descriptors",
    "reads": "its disk does not answer reads",
}
"""The resources that a node can be short of, each with the clause that describes the shortage to an operator."""
_TOO_FULL: Final = "its disk is too full to store the writes of shard{} {}"


@dataclass
class _Episode:
    """A period in which a node is degraded, with the times of its first and its latest shortage, and its cause."""

    began_at: float
    seen_at: float
    cause: str


class Degradation:
    """Tracks which nodes are degraded, and applies the module's rules to this node's `replicas`.

    Attributes:
        confirmed_shortage: what this node is short of now, once that has lasted for `CONFIRM_S`; otherwise empty.
    """

    def __init__(
        self,
        node: str,
        replicas: Mapping[int, Replica],
        disk: DiskSpaceMonitor,
        evictor: Evictor,
        clock: Clock,
    ) -> None:
        self.confirmed_shortage = ""
        self._node = node
        self._replicas = replicas
        self._disk = disk
        self._evictor = evictor
        self._now = clock.now
        self._episodes: dict[str, _Episode] = {}

    @property
    def is_degraded(self) -> bool:
        """Whether this node is degraded."""
        return self._node in self._episodes

    def shortage_of(self, node: str) -> str:
        """Returns why `node` is degraded, or an empty string."""
        return self._episodes[node].cause if node in self._episodes else ""

    def extend_report(self, report: Report) -> Report:
        """Adds this node's current shortages to its report."""
        full = [str(shard) for shard, replica in self._replicas.items() if replica.space.lacks_space]
        is_short = {
            "disk": self._disk.is_low or bool(full),
            "memory": self._evictor.is_full,
            "files": any(each.handle.admission.is_short_of("files") for each in self._replicas.values()),
            "reads": any(each.engine.fetcher.is_hung for each in self._replicas.values()),
        }
        shortages = tuple(resource for resource in CAUSES if is_short[resource])
        causes = CAUSES | {"disk": self._disk_cause(full)} if is_short["disk"] else CAUSES
        cause = " and ".join(causes[resource] for resource in shortages)
        is_critical = self._disk.is_critical or bool(full)
        return replace(report, no_room=cause, shortages=shortages, is_disk_critical=is_critical)

    def _disk_cause(self, full: list[str]) -> str:
        """Says why the disk is short. `full` are the shards whose replicas lack space."""
        explained = (self._disk.explain(replica.space.errno) for replica in self._replicas.values())
        if cause := self._disk.cause or next(filter(None, explained), ""):
            return cause
        return _TOO_FULL.format("s" * (len(full) > 1), ", ".join(full)) if full else CAUSES["disk"]

    def tick(self, view: ReportView) -> None:
        """Applies the rules to the latest reports. Call it about ten times per second."""
        now = self._now()
        self._track(view, now)
        degraded = frozenset(self._episodes)
        confirmed = {node for node, episode in self._episodes.items() if now - episode.began_at >= CONFIRM_S}
        short = {node: report for node, report in view.reports.items() if report.no_room and node in confirmed}
        self.confirmed_shortage = short.get(self._node, _NO_REPORT).no_room
        for replica in self._replicas.values():
            group, handle = replica.group, replica.handle
            group.degraded = degraded
            group.refilling = _refilling(group, view)
            is_exhausted = self._disk.is_exhausted
            is_needed = (is_exhausted or group.is_halted) and (
                replica.repair.may_repair_leader or _is_needed(group, view)
            )
            replica.space.poll(is_exhausted=is_exhausted, is_needed=is_needed)
            has_substitute = self._node in degraded and _has_healthy_voter(group, view)
            group.elections.campaigns_last = has_substitute
            is_waived = has_substitute and self._node in confirmed
            handle.admission.waive(is_waived)
            # A degraded leader's own restrictions protect the majority, and end without waiting for any report.
            protects = bool(short) and group.leader and (is_waived or self._node not in degraded)
            restriction = _disk_restriction(group, view, short) if protects else None
            handle.admission.refuse("disk", restriction or self._leaderless_restriction(replica, view), "majority")
            handle.admission.refuse("memory", _memory_restriction(group, short) if protects else None, "majority")

    def _leaderless_restriction(self, replica: Replica, view: ReportView) -> Restriction | None:
        """Returns a restriction if the shard lacks a leader for a cause that the free space does not show."""
        group, space = replica.group, replica.space
        if not space.has_engine_failed or group.leader_id is not None or _has_healthy_voter(group, view):
            return None
        return self._disk.restriction_by(space.errno)

    def _track(self, view: ReportView, now: float) -> None:
        for node, report in view.reports.items():
            if report.no_room:
                if node not in self._episodes:
                    log.warning("node_degraded", node=node, reason=report.no_room)
                self._episodes.setdefault(node, _Episode(now, now, report.no_room)).seen_at = now
        for node, episode in list(self._episodes.items()):
            if now - episode.seen_at >= RECOVERY_S:
                del self._episodes[node]
                if node in view.reports:
                    log.info("node_recovered", node=node)


def _refilling(group: Group, view: ReportView) -> frozenset[str]:
    """Returns the nodes whose replicas are being filled. One without space may only be unable to open its data."""
    reports = view.reports.items()
    return frozenset(
        node for node, report in reports if group.shard in report.refilling and not report.is_disk_critical
    )


def _has_healthy_voter(group: Group, view: ReportView) -> bool:
    """Returns whether another voter is connected, and reports that it is healthy and not being refilled."""
    healthy = (view.reports.get(node) for node in group.other_voters if node not in group.degraded)
    return any(report is not None and group.shard not in report.refilling for report in healthy)


def _is_needed(group: Group, view: ReportView) -> bool:
    """Returns whether the other voters that store entries, and that the leader reaches, are no majority.

    A running replica counts only those with half of their headroom, so that two never halt in reliance on each other.
    """
    storing = [node for node in group.other_voters if view.is_alive(node) and node not in group.learners]
    if (leader := group.leader_id) is not None:
        cut_off = view.reports.get(leader, _NO_REPORT).unreachable
        storing = [node for node in storing if node not in cut_off]
        storing = [node for node in storing if leader not in view.reports.get(node, _NO_REPORT).unreachable]
    if not group.is_halted:
        storing = [node for node in storing if not view.reports.get(node, _NO_REPORT).is_disk_critical]
    return 2 * len(storing) <= len(group.configuration.voters)


def _disk_restriction(group: Group, view: ReportView, short: Mapping[str, Report]) -> Restriction | None:
    """Returns a restriction if the shard can commit only with a voter whose disk is about to fill up."""
    voters = group.configuration.voters
    critical = [node for node in voters if node in short and short[node].is_disk_critical]
    usable = sum(view.is_alive(node) and node not in critical for node in voters)
    if not critical or 2 * usable > len(voters):
        return None
    halted = [node for node in critical if node in group.learners]
    if halted and 2 * sum(view.is_alive(node) and node not in halted for node in voters) <= len(voters):
        reason = f"the disk is full on {', '.join(halted)}, which shard {group.shard} needs for its majority"
        return Restriction(errors.misconf(f"{reason}, free disk space"), Growth.FEW_BYTES)
    reason = (
        f"less than half of disk-headroom-bytes is free on {', '.join(critical)}, which shard {group.shard} needs for"
        " its majority, delete keys or free disk space"
    )
    return Restriction(errors.misconf(reason), Growth.REWRITES)


def _memory_restriction(group: Group, short: Mapping[str, Report]) -> Restriction | None:
    """Returns a restriction if half or more of the voters are at their limit.

    Unlike a full disk, that does not halt a replica, so the shard may rely on it while another voter is down.
    """
    voters = group.configuration.voters
    full = sum(node in short and "memory" in short[node].shortages for node in voters)
    return Restriction(errors.oom(), Growth.ADDS) if 2 * full >= len(voters) else None
