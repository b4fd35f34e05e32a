"""Derives the next step of a membership change from the cluster map and the nodes' reports, as a pure function.

A change has a *goal*, the nodes that should hold each shard. A *step* sets one shard's replicas in the map to that
goal. The shard's leader then changes its Raft configuration to match, and reports when it has. All progress is in the
map, which shard 0 stores, so any leader of shard 0 can continue a change.

A change completes only when no connected node is still *refilling* a replica of any shard (copying its data from the
leader), because operators and scripts take its completion to mean that it is safe to stop a node.

The *cluster map* is the replicated record of the cluster's nodes and of each shard's replicas. A `view` says which
nodes are alive, and has their latest reports.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from respkv.cluster.map import Change, ClusterMap
from respkv.cluster.reports import ClusterView


def next_step(cluster_map: ClusterMap, view: ClusterView) -> ClusterMap | str:
    """Returns the map that advances the running change, or a sentence that says what the change waits for."""
    change = cluster_map.change
    assert change is not None
    if change.shard is not None and (reason := why_not_at_target(cluster_map, view, change.shard)):
        return _roll_back(cluster_map, change, view) or reason
    pending = pending_shards(cluster_map)
    if change.is_cancelled:
        return _finish(cluster_map, change)
    if not pending:
        return _refill_reason(cluster_map, view) or _finish(cluster_map, change)
    reasons = []
    for shard in pending:
        reasons.append(unsafe_reason(shard, cluster_map.placement[shard], change.goal[shard], view))
        if not reasons[-1]:
            topology = cluster_map.topology.with_replicas(shard, change.goal[shard])
            return replace(cluster_map, topology=topology, change=replace(change, shard=shard))
    return reasons[0]


def pending_shards(cluster_map: ClusterMap) -> list[int]:
    """Returns the shards whose step has not begun."""
    assert cluster_map.change is not None
    goal = cluster_map.change.goal
    return [shard.id for shard in cluster_map.topology.shards if shard.replicas != goal[shard.id]]


def unsafe_reason(shard: int, before: Sequence[str], after: Sequence[str], view: ClusterView) -> str:
    """Returns why too few nodes are alive for a shard to move from the nodes `before` to `after`, or "" if it can."""

    def down(nodes: Sequence[str]) -> str:
        names = [node for node in nodes if not view.is_alive(node)]
        return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'} down"

    if not _has_quorum(before, view):
        return f"shard {shard} has no quorum, because {down(before)}"
    added = [node for node in after if node not in before]
    if not all(map(view.is_alive, added)):
        return f"shard {shard} cannot get a new replica, because {down(added)}"
    if not _has_quorum(after, view):
        return f"shard {shard} would lose its quorum on {', '.join(after)}, because {down(after)}"
    return ""


def _has_quorum(voters: Sequence[str], view: ClusterView) -> bool:
    return 2 * sum(map(view.is_alive, voters)) > len(voters)


def why_not_at_target(cluster_map: ClusterMap, view: ClusterView, shard: int) -> str:
    """Returns what keeps a shard's Raft configuration from matching its replicas in the map, or "" if it matches."""
    target = cluster_map.topology.shards[shard].replicas
    down = [node for node in target if not view.is_alive(node)]
    if shard not in view.leaders:
        return f"shard {shard} has no leader" + (f" (down: {', '.join(down)})" if down else "")
    leader, report = view.leaders[shard]
    if view.reports[leader].epoch < cluster_map.topology.epoch:
        return f"shard {shard}: its leader {leader} has not received the new map yet"
    if report.is_at_target and set(report.voters) == set(target):
        return ""
    if missing := [node for node in down if node not in report.voters]:
        return f"shard {shard}: its new replica on {', '.join(missing)} is down"
    return f"shard {shard}: {report.waiting_for or 'its leader is changing the Raft configuration'}"


def _refill_reason(cluster_map: ClusterMap, view: ClusterView) -> str:
    """Returns a sentence about a replica on a connected node that may not be a Raft voter yet, or "" if none exists."""
    for shard in cluster_map.topology.shards:
        for node in filter(view.is_alive, shard.replicas):
            if node not in view.reports:
                return f"node {node} has not reported the state of its replicas yet"
            if shard.id in view.reports[node].refilling:
                return f"shard {shard.id}: its replica on {node} is being refilled"
    return ""


def _roll_back(cluster_map: ClusterMap, change: Change, view: ClusterView) -> ClusterMap | None:
    """Returns the map that abandons the current step of a cancelled change, or None if the step should complete.

    The shard returns to its previous replicas. If it has already removed one of them, it keeps its current voters
    instead, because adding a replica could block again.
    """
    shard = change.shard
    if not change.is_cancelled or shard is None or shard not in view.leaders:
        return None
    before, target = change.previous[shard], cluster_map.topology.shards[shard].replicas
    voters = view.leaders[shard][1].voters
    is_stuck = any(not view.is_alive(node) for node in target if node not in before or node not in voters)
    if not (is_stuck or change.rolls_back):
        return None
    kept = before
    if not set(before) <= set(voters):
        kept = tuple(node for node in dict.fromkeys((*target, *voters)) if node in voters)
    if kept == target:
        return None
    return replace(cluster_map, topology=cluster_map.topology.with_replicas(shard, kept))


def _finish(cluster_map: ClusterMap, change: Change) -> ClusterMap:
    cluster_map = replace(cluster_map, change=None, last_change=change)
    if change.is_cancelled or not change.leaving:
        return cluster_map
    topology = cluster_map.topology
    return replace(
        cluster_map,
        topology=topology.with_nodes(node for node in topology.nodes if node.id not in change.leaving),
        zones={node: zone for node, zone in cluster_map.zones.items() if node not in change.leaving},
        removed=(*cluster_map.removed, *change.leaving),
    )


def with_reported_zones(cluster_map: ClusterMap, view: ClusterView) -> ClusterMap:
    """Returns the map with the zones (failure domains) that its nodes report, or the same object if none changed."""
    reported = {node: report.zone for node, report in view.reports.items() if node in cluster_map.node_ids}
    zones = {node: zone for node, zone in (cluster_map.zones | reported).items() if zone}
    return cluster_map if zones == cluster_map.zones else replace(cluster_map, zones=zones)
