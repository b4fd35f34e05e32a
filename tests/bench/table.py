"""Formats benchmark results as human-readable tables and as one JSON object."""

from collections.abc import Sequence
from dataclasses import asdict
from statistics import median, quantiles
from typing import Any

from rich.table import Table
from rich.text import Text

from tests.bench.plan import RATIOS, Cell, Ratio, Row
from tests.bench.runs import Results

CPU_RATIO_MAX = 1.1  # a greater ratio to another version's CPU time per command is listed as a regression


def build_table(results: Results, machine: dict[str, str]) -> Table:
    """Builds the table of throughput and batch latency per row, followed by the ratios."""
    table = Table(title="respkv against redis-server", caption=_caption(results, machine), caption_justify="left")
    table.add_column("commands/s (p50 / p99 ms of a batch)", min_width=30)
    for cell in results.cells:
        table.add_column(cell.name, justify="right", no_wrap=True)
    for row in results.rows:
        table.add_row(row.title, *(_rate(results, row, cell) for cell in results.cells))
    table.add_section()
    for ratio in _comparable(results):
        table.add_row(ratio.title, *(_ratio(results, ratio, cell) for cell in results.cells))
    return table


def build_command_table(results: Results, machine: dict[str, str], title: str) -> Table:
    """Builds a table with one line per cell: each row's throughput and CPU time, then the first row's ratios."""
    table = Table(title=title, caption=_caption(results, machine), caption_justify="left")
    table.add_column("command", min_width=16)
    ours, *others = results.rows
    for row in results.rows:
        table.add_column(f"{row.title}\ncommands/s, CPU", justify="right", no_wrap=True)
    for row in others:
        table.add_column(f"/ {row.title}:\nrate", justify="right", no_wrap=True)
        table.add_column("\nCPU", justify="right", no_wrap=True)
    for cell in results.cells:
        figures = [_rate_and_cpu(results, row, cell) for row in results.rows]
        ratios = [
            _spread(results.ratios(ours.name, row.name, cell, figure), ".2f", "x")
            for row in others
            for figure in ("rps", "server_cpu_us")
        ]
        table.add_row(cell.name, *figures, *ratios)
    return table


def summarize_cpu(results: Results, row: str, peer: str) -> list[str]:
    """Returns lines on the CPU time per command of `row` relative to `peer`: a summary, then each regression.

    A cell's ratio is the median of its paired runs, so drift in machine speed cancels out and outliers have no weight.
    """
    paired = {cell.name: found for cell in results.cells if (found := results.ratios(row, peer, cell, "server_cpu_us"))}
    if not paired:
        return []
    ratios = {name: median(found) for name, found in paired.items()}
    above = [name for name, ratio in ratios.items() if ratio > CPU_RATIO_MAX]
    summary = (
        f"CPU per command, {row} / {peer}: median {median(ratios.values()):.2f}, "
        f"range {min(ratios.values()):.2f} to {max(ratios.values()):.2f}; "
        f"{len(above)} of {len(ratios)} workloads above {CPU_RATIO_MAX:.2f}"
    )
    lines = [summary]
    for name in above:
        low, _, high = quantiles(paired[name], method="inclusive") if len(paired[name]) > 1 else 3 * paired[name]
        lines.append(f"  {name}: {ratios[name]:.2f} (quartiles {low:.2f} and {high:.2f})")
    return lines


def build_report(results: Results, machine: dict[str, str]) -> dict[str, Any]:
    """Builds the JSON report, including every sample."""
    return {
        "machine": machine,
        "driver": results.driver,
        "rounds": results.rounds,
        "load": asdict(results.load),
        "rows": {row.name: _row_report(results, row) for row in results.rows},
        "ratios": [_ratio_report(results, ratio) for ratio in _comparable(results)],
        "notes": results.notes,
    }


def _comparable(results: Results) -> list[Ratio]:
    """Returns the ratios whose two rows were both selected."""
    names = {row.name for row in results.rows}
    return [ratio for ratio in RATIOS if {ratio.row, ratio.peer} <= names]


def _caption(results: Results, machine: dict[str, str]) -> str:
    load = results.load
    size = f"{load.requests} commands" if load.requests else f"{load.seconds:g} s"
    return (
        f"Medians of {results.rounds} interleaved runs of {size}; "
        "a ratio is the median of the rounds' ratios (least to most). "
        f"{load.connections} clients, {load.value_bytes}-byte values, {load.keyspace:,} random keys. "
        f"{machine['cpu']}, Linux {machine['kernel']}, {machine['filesystem']} with {machine['fdatasync_per_s']} "
        f"fdatasync/s, {machine['when']}."
    )


def _rate(results: Results, row: Row, cell: Cell) -> Text:
    rps, p50, p99 = (results.median(row.name, cell, figure) for figure in ("rps", "p50_ms", "p99_ms"))
    if rps is None:
        return _nothing(results, row)
    return Text.assemble(f"{rps:,.0f}\n", (f"{p50:.2f} / {p99:.2f}", "dim"))


def _rate_and_cpu(results: Results, row: Row, cell: Cell) -> Text:
    cpu_us = results.median(row.name, cell, "server_cpu_us")
    if cpu_us is None:
        return _nothing(results, row)
    return _spread(results.values(row.name, cell), ",.0f", f" {cpu_us:5.1f} us")


def _nothing(results: Results, row: Row) -> Text:
    return Text("failed", style="red") if row.name in results.failed else Text("-")


def _spread(values: Sequence[float], form: str, unit: str) -> Text:
    """Formats the median, with the minimum and maximum below it."""
    if not values:
        return Text("-")
    least, middle, most = (f"{value:{form}}" for value in (min(values), median(values), max(values)))
    return Text.assemble((middle, "bold"), unit, "\n", (f"{least}-{most}", "dim"))


def _ratio(results: Results, ratio: Ratio, cell: Cell) -> Text:
    return _spread(results.ratios(ratio.row, ratio.peer, cell), ".2f", "x") if cell in ratio.cells else Text("")


def _row_report(results: Results, row: Row) -> dict[str, Any]:
    cells = {
        cell.name: {
            "median_rps": results.median(row.name, cell),
            "median_server_cpu_us": results.median(row.name, cell, "server_cpu_us"),
            "samples": {
                str(n): asdict(sample) for n, sample in results.samples.get(row.name, {}).get(cell, {}).items()
            },
        }
        for cell in results.cells
    }
    return {
        "title": row.title,
        "failed": row.name in results.failed,
        "facts": results.facts.get(row.name, {}),
        "cells": cells,
    }


def _ratio_report(results: Results, ratio: Ratio) -> dict[str, Any]:
    cells = {}
    for cell in ratio.cells:
        found = results.ratios(ratio.row, ratio.peer, cell)
        cells[cell.name] = {"median": median(found) if found else None, "rounds": found}
    return {"title": ratio.title, "row": ratio.row, "peer": ratio.peer, "cells": cells}
