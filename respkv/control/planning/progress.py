"""Estimates how much of a change is done, from the cluster map and the nodes' reports. In doubt, it estimates low.

The *size* of a step is the number of keys that it copies, where pages and large values count as several. Steps are
weighed once by their slots and once by their sizes, each times the replicas that receive them, and the lower result
counts. Slots alone run ahead if the data is skewed. Sizes alone ignore the fixed cost of a step.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from respkv.cluster.map import Change, ClusterMap, Transfer
from respkv.cluster.reports import ReportView
from respkv.control.planning import migration, steps

_COPY_SHARE: Final = 0.6
"""The part of a step that its copy counts for. The rest counts when the step ends, because nobody reports how far a
new replica has loaded its snapshot, or a source has dropped its keys."""


class _Step(NamedTuple):
    """The two weights of a step, and the share of it that is done."""

    slots: int
    size: int
    done: float


def percent_done(cluster_map: ClusterMap, view: ReportView) -> int:
    """Returns the progress of the running change. It stays below 100, because the change has not ended."""
    found = list(_steps(cluster_map, view))
    percent = 100 * sum(step.slots * step.done for step in found) / max(1, sum(step.slots for step in found))
    if size := sum(step.size for step in found):
        percent = min(percent, 100 * sum(step.size * step.done for step in found) / size)
    return min(99, int(percent))


def _steps(cluster_map: ClusterMap, view: ReportView) -> Iterator[_Step]:
    change = cluster_map.change
    assert change is not None
    reports = [report for report in view.reports.values() if report.revision >= change.id]
    pending = migration.pending_transfers(cluster_map)
    slots = [cluster_map.topology.slot_count(shard) for shard in range(len(change.goal))]  # before the first migration
    for number, transfer in enumerate(change.transfers):
        count, is_pending = transfer.slot_count, transfer in pending
        if not is_pending:
            slots[transfer.source] += count
            slots[transfer.target] -= count
        size = max((report.transfer_sizes.get(number, 0) for report in reports), default=0)
        copies = len(change.goal[transfer.target])
        yield _Step(count * copies, size * copies, _migrated(change, transfer, size, is_pending, view))
    for shard, (before, after) in enumerate(zip(change.previous, change.goal, strict=True)):
        if before != after:
            # A node that has restarted reports what a new shard has received since this step.
            size = max((report.shard_sizes.get(shard, 0) for report in reports), default=0) if before else 0
            copies = len(set(after) - set(before))
            yield _Step(max(1, slots[shard] * copies), size * copies, _replicated(cluster_map, change, shard, view))


def _migrated(change: Change, transfer: Transfer, size: int, is_pending: bool, view: ReportView) -> float:
    current = change.migration
    if current is None or current.slots[0] != transfer.ranges[0][0]:
        return 0 if is_pending else 1
    if current.state != "copying":
        return _COPY_SHARE if current.state == "handed_over" else 0
    report = migration.source_report(current, view)
    return 0 if report is None else _COPY_SHARE * report.copied_keys / max(report.keys, size, 1)


def _replicated(cluster_map: ClusterMap, change: Change, shard: int, view: ReportView) -> float:
    if cluster_map.placement[shard] != change.goal[shard]:
        return 0
    if shard != change.shard or not steps.why_not_at_target(cluster_map, view, shard):
        return 1
    if shard not in view.leaders:
        return 0
    report = view.leaders[shard][1]
    return _COPY_SHARE * (1 if set(change.goal[shard]) <= set(report.voters) else report.copied_percent / 100)
