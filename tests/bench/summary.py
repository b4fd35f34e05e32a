"""A table and a chart that compare respkv with Redis on two kinds of disk."""

from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.bench.application_report import Json, format_rate, format_table
from tests.bench.applications import THREE_NODES

CACHED, UNCACHED, REPLICATED = "One node, cached data", "One node, uncached data", "Three nodes, cached data"
LOCAL, SLOW = "Local disk", "Slow volume"
# The rows of the table: a setup, a disk, and the workloads that stand for reads and for writes.
HEADLINES = (
    (CACHED, LOCAL, "get", "incr"),
    (CACHED, SLOW, "get", "incr"),
    (UNCACHED, SLOW, "get", "hincrby"),
    (REPLICATED, LOCAL, "cluster-get", "cluster-put"),
    (REPLICATED, SLOW, "cluster-get", "cluster-put"),
)
STYLES = {LOCAL: ("#0072b2", "o", -0.17), SLOW: ("#d55e00", "s", 0.17)}  # color, marker and offset within a row


class Comparison(NamedTuple):
    """respkv's median rate on a workload, and its ratio to that of Redis in each round."""

    title: str
    rate: float
    ratios: list[float]


Comparisons = dict[str, dict[str, dict[str, Comparison]]]
"""By setup, workload and disk."""


def compare(local: Json, slow: Json, cold: Json) -> Comparisons:
    """Combines two reports of the application workloads with one of cold data. Raises ValueError or KeyError."""
    for fact in ("commit", "cpu"):
        if len(found := {report["machine"][fact] for report in (local, slow, cold)}) > 1:
            raise ValueError(f"the reports differ in their {fact}: {', '.join(sorted(found))}")
    if float(local["machine"]["fdatasync_per_s"]) < float(slow["machine"]["fdatasync_per_s"]):
        raise ValueError("the first report has slower syncs than the second; give that of the local disk first")
    comparisons: Comparisons = {CACHED: {}, UNCACHED: {}, REPLICATED: {}}
    for disk, report in ((LOCAL, local), (SLOW, slow)):
        for name, workload in report["workloads"].items():
            if ratio := workload["ratios"].get("redis"):
                setup = REPLICATED if any(each.name == name for each in THREE_NODES) else CACHED
                comparison = Comparison(workload["title"], workload["systems"]["respkv"]["rps"], ratio["rounds"])
                comparisons[setup].setdefault(name, {})[disk] = comparison
    systems = ("bitcask", "redis")
    for failure in cold["notes"]:
        if failure.startswith(systems):  # their remaining rounds would not pair up
            raise ValueError(f"a measurement of cold data failed: {failure}")
    for name in ("get", "hgetall", "hincrby"):
        ours, theirs = ([run["per_s"] for run in cold["samples"][name][system]] for system in systems)
        ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
        comparisons[UNCACHED][name] = {SLOW: Comparison(f"`{name.upper()}`", median(ours), ratios)}
    return comparisons


def headline_table(comparisons: Comparisons) -> str:
    """Raises ValueError if one of its workloads was not measured."""
    rows = []
    for setup, disk, *names in HEADLINES:
        if missing := [name for name in names if disk not in comparisons[setup].get(name, {})]:
            raise ValueError(f"{missing[0]} was not measured on the {disk.lower()}")
        read, write = (comparisons[setup][name][disk] for name in names)
        reads = [format_rate(read.rate), f"{median(read.ratios):.2f}"]
        rows.append([setup, disk, *reads, f"{format_rate(write.rate)} {write.title}", f"{median(write.ratios):.2f}"])
    return format_table(["Setup", "Disk", "`GET`/s", "Ratio to Redis", "Writes/s", "Ratio to Redis"], rows)


def draw_chart(comparisons: Comparisons, path: Path) -> None:
    """Writes an SVG file with a panel for each setup, and the median and range of each ratio."""
    # Imported here, so that the other benchmarks start without it.
    from matplotlib import rc_context, ticker
    from matplotlib.figure import Figure

    heights = [len(workloads) for workloads in comparisons.values()]
    figure = Figure(figsize=(8, 1.8 + 0.33 * sum(heights)), layout="constrained")
    panels = figure.subplots(len(heights), sharex=True, height_ratios=heights)
    legend = {}
    for panel, (setup, workloads) in zip(panels, comparisons.items(), strict=True):
        for row, disks in enumerate(workloads.values()):
            for disk, (_, _, ratios) in disks.items():
                color, marker, offset = STYLES[disk]
                panel.hlines(row + offset, min(ratios), max(ratios), color, linewidth=1)
                (legend[disk],) = panel.plot(median(ratios), row + offset, marker, color=color, markersize=5)
            if row % 2 == 0:
                panel.axhspan(row - 0.5, row + 0.5, color="0.95", zorder=0)
        titles = [next(iter(disks.values())).title.replace("`", "") for disks in workloads.values()]
        panel.set(xscale="log", yticks=range(len(titles)), yticklabels=titles, ylim=(len(titles) - 0.5, -0.5))
        panel.set_title(setup, loc="left", fontsize="medium", fontweight="bold")
        panel.axvline(1, color="black", linewidth=1)
        panel.grid(axis="x", color="0.85")
    axis = panels[-1].xaxis
    axis.set(major_locator=ticker.LogLocator(subs=(1, 2, 5)), minor_locator=ticker.NullLocator())
    axis.set_major_formatter("{x:g}")
    axis.set_label_text("Throughput relative to Redis (median and range); above 1, respkv is faster")
    figure.legend(legend.values(), legend.keys(), loc="outside upper right", ncols=2, frameon=False)
    # Text stays text, and equal results give an equal file.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "respkv"}):
        figure.savefig(path, format="svg", metadata={"Date": None, "Creator": None})
