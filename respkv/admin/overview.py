"""Collects the state of every reachable node, for `respkv status`, `respkv top` and the dashboard."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from respkv.admin.client import Address, Client, ClientError, parse_info, parse_shards
from respkv.cluster.topology import redis_id
from respkv.config.advice import cluster_warnings
from respkv.printable import printable

SLOWLOG_ENTRIES: Final = 10
_WORD_MAX: Final = 100
_CLIENT_NAME: Final = "respkv-overview"
"""The client name of these connections, whose own commands are omitted from the slow log view."""


@dataclass
class NodeStatus:
    """The state that one node reported: its INFO fields, and its replicas as shard -> field -> value."""

    address: str
    node: str
    error: str = ""
    refuses: bool = False  # `error` is an error reply rather than a connection failure
    info: dict[str, str] = field(default_factory=dict)
    shards: dict[int, dict[str, str]] = field(default_factory=dict)
    slow: list[Any] = field(default_factory=list)  # SLOWLOG GET entries

    @property
    def reason(self) -> str:
        """The first sentence of `error`; the protected-mode error has many."""
        return printable(self.error.partition(". ")[0])

    @property
    def not_ready(self) -> str:
        """Why the node cannot serve although it answers; empty if it is ready or too old to report that."""
        return printable(self.info.get("not_ready_reason", ""))


def gather(first: Address, slow: int = 0) -> list[NodeStatus]:
    """Queries the node at `first` and every node that it knows, including up to `slow` slow log entries of each."""
    found = [query_node(first, slow)]
    if found[0].error:
        return found
    try:
        with Client(first) as client:
            lines = client.text("CLUSTER", "NODES").splitlines()
    except ClientError:  # without a cluster view, no other nodes can be discovered
        return found
    unreachable: dict[str, NodeStatus] = {}
    for line in lines:
        id_, _, flags = line.split(" ")[:3]
        if "myself" in flags.split(","):
            if len(lines) > 1:  # show every node with its cluster view port
                found[0].address = str(_address_in(line, first))
            continue
        status = query_node(_address_in(line, first), slow)
        found.append(status)
        if status.error:
            unreachable[id_] = status
    names = _names(found)
    for id_, status in unreachable.items():
        status.node = names.get(id_, status.node)
    return found


def _names(nodes: Iterable[NodeStatus]) -> dict[str, str]:
    """Maps CLUSTER NODES ids to node names, for every leader and follower that `nodes` mention."""
    found = {}
    for node in nodes:
        for values in node.shards.values():
            followers = [name[4:] for name in values if name.startswith("lag_")]
            for name in (values.get("leader", "-"), *followers):
                found[redis_id(node.info.get("cluster_id", ""), name)] = name
    return found


def _address_in(line: str, first: Address) -> Address:
    """Parses the address in a line of CLUSTER NODES: `<id> <host>:<port>@<bus port>[,<name>] <flags> ...`."""
    host, _, port = line.split(" ")[1].partition("@")[0].rpartition(":")
    return replace(first, host=host.strip("[]") or first.host, port=int(port))


def query_node(address: Address, slow: int = 0) -> NodeStatus:
    """Queries one node. On failure, the result's `error` holds the reason."""
    try:
        with Client(address) as client:
            with suppress(ClientError):
                client.call("CLIENT", "SETNAME", _CLIENT_NAME)
            info = parse_info(client.text("INFO", "everything"))
            status = NodeStatus(str(address), info.get("node", str(address)), info=info, shards=parse_shards(info))
            if slow:
                with suppress(ClientError):  # the user may lack permission
                    status.slow = client.call("SLOWLOG", "GET", str(slow))
    except ClientError as error:
        return NodeStatus(str(address), str(address), str(error), bool(error.code))
    return status


def find_leaders(nodes: Iterable[NodeStatus]) -> dict[int, str | None]:
    """Maps each shard to the node that claims leadership in the highest term, or to None."""
    best: dict[int, tuple[int, str | None]] = {}
    for node in nodes:
        for shard, values in node.shards.items():
            term = int(values.get("term", 0))
            known = best.setdefault(shard, (-1, None))
            if values.get("role") == "leader" and term > known[0]:
                best[shard] = (term, node.node)
    return {shard: node for shard, (_, node) in sorted(best.items())}


def find_warnings(nodes: Iterable[NodeStatus]) -> list[str]:
    """Returns the warnings about unsafe cluster settings that any of `nodes` reports, each once."""
    found: dict[str, str] = {}
    for node in nodes:
        count, replicas = int(node.info.get("nodes", 0)), int(node.info.get("replication_factor", 0))
        found |= cluster_warnings(count, replicas, has_example_secret=node.info.get("example_secret") == "1")
    return list(found.values())


def sample_cluster(first: Address) -> dict[str, Any]:
    """Returns a JSON-compatible summary of nodes, shards and slow commands.

    Counters are cumulative; callers compute rates from the difference between two samples.
    """
    nodes = gather(first, SLOWLOG_ENTRIES)
    leaders = find_leaders(nodes)
    slow = [_slow(node, entry) for node in nodes for entry in node.slow if entry[5] != _CLIENT_NAME.encode()]
    return {
        "time": time.time(),
        "nodes": [_node(node) for node in nodes],
        "shards": [
            {"shard": shard, "leader": leader, "replicas": _replicas(nodes, shard)} for shard, leader in leaders.items()
        ],
        "slow": sorted(slow, key=lambda entry: -entry["time"])[:SLOWLOG_ENTRIES],
    }


def _node(node: NodeStatus) -> dict[str, Any]:
    if node.error:
        return {"node": node.node, "address": node.address, "error": node.reason}
    info = node.info
    counts = {
        "commands": "total_commands_processed", "clients": "connected_clients", "blocked": "blocked_clients",
        "memory": "used_memory_rss", "uptime": "uptime_in_seconds",
    }  # fmt: skip
    cpu = float(info.get("used_cpu_user", 0)) + float(info.get("used_cpu_sys", 0))
    return (
        {"node": node.node, "address": node.address, "error": "", "not_ready": node.not_ready, "cpu": cpu}
        | {name: int(info.get(field_name, 0)) for name, field_name in counts.items()}
        | {"by_command": _by_command(info)}
    )


def _replicas(nodes: list[NodeStatus], shard: int) -> list[dict[str, Any]]:
    holding = [(node.node, node.shards[shard]) for node in nodes if shard in node.shards]
    commit = max(int(values.get("commit", 0)) for _, values in holding)
    return [
        {"node": name, "role": values.get("role", "?"), "lag": commit - int(values.get("applied", 0))}
        | {field_name: int(values.get(field_name, 0)) for field_name in ("term", "keys", "bytes")}
        for name, values in holding
    ]


def _by_command(info: dict[str, str]) -> dict[str, dict[str, float]]:
    """Returns, per command, the calls and microseconds since startup and the 99th percentile of latency."""
    found = {}
    for line, text in info.items():
        if line.startswith("cmdstat_"):
            name = line.removeprefix("cmdstat_")
            values = dict(part.split("=") for part in text.split(","))
            percentiles = info.get(f"latency_percentiles_usec_{name}", "")
            p99 = dict(part.split("=") for part in percentiles.split(",") if part).get("p99", 0)
            found[name.replace("|", " ")] = {
                "calls": int(values["calls"]), "us": int(values["usec"]), "p99_us": float(p99)
            }  # fmt: skip
    return found


def _slow(node: NodeStatus, entry: Any) -> dict[str, Any]:
    _, at, took_us, words, client, *_ = entry
    command = " ".join(printable(word[:_WORD_MAX]) for word in words)
    return {"node": node.node, "time": at, "us": took_us, "command": command, "client": printable(client)}
