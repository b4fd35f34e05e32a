"""The life of a migration in the cluster map, as pure functions.

| state         | entered by                             | ends when                                          |
| ------------- | -------------------------------------- | -------------------------------------------------- |
| `copying`     | the coordinator (`begin`)              | it is handed over or aborted                       |
| `handed_over` | the handover (`after_handover`)        | both have applied it, and the source has no copies |
| `aborted`     | the operator, by cancelling the change | the target reports that it has dropped its copies  |

Every state change is a compare-and-set of the map, so a migration cannot be both handed over and aborted.
"""

from __future__ import annotations

from msgspec.structs import replace

from respkv.cluster.map import Change, ClusterMap, Migration, Transfer
from respkv.cluster.reports import ReportView, ShardReport
from respkv.cluster.topology import Topology
from respkv.text.printable import counted


def pending_transfers(cluster_map: ClusterMap) -> list[Transfer]:
    """Returns the transfers of the running change whose slots the source still owns."""
    assert cluster_map.change is not None
    owners = cluster_map.topology.slots
    return [each for each in cluster_map.change.transfers if owners[each.ranges[0][0]] == each.source]


def begin(cluster_map: ClusterMap, transfer: Transfer) -> ClusterMap:
    """Returns the map in which `transfer` is being copied."""
    assert cluster_map.change is not None
    migration = Migration(cluster_map.revision + 1, transfer.source, transfer.target, transfer.slots)
    return replace(cluster_map, change=replace(cluster_map.change, shard=None, founder=None, migration=migration))


def after_handover(cluster_map: ClusterMap, migration_id: int, keys: int = 0) -> ClusterMap:
    """Returns the map in which the migration's target owns its slots, and both shards have a new slot epoch.

    Only the handover transaction may write this map. Like every step, it keeps the revision, which the writer raises.
    `keys` is the number of keys that it moves. Raises ValueError unless the migration with this id is being copied.
    """
    migration = cluster_map.copying
    if cluster_map.change is None or migration is None or migration.id != migration_id:
        raise ValueError(f"migration {migration_id} is not being copied")
    change = replace(cluster_map.change, keys_moved=cluster_map.change.keys_moved + keys)
    return replace(
        cluster_map,
        topology=cluster_map.topology.with_slots_moved(migration.slots, migration.source, migration.target),
        change=replace(change, migration=replace(migration, state="handed_over")),
    )


def _owner(migration: Migration) -> int:
    return migration.target if migration.state == "handed_over" else migration.source


def waiting_reason(cluster_map: ClusterMap, migration: Migration, view: ReportView) -> str:
    """Returns what the migration waits for, or "" if it has ended."""
    if migration.state == "copying":
        return _copying_reason(migration, view)
    shards = (migration.source, migration.target) if migration.state == "handed_over" else (migration.target,)
    for shard in shards:
        if shard not in view.leaders:
            return f"shard {shard} has no leader"
        leader, report = view.leaders[shard]
        # A report from before the handover or the cancellation can show no hidden slots too.
        has_map = view.reports[leader].revision >= cluster_map.revision
        if not has_map or report.slot_epoch < cluster_map.topology.shards[shard].slot_epoch:
            return f"shard {shard} has not applied the new cluster map yet"
        if report.hidden_slots:
            return f"shard {shard} is deleting its copy of the keys that shard {_owner(migration)} serves"
    return ""


def _copying_reason(migration: Migration, view: ReportView) -> str:
    what = f"{counted(len(migration.slots), 'slot')} from shard {migration.source} to shard {migration.target}"
    report = source_report(migration, view)
    if report is None or not report.is_ready:
        return f"copying {what}"
    problem = view.reports[view.leaders[0][0]].handover_problem if 0 in view.leaders else ""
    return f"handing over {what}" + (f"; postponed because {problem}" if problem else "")


def source_report(migration: Migration, view: ReportView) -> ShardReport | None:
    """Returns the report of the source's leader if it is copying this migration."""
    _, report = view.leaders.get(migration.source, (None, None))
    return report if report is not None and report.migration == migration.id else None


def keys_copied(change: Change, view: ReportView) -> int:
    """Returns about how many keys the change has handed over, or has copied in its current migration."""
    migration = change.migration
    report = source_report(migration, view) if migration is not None and migration.state == "copying" else None
    return change.keys_moved + (0 if report is None else report.copied_keys)


def moved_slots(before: Topology, after: Topology) -> frozenset[int]:
    """Returns the slots whose shard differs between two topologies."""
    moved: list[range] = []
    first = 0
    for last in sorted({*before.arc_ends, *after.arc_ends}):
        if before.slots[last] != after.slots[last]:
            moved.append(range(first, last + 1))
        first = last + 1
    return frozenset().union(*moved)


def is_durable_once_committed(cluster_map: ClusterMap, view: ReportView) -> bool:
    """Whether a change that moves slots is running, and all connected nodes are known to have it in their maps.

    Such nodes sync every write before they acknowledge it. A node that connects later receives the map before any Raft
    message. The next map therefore survives a power failure as soon as it is committed.
    """
    change = cluster_map.change
    if change is None or not change.transfers:
        return False
    return all(node in view.reports and view.reports[node].revision >= change.id for node in view.versions)
