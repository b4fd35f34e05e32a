"""`respkv change status`: prints the members, the replicas and any membership change, as one node sees them."""

from __future__ import annotations

import msgspec
from rich.table import Table

from respkv.admin.changes import ChangeClient, describe_progress
from respkv.admin.client import ClientError
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import cell, console, print_error
from respkv.cli.status import describe_downtime
from respkv.control.status import ClusterStatus
from respkv.printable import printable


def run(client: ChangeClient, *, as_json: bool) -> int:
    try:
        status = client.status()
    except ClientError as error:
        print_error(with_login_hint(str(error)))
        return 1
    if as_json:
        print(msgspec.json.format(msgspec.json.encode(status)).decode())
        return 0
    out = console()
    out.print(_nodes_table(status))
    out.print(_shards_table(status))
    for line in _summary(status):
        print(printable(line))
    return 0


def _nodes_table(status: ClusterStatus) -> Table:
    table = Table("node", "address", "zone", "version", "replicas", "state", title="Nodes", title_justify="left")
    for node in status.nodes:
        replicas = sum(node.id in shard.voters + shard.non_voters for shard in status.shards)
        state = cell("up", "green") if node.is_alive else cell(describe_downtime(node.since_ms / 1000), "red")
        table.add_row(*map(cell, (node.id, node.address, node.zone, node.version or "", replicas)), state)
    return table


def _shards_table(status: ClusterStatus) -> Table:
    table = Table("shard", "leader", "voters", "non-voters", "slots", title="Shards", title_justify="left")
    for shard in status.shards:
        leader = cell(shard.leader) if shard.leader else cell("no leader", "red")
        members = cell(", ".join(shard.voters)), cell(", ".join(shard.non_voters))
        table.add_row(cell(shard.id), leader, *members, cell(shard.slots))
    return table


def _summary(status: ClusterStatus) -> list[str]:
    lines = [f"cluster version {status.version}, map revision {status.revision}, as seen by {status.node}"]
    if status.removed:
        lines.append(f"removed nodes: {', '.join(status.removed)}")
    if status.removed_shards:
        lines.append(f"removed shards: {', '.join(map(str, status.removed_shards))}")
    if status.is_upgrade_due:
        lines.append("every node supports a later cluster version: `respkv change upgrade` raises it")
    if status.change is not None:
        lines.append(f"running `{status.change.title}`: {describe_progress(status.change)}")
    elif (last := status.last_change) is not None:
        ending = "was cancelled" if last.is_cancelled else "has completed"
        lines.append(f"no change is running; the last one, `{last.title}`, {ending}")
    else:
        lines.append("no change is running")
    return lines + [f"warning: {warning}" for warning in status.warnings]
