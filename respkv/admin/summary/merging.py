"""Builds the summary from the reports of the nodes."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from respkv.admin.changes import describe_progress
from respkv.admin.overview import (
    NodeStatus,
    find_commits,
    find_corrupt_replicas,
    find_leaders,
    find_lost_keys,
    find_mismatches,
    find_warnings,
)
from respkv.admin.summary import advice, redundancy
from respkv.admin.summary.document import (
    BackupSummary,
    ChangeSummary,
    ClusterSummary,
    NodeState,
    NodeSummary,
    ReplicaSummary,
    ShardSummary,
    Summary,
)
from respkv.control.status import ChangeStatus, ClusterStatus, ShardStatus
from respkv.text.printable import printable

_RECHECK_PAUSES_S: Final = (0.05, 0.15, 0.6, 1.2)  # two seconds in all, as the manual says


def check(
    query: Callable[[], list[NodeStatus]], sleep: Callable[[float], object] = time.sleep
) -> tuple[list[NodeStatus], Summary]:
    """Describes a cluster whose members `query` asks, and returns their last reports too.

    Under load, some replica always lacks the newest entries, and a limit on the lag would fit only one rate and size of
    writes. The query is instead repeated briefly, until all have the entries that were committed at the first one.
    """
    nodes = query()
    committed = find_commits(nodes)
    summary = summarize(nodes, committed)
    for pause_s in _RECHECK_PAUSES_S:
        if not any(shard.catching_up for shard in summary.shards):
            break
        sleep(pause_s)
        nodes = query()
        summary = summarize(nodes, committed)
    return nodes, summary


def summarize(nodes: Sequence[NodeStatus], committed: Mapping[int, int] | None = None) -> Summary:
    """Describes a cluster from `nodes`, which has the report or the error of each member.

    `committed` has, by shard, the log index that a replica must have reached to count as caught up.
    """
    leaders = find_leaders(nodes)
    views = [node.membership for node in nodes if node.membership is not None]
    # The leader of shard 0 coordinates changes, so it knows best what they wait for.
    newest = max(views, key=lambda view: (view.revision, view.node == leaders.get(0)), default=None)
    down_since = {} if newest is None else _down_since(nodes, views, newest)
    numbers = sorted(leaders) if newest is None else [shard.id for shard in newest.shards]
    shards = tuple(
        _shard(nodes, number, leaders.get(number), newest, down_since, (committed or {}).get(number, 0))
        for number in numbers
    )
    described = tuple(_node(node, newest, views) for node in nodes)
    change = None if newest is None else newest.change
    wrong_data = find_mismatches(nodes) + find_lost_keys(nodes) + find_corrupt_replicas(nodes)
    idle, zones = [], []
    if newest is not None and change is None:  # a change may be about to correct the placement
        idle, zones = advice.idle_nodes(newest), advice.shared_zones(newest)
    settings = find_warnings(nodes, omit=["cluster.replicas"] if idle else [])  # both are about a single replica
    isolated = advice.isolated_nodes(nodes, views)
    links = advice.moved_nodes(views) + isolated + advice.unreachable_nodes(nodes, described)
    outages = advice.second_cluster(nodes) + advice.lost_majority(shards, down_since) + advice.awaited_outcomes(shards)
    outages += redundancy.down_nodes(shards, down_since, views if newest is None else [newest, *views])
    shortages = advice.rejected_writes(nodes, leaders) + [advice.degraded_node(node) for node in nodes if node.degraded]
    full = advice.refused_clients(nodes)
    shortages += full + advice.refused_cluster_clients(nodes)
    backup = _backup(nodes)
    lagging = advice.catching_up(shards)
    scripts = advice.long_scripts(nodes)
    warnings = (
        wrong_data
        + outages
        + scripts
        + advice.pauses(nodes)
        + shortages
        + lagging
        + advice.impaired_search(nodes)
        + links
    )
    warnings += advice.outdated_backup(backup) + advice.expiring_certificates(nodes) + advice.rejected_tls_files(nodes)
    notes, round_trips = advice.gathering(nodes, shards, leaders.get(0))
    warnings += advice.unsynced_writes(nodes) + settings + idle + zones + round_trips + advice.time_ahead(shards)
    serves = all(node.state == "up" for node in described) and bool(shards) and all(each.leader for each in shards)
    serves = serves and all(node.paused_actions != "all" for node in nodes)
    return Summary(
        healthy=serves and not full and not wrong_data and not isolated and not lagging and not scripts,
        cluster=_cluster(nodes, newest),
        change=None if change is None else _change(change),
        backup=backup,
        sentinel_master=_sentinel_master(nodes),
        nodes=described,
        down_since=down_since,
        shards=shards,
        notes=tuple(notes),
        warnings=tuple(warnings),
    )


def _change(change: ChangeStatus) -> ChangeSummary:
    return msgspec.convert(msgspec.structs.asdict(change) | {"progress": describe_progress(change)}, ChangeSummary)


def _backup(nodes: Sequence[NodeStatus]) -> BackupSummary | None:
    """Takes the newest point and the newest report of any node, since the archiver may not reach them all."""
    infos = [node.info for node in nodes if "backup_restorable_time" in node.info]
    if not infos:
        return None
    points = [(int(info["backup_restorable_time"]), int(info["backup_restorable_age_seconds"])) for info in infos]
    at, age_s = max(points)  # without a point, this is the longest wait for one
    last = min(infos, key=lambda info: int(info["backup_report_age_seconds"]))
    age = advice.duration(age_s)
    return BackupSummary(
        restorable_time=at or None,
        restorable_age_seconds=age_s,
        report_age_seconds=int(last["backup_report_age_seconds"]),
        problem=printable(last["backup_problem"]) or None,
        description=f"the newest restorable point is {age} old" if at else f"no restorable point after {age}",
    )


def _sentinel_master(nodes: Sequence[NodeStatus]) -> str | None:
    named = [name for node in nodes if (name := node.info.get("sentinel_master"))]
    return max(named, key=named.count, default=None)


def _cluster(nodes: Sequence[NodeStatus], newest: ClusterStatus | None) -> ClusterSummary | None:
    id_ = next((node.info["cluster_id"] for node in nodes if "cluster_id" in node.info), None)
    if id_ is None or newest is None:
        return None
    return ClusterSummary(
        id=id_,
        history_id=newest.history_id or None,
        version=newest.version,
        upgrade_due=newest.is_upgrade_due,
        revision=newest.revision,
        removed=newest.removed,
    )


def _down_since(nodes: Sequence[NodeStatus], views: Sequence[ClusterStatus], newest: ClusterStatus) -> dict[str, int]:
    reports = [member for view in views for member in view.nodes]
    alive = {node.node for node in nodes if node.refuses or not node.error}
    alive |= {member.id for member in reports if member.is_alive}
    down = [member.id for member in newest.nodes if member.id not in alive]
    return {name: min(member.since_ms for member in reports if member.id == name) // 1000 for name in down}


def _node(node: NodeStatus, newest: ClusterStatus | None, views: Sequence[ClusterStatus]) -> NodeSummary:
    members = () if newest is None else newest.nodes
    member = next((member for member in members if member.id == node.node), None)
    # The map of a single node holds its bind address, which may be a wildcard.
    client_address = None if member is None else member.address if len(members) > 1 else _with_port(node, member.port)
    return NodeSummary(
        node=node.node,
        address=node.address,
        client_address=client_address,
        zone=None if member is None else member.zone,
        state=_state(node, views),
        error=node.error or None,
        not_ready=node.not_ready or None,
        degraded=node.degraded or None,
        disk_free_bytes=node.disk_free_bytes,
        release=node.info.get("respkv_version"),
    )


def _state(node: NodeStatus, views: Sequence[ClusterStatus]) -> NodeState:
    if node.error:
        is_linked = not node.is_down and any(advice.links_to(node.node, views).values())
        return "refuses" if node.refuses else "unreachable" if is_linked else "down"
    return "not ready" if node.not_ready else "degraded" if node.degraded else "up"


def _with_port(node: NodeStatus, port: int) -> str:
    return f"{node.address.rpartition(':')[0]}:{port}"


def _shard(
    nodes: Sequence[NodeStatus],
    number: int,
    leader: str | None,
    newest: ClusterStatus | None,
    down: dict[str, int],
    committed: int,
) -> ShardSummary:
    replicas = _replicas(nodes, number)
    by_recency = sorted(replicas, key=lambda each: (each.node == leader, each.term, each.applied), reverse=True)
    mapped = None if newest is None else next(shard for shard in newest.shards if shard.id == number)
    members = None if mapped is None else _members(nodes, by_recency, mapped)
    responded = {node.node for node in nodes if not node.error}
    if members is not None and leader is None and members.leader not in responded | down.keys():
        leader = members.leader  # it is connected to its peers, but could not be queried from here
    voters, non_voters = (None, None) if members is None else (members.voters, members.non_voters)
    lags = [each.lag for each in replicas if each.node not in (non_voters or ())]
    needed = {each.node for each in replicas} if voters is None else set(voters)
    if newest is not None and mapped is not None and (newest.change is None or newest.change.shard != number):
        needed.update(mapped.replicas)  # a voter that has lost its journal returns as a non-voter
    catching_up = [
        node.node
        for node in nodes
        if node.node in needed & responded
        and (node.node not in (voters or needed) or not _has_caught_up(node.shards.get(number), committed))
    ]
    at_leader = next((node.shards.get(number, {}) for node in nodes if node.node == leader), {})
    prepared_ms, commands = at_leader.get("prepared_ms"), at_leader.get("commands")
    ahead_ms = {node.node: node.shards.get(number, {}).get("time_ahead_ms") for node in nodes}
    return ShardSummary(
        shard=number,
        leader=leader,
        voters=voters,
        non_voters=non_voters,
        target=None if mapped is None else mapped.replicas,
        has_majority=None if voters is None else 2 * sum(name not in down for name in voters) > len(voters),
        failures_tolerated=None if voters is None else redundancy.failures_tolerated(voters, {*down, *catching_up}),
        slots=None if mapped is None else mapped.slots,
        commands=None if commands is None else int(commands),
        keys=by_recency[0].keys if replicas else None,
        bytes=by_recency[0].bytes if replicas else None,
        max_lag=max(lags, default=0) if replicas else None,
        catching_up=tuple(sorted(catching_up)),
        prepared_ms=None if prepared_ms is None else int(prepared_ms),
        time_ahead_ms=next((int(ms) for each in by_recency if (ms := ahead_ms[each.node])), None),
        replicas=replicas,
    )


def _has_caught_up(replica: Mapping[str, str] | None, index: int) -> bool:
    """Returns whether a replica, given by its INFO fields, votes and has stored and applied the entries to `index`."""
    if replica is None or replica.get("role") == "learner" or replica.get("halted") == "1":
        return False
    return all(int(replica.get(name, index)) >= index for name in ("durable", "applied"))


def _members(nodes: Sequence[NodeStatus], by_recency: Sequence[ReplicaSummary], mapped: ShardStatus) -> ShardStatus:
    """Returns a shard's Raft membership from the first replica in `by_recency` (most up to date first) that reports it.

    If none does, returns `mapped`, the shard's status from the node with the newest cluster map.
    """
    views = {node.node: node.membership for node in nodes}
    reported = (view.shards for each in by_recency if (view := views[each.node]) is not None)
    return next((shard for shards in reported for shard in shards if shard.id == mapped.id), mapped)


def _replicas(nodes: Sequence[NodeStatus], shard: int) -> tuple[ReplicaSummary, ...]:
    holding = [(node.node, node.shards[shard]) for node in nodes if shard in node.shards]
    commit = max((int(values.get("commit", 0)) for _, values in holding), default=0)
    return tuple(
        ReplicaSummary(
            node=name,
            role=values.get("role", "?"),
            lag=commit - int(values.get("applied", 0)),
            **{field: int(values.get(field, 0)) for field in ("term", "commit", "applied", "keys", "bytes")},
        )
        for name, values in holding
    )
