"""Compares three nodes, through the leader and through a follower, with replicated Redis and with etcd."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.bench import etcd, peers
from tests.bench.application_report import format_rate, format_spread, format_table
from tests.bench.applications import ONE_NODE, THREE_NODES, ApplicationBench, Workload
from tests.bench.peers import Target
from tests.bench.plan import Profile, Row, prefix_keys
from tests.bench.runs import Results, load_scripts

ROLES = ("leader", "follower")
WORKLOADS = {each.key: each for each in ONE_NODE if each.key in ("hgetall", "zrange", "setex", "incr")} | {
    "get": THREE_NODES[1],
    "set": THREE_NODES[0],
    "lock": THREE_NODES[2],
    "queue": Workload("`LPUSH` and `BRPOP`", "LPUSH queue:%c %v ; BRPOP queue:%c 5"),
}


def choose_cells(names: Sequence[str], client_counts: Sequence[int]) -> list[Workload]:
    cells = []
    for name in names:
        workload = WORKLOADS[name]
        # The lock's key would otherwise be one that `get` and `set` have filled.
        command = prefix_keys(workload.command.replace(" %c", " lock:%c"))
        workload = replace(workload, key=name, command=command, fill=prefix_keys(workload.fill))
        cells += [replace(workload, connections=count) for count in client_counts]
    return cells


def choose_rows(profile: Profile, against: Path | None, tools: Path, delay_ms: float = 0) -> list[Row]:
    """Returns Redis, and then for each of the clients' nodes the version in `against`, if any, and this version.

    etcd follows if it is installed. It has only the default client profile.
    """
    versions = ({"other": against} if against else {}) | {"respkv": peers.REPOSITORY}
    rows = [Row("redis", "Redis", peers.start_redis_replicated, wait_replicas=1)] + [
        Row(f"{name}-{via}", f"{name}, {via}", partial(peers.start_respkv_at, node=node, shards=1, code=code))
        for node, via in enumerate(ROLES)
        for name, code in versions.items()
    ]
    rows = [replace(row, start=partial(row.start, tls=profile.tls, delay_ms=delay_ms), profile=profile) for row in rows]
    if profile == Profile() and etcd.find_binary(tools):
        start = partial(etcd.start_cluster, tools=tools, delay_ms=delay_ms)
        rows += [Row(f"etcd-{via}", f"etcd, {via}", partial(start, via=via), etcd=True) for via in ROLES]
    return rows


class ReplicatedBench(ApplicationBench):
    """Measures all workloads on the same servers, because a cluster takes seconds to start."""

    def prepare(self, results: Results, row: Row, target: Target, cleanup: ExitStack) -> None:
        if not row.etcd:
            load_scripts(target.port)
        for workload in {cell.fill: cell for cell in results.cells if cell.etcd_call or not row.etcd}.values():
            super().prepare(replace(results, cells=[workload]), row, target, cleanup)


def table(results: Results) -> str:
    """Formats the medians of the rounds. The CPU time is that of all three servers."""
    lines = []
    for cell in results.cells:
        for row in results.rows:
            if (rate := results.median(row.name, cell)) is None:
                continue
            ratios = [] if row.name == "redis" else results.ratios(row.name, "redis", cell)
            p50, p99, cpu = (results.median(row.name, cell, each) for each in ("p50_ms", "p99_ms", "server_cpu_us"))
            figures = [format_rate(rate), format_spread(ratios) if ratios else "", f"{p50:.2f} / {p99:.2f}"]
            lines.append([cell.title, str(cell.connections), row.title, *figures, f"{cpu:.0f}"])
    return format_table(["Workload", "Clients", "System", "ops/s", "Ratio (range)", "p50 / p99, ms", "CPU, µs"], lines)
