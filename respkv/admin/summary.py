"""Merges what the nodes report into one description of the cluster.

`respkv status --json` prints these structs, so their fields are a stable interface (docs/reference/status.md). A
field is None if no node reports it: releases without `INFO membership` describe only their own replicas.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal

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
    node_order,
)
from respkv.cluster.map import FIRST_VERSION
from respkv.control.status import ChangeStatus, ClusterStatus, ShardStatus
from respkv.printable import printable

PREPARED_WARNING_MS: Final = 5000  # longer than an election in shard 0
BACKUP_WARNING_S: Final = 60  # as in conf/alerts.yml
CERTIFICATE_WARNING_S: Final = 14 * 86400  # as in conf/alerts.yml
CERTIFICATE_WARNING_SHARE: Final = 1 / 6  # of the lifetime; automatic renewal usually happens when a third is left
SLEW: Final = 0.01  # as in respkv.shard.state.clock, whose import would slow down the tools
_RECHECK_PAUSES_S: Final = (0.05, 0.15, 0.6, 1.2)  # two seconds in all, as the manual says
_REMEDIES: Final = {
    "disk": "free or add disk space",
    "memory": "delete keys or raise the limit",
    "files": "raise `ulimit -n`",
    "reads": "check the kernel log and the volume's I/O limits, and replace the node if its disk has failed",
}

NodeState = Literal["up", "degraded", "not ready", "refuses", "unreachable", "down"]


class NodeSummary(msgspec.Struct, frozen=True, kw_only=True):
    """One node and its state.

    `client_address` is the `host:port` at which it acts as a standalone Redis server. If there are several nodes,
    `address` is the one for Redis Cluster clients. The state `refuses` means that it replied with an error, such as
    NOAUTH, and `unreachable` that it is connected to its peers but could not be queried.
    `degraded` says which resources it is short of.
    """

    node: str
    address: str
    client_address: str | None
    zone: str | None
    state: NodeState
    error: str | None
    not_ready: str | None
    degraded: str | None
    disk_free_bytes: int | None
    release: str | None


class ReplicaSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A replica on a node that responded. `lag` is the number of committed Raft log entries that it has not applied."""

    node: str
    role: str
    term: int
    commit: int
    applied: int
    lag: int
    keys: int
    bytes: int


class ShardSummary(msgspec.Struct, frozen=True, kw_only=True):
    """One shard.

    Attributes:
        target: the nodes that the cluster map assigns to it, which differ from `voters` during a change.
        slots: the number of hash slots that it owns.
        commands: a counter of the commands that the leader has received. It is comparable only under the same leader.
        keys, bytes: the leader's key count and data size, or else those of the most up-to-date replica.
        max_lag: the largest number of committed Raft log entries that any voter has not applied.
        catching_up: the nodes that responded and should count toward its majority, but could not do so now.
        prepared_ms: for how long the leader has awaited the outcome of a cross-shard transaction; 0 if it awaits none.
        time_ahead_ms: how far shard time is ahead of the time of day, on the leader or else another replica.
    """

    shard: int
    leader: str | None
    voters: tuple[str, ...] | None
    non_voters: tuple[str, ...] | None
    target: tuple[str, ...] | None
    has_majority: bool | None
    slots: int | None
    commands: int | None
    keys: int | None
    bytes: int | None
    max_lag: int | None
    catching_up: tuple[str, ...]
    prepared_ms: int | None
    time_ahead_ms: int | None
    replicas: tuple[ReplicaSummary, ...]


class ClusterSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's identity and versions.

    `id` is the option `cluster.id`. `history_id` is the random cluster id stored in the data directories, or None if
    unknown. `version` selects the peer messages and file formats in use, and `revision` is that of the cluster map.
    """

    id: str
    history_id: str | None
    version: int
    upgrade_due: bool
    revision: int
    removed: tuple[str, ...]


class ChangeSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The running change.

    Attributes:
        slots, slots_moved: the number of hash slots that it moves between shards, and how many have moved.
        blocked_by: the missing majority or lack of room that stops it from moving slots; otherwise empty.
        progress: one line of text with its current step, its percentage and what it waits for.
    """

    id: int
    title: str
    is_cancelled: bool
    steps: int
    steps_done: int
    shard: int | None
    percent: int
    waiting_for: str
    slots: int
    slots_moved: int
    blocked_by: str
    progress: str


class BackupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Continuous backup, as the archivers have reported it to the nodes.

    Attributes:
        restorable_time: the Unix time of the newest restorable point; None if there is none.
        restorable_age_seconds: the age of that point, or else the time since the first report.
        report_age_seconds: the time since the last report.
        problem: why the archiver is failing, according to that report.
        description: one line of text with the age of the point.
    """

    restorable_time: int | None
    restorable_age_seconds: int
    report_age_seconds: int
    problem: str | None
    description: str


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The whole cluster.

    Attributes:
        healthy: every node in `nodes` is up, not degraded and connected to the cluster, every shard has a leader, no
            key is lost, and no replica is catching up, or is known to differ or to be corrupt.
        cluster: None if no respkv node responded.
        backup: None if no node that responded has a report from an archiver.
        down_since: the members that neither responded nor are connected to one that did, each with the earliest Unix
            time since which a responding node has had no connection to it.
        notes: explanations of the leader placement, which is working as intended.
    """

    healthy: bool
    cluster: ClusterSummary | None
    change: ChangeSummary | None
    backup: BackupSummary | None
    nodes: tuple[NodeSummary, ...]
    down_since: dict[str, int]
    shards: tuple[ShardSummary, ...]
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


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
        idle, zones = _idle_node_warnings(newest), _zone_warnings(newest)
    settings = find_warnings(nodes, omit=["cluster.replicas"] if idle else [])  # both are about a single replica
    isolated = _isolation_warnings(nodes, views)
    links = _move_warnings(views) + isolated + _address_warnings(nodes, views)
    outages = _refounding_warnings(nodes) + _majority_warnings(shards, down_since) + _prepared_warnings(shards)
    shortages = _rejection_warnings(nodes, leaders) + [_degraded_warning(node) for node in nodes if node.degraded]
    backup = _backup(nodes)
    lagging = _catch_up_warnings(shards)
    warnings = wrong_data + outages + shortages + lagging + _search_warnings(nodes) + links
    warnings += _backup_warnings(backup) + _certificate_warnings(nodes) + _tls_reload_warnings(nodes)
    notes, round_trips = _describe_gathering(nodes, shards, leaders.get(0))
    warnings += settings + idle + zones + round_trips + _time_warnings(shards)
    serves = all(node.state == "up" for node in described) and bool(shards) and all(each.leader for each in shards)
    return Summary(
        healthy=serves and not wrong_data and not isolated and not lagging,
        cluster=_cluster(nodes, newest),
        change=None if change is None else _change(change),
        backup=backup,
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
    age = _duration(age_s)
    return BackupSummary(
        restorable_time=at or None,
        restorable_age_seconds=age_s,
        report_age_seconds=int(last["backup_report_age_seconds"]),
        problem=printable(last["backup_problem"]) or None,
        description=f"the newest restorable point is {age} old" if at else f"no restorable point after {age}",
    )


def _duration(seconds: int) -> str:
    for unit, unit_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds // unit_s} {unit}"
    return f"{seconds} s"


def _cluster(nodes: Sequence[NodeStatus], newest: ClusterStatus | None) -> ClusterSummary | None:
    id_ = next((node.info["cluster_id"] for node in nodes if "cluster_id" in node.info), None)
    if id_ is None:
        return None
    if newest is None:
        return ClusterSummary(id=id_, history_id=None, version=FIRST_VERSION, upgrade_due=False, revision=0, removed=())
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
        return "refuses" if node.refuses else "unreachable" if any(_links_to(node.node, views).values()) else "down"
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


# -- warnings


def _refounding_warnings(nodes: Sequence[NodeStatus]) -> list[str]:
    names = sorted({name for node in nodes for name in node.info.get("members_refounded", "").split("+") if name})
    warning = (
        f"{', '.join(names)} started with empty directories and founded a second cluster: keep clients away, and start"
        " each with its original directory, or with an empty one while this cluster has a majority"
    )
    return [warning] if names else []


def _majority_warnings(shards: Sequence[ShardSummary], down: dict[str, int]) -> list[str]:
    lost = [shard for shard in shards if shard.has_majority is False]
    if not lost:
        return []
    names = ", ".join(name for name in down if any(name in (shard.voters or ()) for shard in lost))
    warning = (
        f"the majority of {_shards([shard.shard for shard in lost])} is lost (down: {names}): start or reconnect those"
        " nodes; if they are lost for good, stop the surviving nodes and run `respkv recover`, which may lose"
        " acknowledged writes"
    )
    return [warning]


def _catch_up_warnings(shards: Sequence[ShardSummary]) -> list[str]:
    by_node: dict[str, list[int]] = {}
    for shard in shards:
        for name in shard.catching_up:
            by_node.setdefault(name, []).append(shard.shard)
    return [
        f"{name} is catching up with {_shards(numbers)}: wait, and stop no other node"
        for name, numbers in sorted(by_node.items())
    ]


def _prepared_warnings(shards: Sequence[ShardSummary]) -> list[str]:
    """Warns about each shard whose writes are blocked because shard 0 has not reported a transaction's outcome."""
    shard_0 = next((shard for shard in shards if shard.shard == 0), None)
    if shard_0 is not None and shard_0.has_majority is False:
        remedy = "restore the majority of shard 0"
    elif shard_0 is None or shard_0.leader is None:
        remedy = "shard 0 needs a leader"
    else:
        remedy = f"check the link to {shard_0.leader}, which leads shard 0, and whether it runs a large transaction"
    return [
        f"shard {shard.shard} accepts no writes, because it has waited {shard.prepared_ms // 1000} s for shard 0 to"
        f" report the outcome of a cross-shard transaction: {remedy}"
        for shard in shards
        if shard.prepared_ms is not None and shard.prepared_ms >= PREPARED_WARNING_MS
    ]


def _time_warnings(shards: Sequence[ShardSummary]) -> list[str]:
    ahead_s = {shard.shard: shard.time_ahead_ms // 1000 for shard in shards if shard.time_ahead_ms}
    if not ahead_s:
        return []
    most_s = max(ahead_s.values())
    warning = (
        f"the time of {_shards(list(ahead_s))} is {'up to ' if len(ahead_s) > 1 else ''}{_duration(most_s)} ahead,"
        " because a clock was set back: keys from before it went ahead may expire early by that much, and"
        f" new TTLs run {SLEW:.0%} longer for about {_duration(round(most_s / SLEW))}; no action is needed"
    )
    return [warning]


def _rejection_warnings(nodes: Sequence[NodeStatus], leaders: dict[int, str | None]) -> list[str]:
    rejecting = [
        shard
        for node in nodes
        for shard, values in node.shards.items()
        if leaders.get(shard) == node.node and values.get("rejects")
    ]
    return [f"writes to {_shards(sorted(rejecting))} are rejected, because of degraded nodes"] if rejecting else []


def _search_warnings(nodes: Sequence[NodeStatus]) -> list[str]:
    failures = ((node.node, node.info.get("search_library_failure")) for node in nodes)
    return [f"search is impaired on {name}, because {printable(failure)}" for name, failure in failures if failure]


def _degraded_warning(node: NodeStatus) -> str:
    shortages, cause = node.info.get("degraded", "").split("+"), node.degraded
    if "disk" in shortages and node.disk_free_bytes is not None:
        headroom_bytes = int(node.info["disk_headroom_bytes"])
        cause += f" ({node.disk_free_bytes >> 20} MiB free, {headroom_bytes >> 20} MiB required)"
    remedy = "; ".join(_REMEDIES[each] for each in shortages if each in _REMEDIES) or "see its log"
    return f"{node.node} is degraded, because {cause}: {remedy}"


def _backup_warnings(backup: BackupSummary | None) -> list[str]:
    if backup is None:
        return []
    if backup.report_age_seconds > BACKUP_WARNING_S:
        last_problem = f" (its last problem: {backup.problem})" if backup.problem else ""
        cause = f"the archiver has not reported for {_duration(backup.report_age_seconds)}{last_problem}"
        remedy = "start or reconnect it"
    elif backup.problem:
        cause, remedy = f"the archiver is failing ({backup.problem})", "correct that, and it continues by itself"
    elif backup.restorable_age_seconds > BACKUP_WARNING_S:
        cause, remedy = "the archiver is behind", "wait if it is copying a base, or else see its log"
    else:
        return []
    forget = "if it was stopped for good, `respkv backup forget` ends this warning"
    return [f"{backup.description}, and {cause}: {remedy}; {forget}"]


def _certificate_warnings(nodes: Sequence[NodeStatus]) -> list[str]:
    now = int(time.time())
    overdue: dict[tuple[str, str], list[str]] = {}
    for node in nodes:
        for role, kind in (("node", "TLS"), ("ca", "CA")):
            if expiry := node.info.get(f"tls_{role}_expiry_time"):
                left_s, lifetime_s = int(expiry) - now, int(expiry) - int(node.info[f"tls_{role}_start_time"])
                if left_s < min(CERTIFICATE_WARNING_S, lifetime_s * CERTIFICATE_WARNING_SHARE):
                    when = f"expires in {_duration(left_s)}" if left_s > 0 else f"expired {_duration(-left_s)} ago"
                    overdue.setdefault((kind, when), []).append(node.node)
    return [
        f"the {kind} certificate of {', '.join(names)} {when}: renew it; if the files are already new, look for"
        " certificates_not_renewed in the log"
        for (kind, when), names in overdue.items()
    ]


def _tls_reload_warnings(nodes: Sequence[NodeStatus]) -> list[str]:
    return [
        f"{node.node} has rejected its new TLS files, and may fail with them after a restart: look for"
        " certificates_not_renewed in its log; under systemd, this is expected until a restart loads a new key"
        for node in nodes
        if node.info.get("tls_reload_failed") == "1"
    ]


def _links_to(name: str, views: Sequence[ClusterStatus]) -> dict[str, bool]:
    """Returns whether each other node that reports on node `name` is connected to it."""
    return {view.node: each.is_alive for view in views for each in view.nodes if each.id == name != view.node}


def _isolation_warnings(nodes: Sequence[NodeStatus], views: Sequence[ClusterStatus]) -> list[str]:
    """Warns about each member that responds, although none of the others is connected to it."""
    links = {node.node: _links_to(node.node, views) for node in nodes if not node.error}
    return [
        f"{name} responds, but has no link to {', '.join(found)}: check its peer port, secret and release, and look for"
        " peer_refused and peer_link_broken in the logs"
        for name, found in links.items()
        if found and not any(found.values())
    ]


def _move_warnings(views: Sequence[ClusterStatus]) -> list[str]:
    """Members that are down come first, because only a node that has moved distrusts their recorded addresses."""
    moved = {each.id: each for view in views for each in view.nodes if each.recorded and each.port}
    return [
        f"{each.id} is configured at {each.address}, but the cluster map records it at {each.recorded}: start it there,"
        f" or if it has moved or this cluster is a copy, run `respkv node address {each.id} {each.address}`"
        for each in sorted(moved.values(), key=lambda each: each.is_alive)
    ]


def _address_warnings(nodes: Sequence[NodeStatus], views: Sequence[ClusterStatus]) -> list[str]:
    """Warns about each member that is connected to the cluster, but does not respond at its address in the map."""
    unreachable = [
        f"{node.node} is connected to its peers, but unreachable from here at {node.address}: if it has moved, run"
        " `respkv node address`"
        for node in nodes
        if _state(node, views) == "unreachable"
    ]
    return unreachable + [
        f"the report of {node.node} was relayed ({node.direct_error}): {_relay_remedy(node.direct_error)}"
        for node in nodes
        if node.direct_error
    ]


def _relay_remedy(direct_error: str) -> str:
    if "certificate verify failed" in direct_error:
        return "check its certificate, which clients may reject too"
    return "that is normal behind NAT; otherwise check its client ports, and if it has moved, run `respkv node address`"


def _idle_node_warnings(status: ClusterStatus) -> list[str]:
    unreplicated = [shard.id for shard in status.shards if len(shard.replicas) == 1]
    idle = [node.id for node in status.nodes if all(node.id not in shard.replicas for shard in status.shards)]
    if not unreplicated or not idle:
        return []
    warning = (
        f"{_shards(unreplicated)} {'has' if len(unreplicated) == 1 else 'have'} only one replica, so losing a disk"
        f" loses keys, and {', '.join(idle)} {'holds' if len(idle) == 1 else 'hold'} no replica: joining moves no data;"
        f" run `respkv shard replicas {min(3, len(status.nodes))}`"
    )
    return [warning]


def _zone_warnings(status: ClusterStatus) -> list[str]:
    """Warns about the shards that have several replicas in one zone although there is a zone for each replica."""
    zones = {node.id: node.zone for node in status.nodes}
    count = len(set(zones.values()))
    crowded = [
        each.id for each in status.shards if len(set(map(zones.get, each.replicas))) < len(each.replicas) <= count
    ]
    if not crowded:
        return []
    warning = (
        f"replicas of {_shards(crowded)} share a zone and can fail together, although the cluster has {count} zones:"
        " spread them with `respkv shard move`"
    )
    return [warning]


def _describe_gathering(
    nodes: Sequence[NodeStatus], shards: Sequence[ShardSummary], coordinator: str | None
) -> tuple[list[str], list[str]]:
    """Returns the notes and the warnings about the shards that the rounds of the node `coordinator` often use.

    Leaders that stay apart are reported only for scripts, because other transactions need few round trips.
    """
    info = next((node.info for node in nodes if node.node == coordinator), {})
    busy = {int(number) for number in info.get("gathering_shards", "").split("+") if number}
    has_scripts = 0 in busy  # only the calls of scripts count for shard 0
    fixed = [node.node for node in nodes if node.info.get("follow_clients") == "0"]
    gathered, pending, without_replica, disabled = [], [], [], []
    for shard in shards:
        if shard.shard not in busy - {0} or shard.leader is None or not shard.target:
            continue
        if shard.leader == coordinator:
            if coordinator != shard.target[0] and coordinator not in fixed:
                gathered.append(shard.shard)
        elif not has_scripts:
            continue
        elif coordinator not in shard.target:
            without_replica.append(shard.shard)
        elif coordinator in fixed or shard.leader in fixed:
            disabled.append(shard.shard)
        else:
            pending.append(shard.shard)

    def slow(numbers: Sequence[int]) -> str:
        return f"scripts on {coordinator} wait for a round trip at each call to {_shards(numbers)}"

    tags = "give each script's keys one hash tag (in a library, a prefix such as {app})"
    notes, warnings = [], []
    if gathered:
        notes.append(
            f"{coordinator} leads {_shards(gathered)} together with shard 0, because that speeds up the current"
            " cross-shard transactions and scripts; the leaders spread again after those end"
        )
    if pending:
        notes.append(
            f"{slow(pending)}; leadership moves to {coordinator} if they recur and outweigh the other commands:"
            f" if it does not, {tags}, or use one shard"
        )
    if without_replica:
        # A shard's only replica would take all its load along, which is no better than having one shard.
        is_replicated = all(len(each.target or ()) > 1 for each in shards if each.shard in without_replica)
        move = f" move a replica to {coordinator} with `respkv shard move`," if is_replicated else ""
        warnings.append(f"{slow(without_replica)}, of which it has no replica: {tags},{move} or use one shard")
    if disabled:
        warnings.append(
            f"{slow(disabled)}, because cluster-follow-clients is off on {', '.join(sorted(fixed, key=node_order))}:"
            f" turn it on, {tags}, or use one shard"
        )
    return notes, warnings


def _shards(numbers: Sequence[int]) -> str:
    return f"{'shard' if len(numbers) == 1 else 'shards'} {', '.join(map(str, numbers))}"
