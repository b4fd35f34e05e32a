"""The summary's warnings and notes. Each one says what was found, and what to do about it."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final

from respkv.admin.busiest import script_client
from respkv.admin.overview import NodeStatus, node_order
from respkv.admin.summary.document import BackupSummary, NodeSummary, ShardSummary
from respkv.control.status import ClusterStatus
from respkv.text.printable import printable

PREPARED_WARNING_MS: Final = 5000  # longer than an election in shard 0
CLUSTER_CLIENT_WARNING_S: Final = 3600  # a running cluster client seldom asks for the slot map
CONNECTING_S: Final = 10
BACKUP_WARNING_S: Final = 60  # as in conf/alerts.yml
CERTIFICATE_WARNING_S: Final = 14 * 86400  # as in conf/alerts.yml
CERTIFICATE_WARNING_SHARE: Final = 1 / 6  # of the lifetime; automatic renewal usually happens when a third is left
SLEW: Final = 0.01  # as in respkv.shard.state.clock, whose import would slow down the tools
_REMEDIES: Final = {
    "disk": "free or add disk space",
    "memory": "delete keys or raise the limit",
    "files": "raise `ulimit -n`",
    "reads": "check the kernel log and the volume's I/O limits, and replace the node if its disk has failed",
}


def second_cluster(nodes: Sequence[NodeStatus]) -> list[str]:
    names = sorted({name for node in nodes for name in node.info.get("members_refounded", "").split("+") if name})
    warning = (
        f"{', '.join(names)} started with empty directories and founded a second cluster: keep clients away, and start"
        " each with its original directory, or with an empty one while this cluster has a majority"
    )
    return [warning] if names else []


def lost_majority(shards: Sequence[ShardSummary], down: dict[str, int]) -> list[str]:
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


def catching_up(shards: Sequence[ShardSummary]) -> list[str]:
    by_node: dict[str, list[int]] = {}
    for shard in shards:
        for name in shard.catching_up:
            by_node.setdefault(name, []).append(shard.shard)
    return [
        f"{name} is catching up with {_shards(numbers)}: wait, and stop no other node"
        for name, numbers in sorted(by_node.items())
    ]


def awaited_outcomes(shards: Sequence[ShardSummary]) -> list[str]:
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


def long_scripts(nodes: Sequence[NodeStatus]) -> list[str]:
    return [
        f"shard {shard} accepts no writes, because a {kind} has run on {node.node} for"
        f" {duration(int(values['script_ms']) // 1000)}: wait, or end it with `respkv shell {kind.upper()} KILL`,"
        " which discards its writes" + (f"; its client is {client}" if (client := script_client(nodes, shard)) else "")
        for node in nodes
        for shard, values in node.shards.items()
        if (kind := values.get("long_script"))
    ]


def pauses(nodes: Sequence[NodeStatus]) -> list[str]:
    unpause = "or end it with `respkv shell CLIENT UNPAUSE`, which on a cluster port affects only that node"
    warnings = []
    for actions, held, remedy in (
        ("all", "all commands", "since it also holds CLIENT UNPAUSE"),
        ("write", "writes", unpause),
    ):
        if paused := [node for node in nodes if node.paused_actions == actions]:
            names = ", ".join(sorted((node.node for node in paused), key=node_order))
            left_s = math.ceil(max(int(node.info["paused_timeout_milliseconds"]) for node in paused) / 1000)
            warnings.append(f"CLIENT PAUSE holds {held} on {names} for another {duration(left_s)}: wait, {remedy}")
    return warnings


def time_ahead(shards: Sequence[ShardSummary]) -> list[str]:
    ahead_s = {shard.shard: shard.time_ahead_ms // 1000 for shard in shards if shard.time_ahead_ms}
    if not ahead_s:
        return []
    most_s = max(ahead_s.values())
    warning = (
        f"the time of {_shards(list(ahead_s))} is {'up to ' if len(ahead_s) > 1 else ''}{duration(most_s)} ahead,"
        " because a clock was set back: keys from before it went ahead may expire early by that much, and"
        f" new TTLs run {SLEW:.0%} longer for about {duration(round(most_s / SLEW))}; no action is needed"
    )
    return [warning]


def rejected_writes(nodes: Sequence[NodeStatus], leaders: dict[int, str | None]) -> list[str]:
    rejecting = [
        shard
        for node in nodes
        for shard, values in node.shards.items()
        if leaders.get(shard) == node.node and values.get("rejects")
    ]
    return [f"writes to {_shards(sorted(rejecting))} are rejected, because of degraded nodes"] if rejecting else []


def unsynced_writes(nodes: Sequence[NodeStatus]) -> list[str]:
    names = [node.node for node in nodes if node.info.get("appendfsync", "always") != "always"]
    warning = (
        f"writes are acknowledged before they are synced on {', '.join(sorted(names, key=node_order))}, so a power"
        " failure can lose them: set appendfsync to always, with CONFIG SET and in the configuration"
    )
    return [warning] if names else []


def refused_clients(nodes: Sequence[NodeStatus]) -> list[str]:
    """Warns about each node that is at `maxclients`, even without the connections of the tools."""
    return [
        f"{node.node} refuses new clients, because it has reached maxclients ({limit}): close idle ones, or raise that"
        " option and `ulimit -n`"
        for node in nodes
        if (reserved := int(node.info.get("reserved_clients", 0)))
        and int(node.info["connected_clients"]) - reserved >= (limit := int(node.info["maxclients"]))
    ]


def refused_cluster_clients(nodes: Sequence[NodeStatus]) -> list[str]:
    """Such a client keeps working with the slot map that it has, so nothing else shows the problem."""
    return [
        f"{node.node} refused {printable(node.info['refused_cluster_client']) or 'a client'} the slot map on `port`"
        f" {duration(age_s)} ago, so a cluster client would fail at its next start: point it at cluster-port, or set"
        " strict-standalone to false; a client that only detects the server's mode needs neither"
        for node in nodes
        if node.is_strict
        and "refused_cluster_client" in node.info
        and (age_s := int(node.info["refused_cluster_client_seconds"])) < CLUSTER_CLIENT_WARNING_S
    ]


def impaired_search(nodes: Sequence[NodeStatus]) -> list[str]:
    failures = ((node.node, node.info.get("search_library_failure")) for node in nodes)
    return [f"search is impaired on {name}, because {printable(failure)}" for name, failure in failures if failure]


def degraded_node(node: NodeStatus) -> str:
    shortages, cause = node.info.get("degraded", "").split("+"), node.degraded
    remedies = _REMEDIES
    if "disk" in shortages and node.disk_free_bytes is not None:
        headroom_bytes = int(node.info["disk_headroom_bytes"])
        if node.disk_free_bytes < headroom_bytes:
            cause += f" ({node.disk_free_bytes >> 20} MiB free, {headroom_bytes >> 20} MiB required)"
        else:
            remedies = remedies | {"disk": "delete other files, or enlarge the disk or its quota"}
    remedy = "; ".join(remedies[each] for each in shortages if each in remedies) or "see its log"
    return f"{node.node} is degraded, because {cause}: {remedy}"


def outdated_backup(backup: BackupSummary | None) -> list[str]:
    if backup is None:
        return []
    if backup.report_age_seconds > BACKUP_WARNING_S:
        last_problem = f" (its last problem: {backup.problem})" if backup.problem else ""
        cause = f"the archiver has not reported for {duration(backup.report_age_seconds)}{last_problem}"
        remedy = "start or reconnect it"
    elif backup.problem:
        cause, remedy = f"the archiver is failing ({backup.problem})", "correct that, and it continues by itself"
    elif backup.restorable_age_seconds > BACKUP_WARNING_S:
        cause, remedy = "the archiver is behind", "wait if it is copying a base, or else see its log"
    else:
        return []
    forget = "if it was stopped for good, `respkv backup forget` ends this warning"
    return [f"{backup.description}, and {cause}: {remedy}; {forget}"]


def expiring_certificates(nodes: Sequence[NodeStatus]) -> list[str]:
    now = int(time.time())
    overdue: dict[tuple[str, str], list[str]] = {}
    for node in nodes:
        for role, kind in (("node", "TLS"), ("ca", "CA")):
            if expiry := node.info.get(f"tls_{role}_expiry_time"):
                left_s, lifetime_s = int(expiry) - now, int(expiry) - int(node.info[f"tls_{role}_start_time"])
                if left_s < min(CERTIFICATE_WARNING_S, lifetime_s * CERTIFICATE_WARNING_SHARE):
                    when = f"expires in {duration(left_s)}" if left_s > 0 else f"expired {duration(-left_s)} ago"
                    overdue.setdefault((kind, when), []).append(node.node)
    return [
        f"the {kind} certificate of {', '.join(names)} {when}: renew it; if the files are already new, look for"
        " certificates_not_renewed in the log"
        for (kind, when), names in overdue.items()
    ]


def rejected_tls_files(nodes: Sequence[NodeStatus]) -> list[str]:
    return [
        f"{node.node} has rejected its new TLS files, and may fail with them after a restart: look for"
        " certificates_not_renewed in its log; under systemd, this is expected until a restart loads a new key"
        for node in nodes
        if node.info.get("tls_reload_failed") == "1"
    ]


def links_to(name: str, views: Sequence[ClusterStatus]) -> dict[str, bool]:
    """Returns whether each other node that reports on node `name` is connected to it."""
    return {view.node: each.is_alive for view in views for each in view.nodes if each.id == name != view.node}


def isolated_nodes(nodes: Sequence[NodeStatus], views: Sequence[ClusterStatus]) -> list[str]:
    """Warns about each member that responds, although none of the others is connected to it."""
    links = {node.node: links_to(node.node, views) for node in nodes if not node.error and not _is_connecting(node)}
    return [
        f"{name} responds, but has no link to {', '.join(found)}: check its peer port, secret and release, and look for"
        " peer_refused and peer_link_broken in the logs"
        for name, found in links.items()
        if found and not any(found.values())
    ]


def _is_connecting(node: NodeStatus) -> bool:
    """Whether a node has only just started, so that it is no fault if its ports or links are not open yet."""
    is_new = int(node.info.get("uptime_in_seconds", CONNECTING_S)) < CONNECTING_S
    return node.not_ready == "starting" or (is_new and bool(node.not_ready))


def moved_nodes(views: Sequence[ClusterStatus]) -> list[str]:
    """Members that are down come first, because only a node that has moved distrusts their recorded addresses."""
    moved = {each.id: each for view in views for each in view.nodes if each.recorded and each.port}
    return [
        f"{each.id} is configured at {each.address}, but the cluster map records it at {each.recorded}: start it there,"
        f" or if it has moved or this cluster is a copy, run `respkv node address {each.id} {each.address}`"
        for each in sorted(moved.values(), key=lambda each: each.is_alive)
    ]


def unreachable_nodes(nodes: Sequence[NodeStatus], described: Sequence[NodeSummary]) -> list[str]:
    """Warns about each member that is connected to the cluster, but does not respond at its address in the map."""
    unreachable = [
        f"{node.node} is connected to its peers, but unreachable from here at {node.address}: if it has moved, run"
        " `respkv node address`"
        for node in described
        if node.state == "unreachable"
    ]
    return unreachable + [
        f"the report of {node.node} was relayed ({node.direct_error}): {_relay_remedy(node.direct_error)}"
        for node in nodes
        if node.direct_error and not _is_connecting(node)
    ]


def _relay_remedy(direct_error: str) -> str:
    if "certificate verify failed" in direct_error:
        return "check its certificate, which clients may reject too"
    return "that is normal behind NAT; otherwise check its client ports, and if it has moved, run `respkv node address`"


def idle_nodes(status: ClusterStatus) -> list[str]:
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


def shared_zones(status: ClusterStatus) -> list[str]:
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


def gathering(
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


def duration(seconds: int) -> str:
    for unit, unit_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds // unit_s} {unit}"
    return f"{seconds} s"
