"""Tests the benchmark harness: planning, statistics, the result table and CPU accounting."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace

import pytest

from tests.bench import floor, overload, redis_benchmark, routes
from tests.bench.application_report import build_report, cpu_table, to_markdown
from tests.bench.applications import choose_cpu_rows, choose_rows, choose_workloads
from tests.bench.cli.throughput import compare_default_tests
from tests.bench.driver import Load, Sample
from tests.bench.plan import COMMANDS, Cell, Row, choose_cells, one_by_one, parse_options
from tests.bench.processes import cpu_seconds
from tests.bench.runs import Results
from tests.bench.sharding import choose_parts
from tests.bench.table import build_command_table, summarize_cpu
from tests.support.cluster import ROOT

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


def test_options_for_the_other_version_become_environment_variables() -> None:
    assert parse_options("engine rocksdb, huge-pages no") == {"ENGINE": "rocksdb", "HUGE_PAGES": "no"}
    assert parse_options("") == {}


@pytest.mark.parametrize(("text", "message"), [("huge-pages=no", "a name and a value"), ("appendfsync no", "itself")])
def test_invalid_options_for_the_other_version_are_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_options(text)


def test_every_second_round_runs_the_rows_in_reverse_order() -> None:
    rows = results_of("a", "b").rows
    assert [(group.rows[0].name, *group.rounds) for group in one_by_one(rows, 3)] == [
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


def test_the_cpu_summary_ignores_drift_and_an_outlier() -> None:
    results = results_of("ours", "theirs")
    for row, times in (("ours", (12, 24, 48, 36, 90)), ("theirs", (10, 20, 40, 30, 10))):
        results.samples[row] = {GET: {number: sample(1, server_cpu_us=time) for number, time in enumerate(times)}}
    assert summarize_cpu(results, "ours", "theirs") == [
        "CPU per command, ours / theirs: median 1.20, range 1.20 to 1.20; 1 of 1 workloads above 1.10",
        "  get p1: 1.20 (quartiles 1.20 and 1.20)",
    ]
    assert summarize_cpu(results, "ours", "nobody") == []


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


MACHINE = dict.fromkeys(
    ("commit", "cpu", "python", "filesystem", "fdatasync_per_s", "when", "load_average_before"), "1"
)


def application_report(ratios: dict[str, float | None]) -> dict:
    """Returns a report in which respkv has these ratios to its peers, and 0.5 by default. None means a failure."""
    measured = []
    for workload in choose_workloads("", keys=100_000):
        results = Results(choose_rows(workload, Path()), [workload], 1, Load("", 1), "load.c")
        ratio = ratios.get(workload.name, 0.5)
        for row in results.rows:
            results.samples[row.name] = {workload: {1: sample(1000 * (ratio or 1) if row.name == "respkv" else 1000)}}
        if ratio is None:
            results.failed.add("redis")
        measured.append(results)
    return json.loads(json.dumps(build_report(measured, MACHINE, elapsed_s=1)))


def test_the_geometric_mean_leaves_out_jobs_and_the_single_client() -> None:
    report = application_report({"get": 2, "hset": 0.125, "incr-single": 9, "bullmq": 9, "rq": 9, "cluster-put": 3})
    rows = [row[:5] for row in table_rows(to_markdown(report))]
    assert ["Geometric mean of nine workloads", "", "", "1.00", "0.50"] in rows
    rows = [row[:4] for row in rows]
    assert ["`ZADD` on 100,000 members", "500", "1,000", "0.50 (0.50 to 0.50)"] in rows
    assert ["", "etcd", "1,000", "3.00 (3.00 to 3.00)"] in rows


def table_rows(markdown: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in markdown.splitlines()]


def test_the_production_client_and_the_floor_are_compared_with_redis() -> None:
    rows = [row[:5] for row in table_rows(to_markdown(application_report({"incr-single": 0.25})))]
    same, quarter = "1.00 (1.00 to 1.00)", "0.25 (0.25 to 0.25)"
    assert ["`INCR`, one client", "1,000", "1,000", same, quarter] in rows
    assert ["`INCR`, one client", "1,000", same, quarter, "0.0 / 0.0 / 0.0"] in rows


def test_the_cpu_table_has_a_geometric_mean_only_for_complete_columns() -> None:
    measured = [results_of("baseline", "user", "tls") for _ in range(2)]
    for results, times in zip(
        measured, ({"baseline": 10, "user": 20, "tls": 15}, {"baseline": 5, "user": 40}), strict=True
    ):
        results.samples = {row: {GET: {1: sample(1, server_cpu_us=time)}} for row, time in times.items()}
    assert table_rows(cpu_table(measured))[2:] == [
        ["get", "10.0", "20.0; 2.00 (2.00 to 2.00)", "15.0; 1.50 (1.50 to 1.50)"],
        ["get", "5.0", "40.0; 8.00 (8.00 to 8.00)", "-"],
        ["Geometric mean", "", "4.00", "-"],
    ]


@pytest.mark.parametrize(
    ("only", "profiles", "against", "message"),
    [
        ("get", "ssl", None, "no such profile: ssl"),
        ("get", "default", ROOT / "docs", "no respkv"),
        ("cluster-get", "default", None, "three nodes"),
        ("bullmq", "tls", None, "only with the default profile"),
    ],
)
def test_invalid_cpu_comparisons_are_rejected(only: str, profiles: str, against: Path | None, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        choose_cpu_rows(choose_workloads(only, keys=1), profiles, against)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_the_floor_syncs_once_per_loop_iteration_before_it_replies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = []
    monkeypatch.setattr(os, "posix_fallocate", lambda *_: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: events.append((tmp_path / "log").read_bytes()))

    async def serve() -> None:
        store = floor.Store(str(tmp_path / "log"))
        for name in (b"INCR", b"INCR", b"GET"):
            connection = floor.Connection(store)
            connection.connection_made(SimpleNamespace(write=events.append))
            connection.data_received(b"*2\r\n$%d\r\n%b\r\n$1\r\nk\r\n" % (len(name), name))
        await asyncio.sleep(0)

    asyncio.run(serve())
    assert events == [b"k 1\nk 2\n", b":1\r\n", b":2\r\n", b"$1\r\n2\r\n"]


def test_no_mean_is_reported_from_incomplete_measurements() -> None:
    report = application_report({"get": None})
    assert not report["workloads"]["get"]["complete"]
    assert ["Geometric mean of nine workloads", "", "", "1.00", "-", "", ""] in table_rows(to_markdown(report))


def test_an_unknown_workload_is_rejected_with_the_choices() -> None:
    with pytest.raises(ValueError, match="no such workload: gett; choose from get, setex"):
        choose_workloads("get,gett", keys=1)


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
            for output in ("child worked\n", "child ended\n"):
                assert parent.stdout.readline() == output
                assert cpu_seconds([parent.pid]) > 0.09
                parent.stdin.write("\n")
                parent.stdin.flush()
        finally:
            parent.stdin.close()


def test_the_sharding_benchmark_compares_versions_only_if_given_another() -> None:
    assert choose_parts("", None) == ["crossing", "jobs", "interference"]
    assert choose_parts("", ROOT) == ["single", "crossing", "jobs", "interference"]
    assert choose_parts("jobs, single", ROOT) == ["jobs", "single"]
    for only, against, message in (
        ("single", None, "--against"),
        ("x", None, "choose from"),
        ("", ROOT / "docs", "no respkv"),
    ):
        with pytest.raises(ValueError, match=message):
            choose_parts(only, against)


# ---- redis-benchmark's default tests ----


def test_the_default_tests_have_a_geometric_mean_for_each_round() -> None:
    results = results_of("respkv", "redis")
    results.cells = [GET, Cell("set", "SET", 1)]
    rates = {"respkv": [(10, 80, 90), (40, 20, 40)], "redis": [(100, 200, 100), (100, 200, 100)]}
    for name, tests in rates.items():
        samples = (dict(enumerate(map(sample, rounds))) for rounds in tests)
        results.samples[name] = dict(zip(results.cells, samples, strict=True))
    assert table_rows(redis_benchmark.table([results]))[2:] == [
        ["`get`", "80", "100", "0.40 (0.10 to 0.90)"],
        ["`set`", "40", "100", "0.40 (0.10 to 0.40)"],
        ["**Geometric mean**", "", "", "0.20 (0.20 to 0.60)"],
    ]


def test_a_short_run_still_fills_the_list_for_lrange() -> None:
    assert redis_benchmark.request_count(Cell("", "LRANGE_600", 1), redis_benchmark.REQUESTS_MIN) >= 600


@pytest.mark.parametrize(("options", "message"), [({"only": "get,no"}, "test: NO;"), ({"requests": 10}, "at least")])
def test_invalid_options_for_the_default_tests_are_rejected(options: dict, message: str) -> None:
    with pytest.raises(SystemExit, match=message):
        compare_default_tests(**options)


def test_an_overload_client_counts_errors_and_lost_connections_as_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    responses = [b":1\r\n:0\r\n", b"-TRYAGAIN\r\n:1\r\n", b":1\r\n", b"$-1\r\n:1\r\n"]

    async def connect(*_address: object) -> tuple[asyncio.StreamReader, object]:
        reader = asyncio.StreamReader()
        reader.feed_data(responses.pop(0))
        reader.feed_eof()
        return reader, SimpleNamespace(write=len, close=list)

    monkeypatch.setattr(asyncio, "open_connection", connect)
    monkeypatch.setattr(overload, "BACKOFF_S", 0)
    outcomes = [asyncio.run(overload.Client(0).run([overload.ROWS["lrem"].request], 0))[0] for _ in range(4)]
    assert [each.is_ok for each in outcomes] == [True, False, False, True]
    assert overload.bystander_cells(outcomes) == ["2,000", "50.0%"]


def test_every_shortcut_that_is_measured_exists_and_is_documented():
    page = (ROOT / "docs/internals/routes.md").read_text().replace("`", "")
    for route in routes.ROUTES:
        assert resolve_name(f"respkv.{route.target}") is not route.without
        assert f"| {route.name} |" in page
