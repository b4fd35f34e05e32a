"""Turns the results of the application workloads into a JSON report and into Markdown."""

from collections.abc import Sequence
from dataclasses import asdict
from statistics import geometric_mean, median
from typing import Any

from tests.bench.applications import JOB_DURATION_FACTOR, MEAN_WORKLOADS, ONE_NODE, THREE_NODES
from tests.bench.runs import Results

Json = dict[str, Any]

FIGURES = ("rps", "p50_ms", "p99_ms", "server_cpu_us", "client_cpu")
NOT_MEASURED = "-"
# A ratio is named after the peer that respkv is divided by. These ratios divide other rows.
OTHER_RATIOS = {"production": ("respkv-production", "redis-production"), "floor-to-redis": ("floor", "redis")}

# ---- JSON ----


def build_report(measured: Sequence[Results], machine: dict[str, str], elapsed_s: float) -> Json:
    """Builds the report from one `Results` per workload. It includes every sample."""
    load = measured[0].load
    workloads = {results.cells[0].name: _workload_report(results) for results in measured}
    return {
        "machine": machine,
        "elapsed_s": round(elapsed_s),
        "rounds": measured[0].rounds,
        "load": {name: getattr(load, name) for name in ("seconds", "connections", "keyspace", "value_bytes")},
        "workloads": workloads,
        "notes": [f"{results.cells[0].name}: {note}" for results in measured for note in results.notes],
    }


def _workload_report(results: Results) -> Json:
    (cell,) = results.cells
    systems = {
        row.name: {
            "facts": results.facts.get(row.name, {}).get(1, {}),
            **{figure: results.median(row.name, cell, figure) for figure in FIGURES},
            "samples": [asdict(sample) for sample in results.samples[row.name][cell].values()],
        }
        for row in results.not_failed(results.rows)
        if results.values(row.name, cell)
    }
    pairs = {peer: ("respkv", peer) for peer in systems if peer != "respkv"} | OTHER_RATIOS
    ratios = {name: results.ratios(*pair, cell) for name, pair in pairs.items() if systems.keys() >= set(pair)}
    return {
        "title": cell.title,
        "command": cell.command,
        "titles": {row.name: row.title for row in results.rows},
        "complete": len(systems) == len(results.rows),
        "systems": systems,
        "ratios": {peer: {"median": median(rounds), "rounds": rounds} for peer, rounds in ratios.items()},
    }


def _medians(workloads: Json, peer: str) -> list[float]:
    """Returns the median ratio of each workload in the geometric mean, or nothing if one was not measured."""
    found = [workloads[name]["ratios"].get(peer) for name in MEAN_WORKLOADS]
    return [ratio["median"] for ratio in found] if all(found) else []


# ---- Markdown ----


def to_markdown(report: Json) -> str:
    """Formats a report as the conditions of the run, the tables and the notes."""
    one_node, three_nodes = (
        [report["workloads"][workload.name] for workload in group if workload.name in report["workloads"]]
        for group in (ONE_NODE, THREE_NODES)
    )
    parts = [_conditions(report), _one_node_table(one_node), _production_table(report), _floor_table(one_node)]
    parts += [_three_node_table(three_nodes), *(f"Note: {note}" for note in report["notes"])]
    return "\n\n".join(filter(None, parts))


def cpu_table(measured: Sequence[Results]) -> str:
    """Formats the server CPU time per command of each row, and its ratio to that of the first row."""
    baseline, *others = (row.name for row in measured[0].rows)
    rows, medians = [], {name: [] for name in others}
    for results in measured:
        (cell,) = results.cells
        row = [cell.title, _microseconds(results.median(baseline, cell, "server_cpu_us"))]
        for name in others:
            if rounds := results.ratios(name, baseline, cell, "server_cpu_us"):
                medians[name].append(median(rounds))
                row.append(f"{_microseconds(results.median(name, cell, 'server_cpu_us'))}; {format_spread(rounds)}")
            else:
                row.append(NOT_MEASURED)
        rows.append(row)
    rows.append(["Geometric mean", "", *(_mean(medians[name], len(measured)) for name in others)])
    return format_table(["CPU per command, us; ratio (range)", baseline, *others], rows)


def _conditions(report: Json) -> str:
    machine, load = report["machine"], report["load"]
    versions = {}
    for name, workload in report["workloads"].items():
        redis = "replicated Redis" if name.startswith("cluster-") else "Redis"
        for system, title, fact in (
            ("redis", redis, "version"),
            ("etcd", "etcd", "version"),
            ("respkv", name, "library"),
        ):
            if version := workload["systems"].get(system, {}).get("facts", {}).get(fact):
                versions[title] = f"{title} {version}"
    rows = [
        ["Date", machine["when"]],
        ["Commit", machine.get("commit", "unknown")],
        ["Machine", f"{machine['cpu']}; {machine['filesystem']} with {machine['fdatasync_per_s']} fdatasync/s"],
        ["Versions", ", ".join([f"Python {machine['python']}", *versions.values()])],
        ["Load", f"{load['connections']} clients, {load['keyspace']:,} keys, {load['value_bytes']}-byte values"],
        ["Rounds", f"{report['rounds']} of {load['seconds']:g} s; jobs {load['seconds'] * JOB_DURATION_FACTOR:g} s"],
        ["Duration", f"{report['elapsed_s']} s; load average before the run: {machine['load_average_before']}"],
    ]
    return format_table(["Conditions", ""], rows)


def _one_node_table(workloads: Sequence[Json]) -> str:
    header = ["One node", "respkv, ops/s", "Redis, ops/s", "Ratio (range)"]
    header += ["respkv, p50 / p99 ms", "Redis, p50 / p99 ms", "Client CPU, cores"]
    rows = []
    for workload in workloads:
        systems = [workload["systems"].get(name) for name in ("respkv", "redis")]
        row = [workload["title"], *map(_throughput, systems), _ratio(workload, "redis"), *map(_latency, systems)]
        rows.append([*row, " / ".join(map(_client_cpu, systems))])
    return format_table(header, rows)


def _production_table(report: Json) -> str:
    header = ["Production client", "respkv, ops/s", "Redis, ops/s", "Ratio (range)", "Ratio with the default client"]
    header += ["respkv, p50 / p99 ms", "Client CPU, cores"]
    rows = []
    for workload in report["workloads"].values():
        if "respkv-production" in workload["titles"]:
            systems = [workload["systems"].get(name) for name in OTHER_RATIOS["production"]]
            row = [workload["title"], *map(_throughput, systems), _ratio(workload, "production")]
            rows.append([*row, _ratio(workload, "redis"), _latency(systems[0]), " / ".join(map(_client_cpu, systems))])
    if report["workloads"].keys() >= set(MEAN_WORKLOADS):
        means = (_mean(_medians(report["workloads"], peer), len(MEAN_WORKLOADS)) for peer in ("production", "redis"))
        rows.append(["Geometric mean of nine workloads", "", "", *means, "", ""])
    return format_table(header, rows)


def _floor_table(workloads: Sequence[Json]) -> str:
    header = ["Floor", "ops/s", "Floor / Redis (range)", "respkv / floor (range)"]
    header += ["CPU per command, us: respkv / Redis / floor"]
    rows = []
    for workload in workloads:
        if "floor" in workload["titles"]:
            systems = workload["systems"]
            cpu = (_microseconds(systems.get(name, {}).get("server_cpu_us")) for name in ("respkv", "redis", "floor"))
            ratios = (_ratio(workload, name) for name in ("floor-to-redis", "floor"))
            rows.append([workload["title"], _throughput(systems.get("floor")), *ratios, " / ".join(cpu)])
    return format_table(header, rows)


def _three_node_table(workloads: Sequence[Json]) -> str:
    header = ["Three nodes", "System", "ops/s", "respkv / system (range)", "p50 / p99 ms", "Client CPU, cores"]
    rows = []
    for workload in workloads:
        for name, title in workload["titles"].items():
            system = workload["systems"].get(name)
            first, ratio = (workload["title"], "") if name == "respkv" else ("", _ratio(workload, name))
            rows.append([first, title, _throughput(system), ratio, _latency(system), _client_cpu(system)])
    return format_table(header, rows)


def format_rate(per_s: float) -> str:
    """Rounds to three significant digits."""
    return f"{float(format(per_s, '.3g')):,.0f}"


def _throughput(system: Json | None) -> str:
    return format_rate(system["rps"]) if system else NOT_MEASURED


def _latency(system: Json | None) -> str:
    if not system:
        return NOT_MEASURED
    return " / ".join(f"{ms:.1f}" if ms < 10 else f"{ms:,.0f}" for ms in (system["p50_ms"], system["p99_ms"]))


def _client_cpu(system: Json | None) -> str:
    return f"{system['client_cpu']:.2f}" if system else NOT_MEASURED


def _ratio(workload: Json, peer: str) -> str:
    ratio = workload["ratios"].get(peer)
    return format_spread(ratio["rounds"]) if ratio else NOT_MEASURED


def format_spread(rounds: Sequence[float]) -> str:
    return f"{median(rounds):.2f} ({min(rounds):.2f} to {max(rounds):.2f})"


def _mean(ratios: Sequence[float], expected: int) -> str:
    return f"{geometric_mean(ratios):.2f}" if len(ratios) == expected else NOT_MEASURED


def _microseconds(value: float | None) -> str:
    return NOT_MEASURED if value is None else f"{value:,.1f}"


def format_table(header: list[str], rows: list[list[str]]) -> str:
    """Returns a Markdown table whose columns are aligned for a terminal, or nothing if it has no rows."""
    if not rows:
        return ""
    widths = [max(3, *map(len, column)) for column in zip(header, *rows, strict=True)]
    lines = [header, ["-" * width for width in widths], *rows]
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)
