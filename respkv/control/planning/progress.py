"""Estimates how much of a change is done, from the cluster map and the nodes' reports. In doubt, it estimates low.

The *weight* of a step is the number of slots that it copies, times the replicas that receive them. The map does not say
how much data a slot has, so all slots count alike.
"""

from __future__ import annotations

from typing import Final

from respkv.cluster.map import Change, ClusterMap, Transfer
from respkv.cluster.reports import ReportView
from respkv.control.planning import migration, steps

_COPY_SHARE: Final = 0.6
"""The part of a step that its copy counts for. The rest counts when the step ends, because nobody reports how far a
new replica has loaded its snapshot, or a source has dropped its keys."""


def percent_done(cluster_map: ClusterMap, view: ReportView) -> int:
    """Returns the progress of the running change. It stays below 100, because the change has not ended."""
    change = cluster_map.change
    assert change is not None
    pending = migration.pending_transfers(cluster_map)
    slots = [cluster_map.topology.slot_count(shard) for shard in range(len(change.goal))]  # before the first migration
    shares: list[tuple[int, float]] = []  # the weight of each step, and the share of it that is done
    for transfer in change.transfers:
        count, is_pending = len(transfer.slots), transfer in pending
        if not is_pending:
            slots[transfer.source] += count
            slots[transfer.target] -= count
        shares.append((count * len(change.goal[transfer.target]), _migrated(change, transfer, is_pending, view)))
    for shard, (before, after) in enumerate(zip(change.previous, change.goal, strict=True)):
        if before != after:
            weight = max(1, slots[shard] * len(set(after) - set(before)))
            shares.append((weight, _replicated(cluster_map, change, shard, view)))
    total = sum(weight for weight, _ in shares)
    return min(99, int(100 * sum(weight * share for weight, share in shares) / max(total, 1)))


def _migrated(change: Change, transfer: Transfer, is_pending: bool, view: ReportView) -> float:
    current = change.migration
    if current is None or current.slots[0] != transfer.slots[0]:
        return 0 if is_pending else 1
    return _COPY_SHARE * migration.percent_copied(current, view) / 100


def _replicated(cluster_map: ClusterMap, change: Change, shard: int, view: ReportView) -> float:
    if cluster_map.placement[shard] != change.goal[shard]:
        return 0
    if shard != change.shard or not steps.why_not_at_target(cluster_map, view, shard):
        return 1
    if shard not in view.leaders:
        return 0
    report = view.leaders[shard][1]
    return _COPY_SHARE * (1 if set(change.goal[shard]) <= set(report.voters) else report.copied_percent / 100)
