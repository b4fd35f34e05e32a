"""`respkv status`: prints the state of every reachable node and of each shard."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from respkv.admin.overview import NodeStatus, gather, node_order
from respkv.admin.summary import NodeSummary, ReplicaSummary, Summary, check
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import Fitted, cell, console, print_error, say
from respkv.cli.servers import address_of
from respkv.config import Config

if TYPE_CHECKING:
    from rich.table import Table
    from rich.text import Text


def run(url: str, *, as_json: bool) -> int:
    nodes, summary = check(partial(gather, address_of(url)))
    if as_json:
        print(json.dumps(as_data(nodes, summary), indent=2))
    elif all(node.error and not node.is_loading for node in nodes):
        print_error(with_login_hint(nodes[0].reason))
    else:
        _show(nodes, summary)
    return 0 if summary.healthy else 1


def as_data(nodes: list[NodeStatus], summary: Summary) -> dict[str, Any]:
    """Returns the document that `--json` prints: the cluster's `summary`, plus each node's INFO fields."""
    data: dict[str, Any] = msgspec.to_builtins(summary)
    for node, entry in zip(nodes, data["nodes"], strict=True):
        entry |= {"info": node.info, "shards": {str(shard): values for shard, values in node.shards.items()}}
    return data | {"leaders": {str(shard.shard): shard.leader for shard in summary.shards}}


def describe_cluster(version: int, *, is_upgrade_due: bool) -> str:
    due = "; every node supports a later one: run `respkv change upgrade`" if is_upgrade_due else ""
    return f"cluster version {version}{due}"


def describe_releases(releases: Iterable[tuple[str, str | None]]) -> list[str]:
    """Returns one line for each release that the nodes, given with theirs, run."""
    nodes: dict[str, list[str]] = {}
    for node, release in releases:
        if release is not None:
            nodes.setdefault(release, []).append(node)
    return [f"respkv {release} on {', '.join(sorted(names, key=node_order))}" for release, names in nodes.items()]


def describe_downtime(since: float) -> str:
    return f"down since {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(since))}"


def describe_free_space(free_bytes: int | None) -> str:
    return "" if free_bytes is None else human_bytes(free_bytes)


def _show(nodes: list[NodeStatus], summary: Summary) -> None:
    out, cluster, change = console(), summary.cluster, summary.change
    out.print(Fitted(_nodes_table(nodes, summary.nodes)))
    say(*describe_releases((each.node, each.release) for each in summary.nodes))
    for node in nodes:
        if problem := node.reason or node.not_ready:
            say(f"{node.node}: {problem}")
    for name, since in summary.down_since.items():
        say(f"{name}: {describe_downtime(since)}")
    if summary.shards:
        out.print(Fitted(_shards_table(summary), key_columns=2))
    if cluster is not None:
        say(describe_cluster(cluster.version, is_upgrade_due=cluster.upgrade_due))
    if summary.sentinel_master is not None:
        say(f"Sentinel master: {summary.sentinel_master}")
    if summary.backup is not None:
        say(f"backup: {summary.backup.description}")
    if change is not None:
        say(f"running `{change.title}`: {change.progress}")
    for note in summary.notes:
        say(f"note: {note}")
    for warning in summary.warnings:
        say(f"warning: {warning}")


def _nodes_table(nodes: list[NodeStatus], summaries: Sequence[NodeSummary]) -> Table:
    from rich.table import Table

    uses_tls = any(node.endpoint and node.endpoint.tls for node in nodes)  # then the port may belong to either view
    has_standalone = any(node.info.get("redis_mode") == "standalone" for node in nodes[1:])
    address = "cluster view" if len(nodes) > 1 and not (uses_tls or has_standalone or nodes[0].is_strict) else "address"
    columns = ("state", "leads", "replicas", "keys", "size", "free", "clients")
    table = Table("node", address, *columns, title="Nodes", title_justify="left")
    shows_zones = has_zones(each.zone for each in summaries)
    if shows_zones:
        table.add_column("zone")
    shows_engines = any(node.info.get("engine", Config.engine) != Config.engine for node in nodes)
    if shows_engines:
        table.add_column("engine")
    for node, summary in sorted(zip(nodes, summaries, strict=True), key=lambda pair: node_order(pair[0].node)):
        roles = [values.get("role") for values in node.shards.values()]
        keys = sum(int(values.get("keys", 0)) for values in node.shards.values())
        size = sum(int(values.get("bytes", 0)) for values in node.shards.values())
        sizes = human_bytes(size), describe_free_space(summary.disk_free_bytes)
        counts = (roles.count("leader"), len(roles), keys, *sizes, node.info.get("connected_clients", ""))
        state = cell(summary.state, "green" if summary.state == "up" else "red")
        cells = [cell("" if node.error else count) for count in counts]
        zone = [cell(summary.zone or "")] if shows_zones else []
        engine = [cell("" if node.error else node.info.get("engine", Config.engine))] if shows_engines else []
        table.add_row(cell(node.node), cell(node.address), state, *cells, *zone, *engine)
    return table


def has_zones(zones: Iterable[str | None]) -> bool:
    """Returns whether the nodes are in several zones, in which case tables show a zone column."""
    return len(set(zones) - {None}) > 1


def _shards_table(summary: Summary) -> Table:
    from rich.table import Table

    columns = ("shard", "node", "role", "term", "commit", "applied", "lag", "keys", "size")
    table = Table(*columns, title="Shards", title_justify="left")
    absent = {node.node: node.state for node in summary.nodes if node.state in ("down", "unreachable")}
    absent |= dict.fromkeys(summary.down_since, "down")
    for shard in summary.shards:
        number, non_voters = str(shard.shard), shard.non_voters or ()
        if shard.leader is None:
            table.add_row(number, cell("no leader", "red"))
        for replica in sorted(shard.replicas, key=lambda each: (each.node != shard.leader, node_order(each.node))):
            table.add_row(number, *_replica_row(replica, is_non_voter=replica.node in non_voters))
        for name in (*(shard.voters or ()), *non_voters):
            if all(replica.node != name for replica in shard.replicas):
                role = "non-voter" if name in non_voters else "leader" if name == shard.leader else "voter"
                shown = cell(f"{role}, {absent[name]}", "red") if name in absent else cell(role)
                table.add_row(number, cell(name), shown)
        table.add_section()
    return table


def _replica_row(replica: ReplicaSummary, *, is_non_voter: bool) -> tuple[Text, ...]:
    role = "non-voter" if is_non_voter else replica.role
    return (
        cell(replica.node),
        cell(role, {"leader": "bold", "learner": "yellow", "non-voter": "yellow"}.get(role, "")),
        *map(cell, (replica.term, replica.commit, replica.applied)),
        cell(replica.lag, "yellow" if replica.lag else ""),
        cell(replica.keys),
        cell(human_bytes(replica.bytes)),
    )


def human_bytes(count: int) -> str:
    value = float(count)
    for unit in ("B", "KB", "MB", "GB"):
        if value < 1024:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} TB"
