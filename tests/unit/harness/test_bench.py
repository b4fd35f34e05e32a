"""Tests the benchmark harness: planning, statistics, the result table and CPU accounting."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench.driver import Load, Sample
from tests.bench.plan import COMMANDS, Cell, Row, choose_cells, one_by_one
from tests.bench.processes import cpu_seconds
from tests.bench.runs import Results
from tests.bench.table import build_command_table

GET = Cell("get", "GET %k", 1)


def sample(rps: float, **figures: float) -> Sample:
    return Sample(rps, 0, 0, 0, commands=100, elapsed_s=1, client_cpu=0, **figures)  # type: ignore[arg-type]


def results_of(*names: str) -> Results:
    rows = [Row(name, name, start=lambda _: pytest.fail("nothing is started here")) for name in names]
    return Results(rows, [GET], rounds=3, load=Load("SET %k %v", 1), driver="load.c")


# ---- benchmark plan ----


def test_each_command_name_or_template_is_combined_with_each_pipeline_depth() -> None:
    assert choose_cells("incr, GETRANGE %k 0 3", "1,16") == [
        Cell("incr", COMMANDS["incr"], 1),
        Cell("incr", COMMANDS["incr"], 16),
        Cell("GETRANGE %k 0 3", "GETRANGE %k 0 3", 1),
        Cell("GETRANGE %k 0 3", "GETRANGE %k 0 3", 16),
    ]


@pytest.mark.parametrize(
    ("commands", "pipelines", "message"),
    [("sett", "1", "no such command: sett"), ("get", "0", "pipelines"), ("get", "x", "pipelines"), ("", "1", "comma")],
)
def test_invalid_commands_and_pipeline_depths_are_rejected(commands: str, pipelines: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        choose_cells(commands, pipelines)


def test_every_second_round_runs_the_rows_in_reverse_order() -> None:
    rows = results_of("a", "b").rows
    assert [(turn.rows[0].name, *turn.rounds) for turn in one_by_one(rows, 3)] == [
        ("a", 1), ("b", 1), ("b", 2), ("a", 2), ("a", 3), ("b", 3),
    ]  # fmt: skip


# ---- results ----


def test_ratios_compare_samples_from_the_same_round() -> None:
    results = results_of("ours", "theirs")
    results.samples["ours"] = {GET: {1: sample(50, server_cpu_us=9), 2: sample(300, server_cpu_us=4)}}
    results.samples["theirs"] = {GET: {1: sample(100, server_cpu_us=3), 2: sample(200, server_cpu_us=4), 3: sample(1)}}
    assert results.ratios("ours", "theirs", GET) == [0.5, 1.5]
    assert results.ratios("ours", "theirs", GET, "server_cpu_us") == [3, 1]
    assert results.median("theirs", GET) == 100
    assert results.median("nobody", GET) is None


def test_the_table_shows_median_minimum_and_maximum() -> None:
    results = results_of("ours", "theirs")
    for row, factor in (("ours", 2), ("theirs", 1)):
        rates = {number: sample(1000 * factor * number, server_cpu_us=6 / factor) for number in (1, 2, 3)}
        results.samples[row] = {GET: rates}
    machine = dict.fromkeys(("cpu", "kernel", "filesystem", "fdatasync_per_s", "when"), "?")
    table = build_command_table(results, machine, "title")
    cells = [str(next(iter(column.cells))) for column in table.columns]
    assert cells == [
        "get p1",
        "4,000   3.0 us\n2,000-6,000",
        "2,000   6.0 us\n1,000-3,000",
        "2.00x\n2.00-2.00",
        "0.50x\n0.50-0.50",
    ]


PARENT = """
import subprocess, sys
subprocess.run([sys.executable, "-c", sys.argv[1]])
print("child ended", flush=True)
input()
"""
CHILD = """
import os
while os.times().user < 0.1:
    pass
print("child worked", flush=True)
input()
"""


@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="needs Linux")
def test_cpu_time_includes_running_and_exited_child_processes() -> None:
    command = [sys.executable, "-c", PARENT, CHILD]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        try:
            for said in ("child worked\n", "child ended\n"):
                assert parent.stdout.readline() == said
                assert cpu_seconds([parent.pid]) > 0.09
                parent.stdin.write("\n")
                parent.stdin.flush()
        finally:
            parent.stdin.close()
