"""One sample of the cluster's state and activity, which `respkv top` and the dashboard display."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Sequence
from statistics import median
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from respkv.admin.busiest import busiest
from respkv.admin.client_name import MONITORING_COMMANDS
from respkv.admin.overview import NodeStatus, Watcher, node_order
from respkv.admin.summary import NodeSummary, summarize
from respkv.reporting.histogram import REQUEST_KINDS, percentiles
from respkv.text.printable import printable, printable_word

SLOWLOG_ENTRIES: Final = 10
CROSS_SHARD_COUNTERS: Final = ("commands", "rounds", "aborts", "lock_waits")
_SEARCH_FIELDS: Final = {
    "indexes": "number_of_indexes", "documents": "documents", "memory": "used_memory_indexes",
    "pending_keys": "pending_keys", "failures": "indexing_failures", "building": "indexing", "upkeep": "upkeep_pending",
}  # fmt: skip
_COLD_READ_FIELDS: Final = {
    "count": "cold_reads", "blocking": "cold_reads_blocking", "us": "cold_read_usec", "p99_us": "cold_read_p99_usec",
}  # fmt: skip
# The slow log's own remarks, which stand in place of the last argument.
_REMARK: Final = re.compile(rb"\.\.\. \((\d+ more arguments|a transaction as a whole)\)")


def sample_cluster(watcher: Watcher) -> dict[str, Any]:
    """Queries all nodes through `watcher`, and returns the state of nodes and shards, counters and slow commands.

    The result is JSON-compatible, and extends the summary that `respkv status --json` prints.

    Counters are cumulative; callers compute rates from the difference between two samples. A node's `commands` and
    `by_command` leave out `MONITORING_COMMANDS`, whose calls are in `monitoring`. `omissions` says what the user's
    permissions hide. `time` is when the counters were read, which is seconds ago if a node has not responded.
    """
    nodes = watcher.gather(SLOWLOG_ENTRIES)
    if not all(node.error for node in nodes):  # otherwise the first error is that of the address that was asked for
        nodes = sorted(nodes, key=lambda node: node_order(node.node))
    summary = summarize(nodes)
    slow = [_slow(node, entry) for node in nodes for entry in node.slow]
    data: dict[str, Any] = msgspec.to_builtins(summary)
    return data | {
        "time": median([node.reported_at for node in nodes if not node.error] or [time.time()]),
        "latency": _latency(nodes),
        "busiest": busiest(nodes),
        "omissions": _omissions(nodes),
        "is_paused": any(node.paused_actions for node in nodes),
        "nodes": [_node(*each) for each in zip(nodes, summary.nodes, strict=True)],
        "slow": sorted(slow, key=lambda entry: -entry["time"])[:SLOWLOG_ENTRIES],
    }


def _omissions(nodes: Sequence[NodeStatus]) -> list[str]:
    found = []
    members = {member.id for node in nodes if node.membership is not None for member in node.membership.nodes}
    unasked = sorted(members - {node.node for node in nodes}, key=node_order)
    if unasked and not any(node.cluster_nodes for node in nodes):
        found.append(f"all figures leave out {', '.join(unasked)}, because this user may not run CLUSTER NODES")
    if any(node.hides_slow for node in nodes):
        found.append("slow commands are not shown, because this user may not run SLOWLOG GET")
    return found


def _node(node: NodeStatus, summary: NodeSummary) -> dict[str, Any]:
    described = msgspec.structs.asdict(summary) | {"error": node.reason, "not_ready": node.not_ready}
    if node.error:
        return described
    info = node.info
    counts = {
        "blocked": "blocked_clients", "memory": "used_memory_rss",
        "uptime": "uptime_in_seconds", "metrics_port": "metrics_port",
    }  # fmt: skip
    by_command = _by_command(info)
    # All such calls are left out, because with several viewers, subtracting one's own is not enough.
    monitoring = sum(
        each["calls"] + each["rejected"] for name, each in by_command.items() if name in MONITORING_COMMANDS
    )
    return (
        described
        | {name: int(info.get(field_name, 0)) for name, field_name in counts.items()}
        | {
            "clients": max(0, int(info.get("connected_clients", 0)) - 1),  # without this query's connection
            "cpu": float(info.get("used_cpu_user", 0)) + float(info.get("used_cpu_sys", 0)),
            "commands": int(info.get("total_commands_processed", 0)) - monitoring,
            "monitoring": monitoring,
            "by_command": {name: each for name, each in by_command.items() if name not in MONITORING_COMMANDS},
            "latency": _latency([node]),
            "cold_reads": _cold_reads(info),
            "overload": _overload(info),
            "cross_shard": {name: int(info.get(f"cross_shard_{name}", 0)) for name in CROSS_SHARD_COUNTERS},
            "search": {name: int(info.get(f"search_{field}", 0)) for name, field in _SEARCH_FIELDS.items()},
        }
    )


def _latency(nodes: Sequence[NodeStatus]) -> dict[str, dict[str, int] | None]:
    """Returns the recent request latency of all clients of `nodes`, by kind; None if there were no such requests."""
    found: dict[str, dict[str, int] | None] = {}
    for kind in REQUEST_KINDS:
        counts: Counter[int] = Counter()
        for node in nodes:
            pairs = (part.split("=") for part in node.info.get(f"{kind}_latency_counts", "").split(",") if part)
            counts.update({int(us): int(count) for us, count in pairs})
        p50_us, p99_us = percentiles(counts, 50, 99)
        found[kind] = {"p50_us": p50_us, "p99_us": p99_us} if counts else None
    return found


def _overload(info: dict[str, str]) -> dict[str, Any]:
    def shares(field: str) -> dict[str, float]:
        pairs = (part.split("=") for part in info.get(field, "").split(",") if part)
        return {printable(unquote(name)): float(share) for name, share in pairs}

    return {
        "delay_ms": int(info.get("queue_delay_ms", 0)),
        "dropped": int(info.get("dropped_commands", 0)),
        "commands": shares("busiest_commands"),
        "clients": shares("busiest_clients"),
    }


def _cold_reads(info: dict[str, str]) -> dict[str, int]:
    lookups = int(info.get("keyspace_hits", 0)) + int(info.get("keyspace_misses", 0))
    return {name: int(info.get(field, 0)) for name, field in _COLD_READ_FIELDS.items()} | {"lookups": lookups}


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
                "calls": int(values["calls"]), "rejected": int(values.get("rejected_calls", 0)),
                "us": int(values["usec"]), "p99_us": float(p99),
            }  # fmt: skip
    return found


def _slow(node: NodeStatus, entry: Any) -> dict[str, Any]:
    _, at, took_us, words, address, name, *_ = entry
    *first, last = words
    command = " ".join(
        [*map(printable_word, first), last.decode() if _REMARK.fullmatch(last) else printable_word(last)]
    )
    client = {"client": printable(address), "client_name": printable(name)}
    return {"node": node.node, "time": at, "us": took_us, "command": command} | client
