"""`respkv status`: prints the state of every reachable node and of each shard."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from respkv.admin.client import Address
from respkv.admin.overview import NodeStatus, find_leaders, find_warnings, gather
from respkv.cli.output import cell, complain, console
from respkv.config import ConfigError
from respkv.printable import printable

if TYPE_CHECKING:
    from rich.table import Table
    from rich.text import Text


def address_of(url: str, argument: str = "--url") -> Address:
    """Parses a server's URL. Raises ConfigError, which names the command-line `argument`."""
    try:
        return Address.parse(url)
    except ValueError as error:
        raise ConfigError(argument, str(error)) from None


def run(url: str, *, as_json: bool) -> int:
    nodes = gather(address_of(url))
    leaders = find_leaders(nodes)
    if as_json:
        print(json.dumps(as_data(nodes), indent=2))
    elif all(node.error for node in nodes):
        complain(nodes[0].reason)
    else:
        _show(nodes)
    all_serve = not any(node.error or node.not_ready for node in nodes)
    return 0 if all_serve and leaders and None not in leaders.values() else 1


def as_data(nodes: list[NodeStatus]) -> dict[str, Any]:
    """Returns the document that `--json` prints."""
    return {
        "nodes": [
            {"node": node.node, "address": node.address, "error": node.error or None, "info": node.info}
            | {"not_ready": node.not_ready or None}
            | {"shards": {str(shard): values for shard, values in node.shards.items()}}
            for node in nodes
        ],
        "leaders": {str(shard): leader for shard, leader in find_leaders(nodes).items()},
        "warnings": find_warnings(nodes),
    }


def _show(nodes: list[NodeStatus]) -> None:
    out = console()
    out.print(_nodes_table(nodes))
    for node in nodes:
        if problem := node.reason or node.not_ready:
            print(printable(f"{node.node}: {problem}"))
    out.print(_shards_table(nodes))
    for warning in find_warnings(nodes):
        print(f"warning: {warning}")


def _nodes_table(nodes: list[NodeStatus]) -> Table:
    from rich.table import Column, Table

    address = "cluster view" if len(nodes) > 1 else "address"  # the addresses come from CLUSTER NODES
    names = (Column("node", no_wrap=True), Column(address, no_wrap=True))
    table = Table(*names, "state", "leads", "replicas", "keys", "size", "clients", title="Nodes", title_justify="left")
    for node in nodes:
        roles = [values.get("role") for values in node.shards.values()]
        keys = sum(int(values.get("keys", 0)) for values in node.shards.values())
        size = sum(int(values.get("bytes", 0)) for values in node.shards.values())
        counts = (roles.count("leader"), len(roles), keys, human_bytes(size), node.info.get("connected_clients", ""))
        table.add_row(cell(node.node), cell(node.address), _state(node), *map(cell, () if node.error else counts))
    return table


def _state(node: NodeStatus) -> Text:
    if node.error:
        return cell("refuses" if node.refuses else "down", "red")
    return cell("not ready", "red") if node.not_ready else cell("up", "green")


def _shards_table(nodes: list[NodeStatus]) -> Table:
    from rich.table import Table

    columns = ("shard", "node", "role", "term", "commit", "applied", "lag", "keys", "size")
    table = Table(*columns, title="Shards", title_justify="left")
    for shard, leader in find_leaders(nodes).items():
        replicas = [node for node in nodes if shard in node.shards]
        replicas.sort(key=lambda node: node.node != leader)
        commit = max(int(node.shards[shard].get("commit", 0)) for node in replicas)
        if leader is None:
            table.add_row(str(shard), cell("no leader", "red"))
        for node in replicas:
            table.add_row(str(shard), cell(node.node), *_replica_row(node.shards[shard], commit))
        table.add_section()
    return table


def _replica_row(values: dict[str, str], commit: int) -> tuple[Text, ...]:
    role = values.get("role", "?")
    lag = commit - int(values.get("applied", 0))
    return (
        cell(role, {"leader": "bold", "learner": "yellow"}.get(role, "")),
        *(cell(values.get(name, "")) for name in ("term", "commit", "applied")),
        cell(lag, "yellow" if lag else ""),
        cell(values.get("keys", "")),
        cell(human_bytes(int(values["bytes"])) if "bytes" in values else ""),
    )


def human_bytes(count: int) -> str:
    value = float(count)
    for unit in ("B", "KB", "MB", "GB"):
        if value < 1024:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} TB"
