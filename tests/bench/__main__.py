"""`python -m tests.bench` starts respkv and the servers it is compared with, and prints throughput and ratios.

Run it from the repository root. Progress goes to stderr and the table to stdout. The exit status is 1 if a row could
not be measured; a missed goal is only reported. To add a measurement, define a subcommand with `@app.command`.
"""

import json
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Annotated, Literal

from cyclopts import App, Parameter
from cyclopts.types import PositiveFloat, PositiveInt, ResolvedExistingDirectory
from rich.console import Console
from rich.table import Table

from tests.bench import collections, machine, maintenance
from tests.bench import large as large_values
from tests.bench.collections import KINDS
from tests.bench.driver import DriverError, Load, find_driver
from tests.bench.peers import REPOSITORY
from tests.bench.plan import CELLS, COMMANDS, ROWS, SIDES, Row, Turn, choose_cells, one_by_one, side_by_side
from tests.bench.runs import Bench, Results
from tests.bench.table import build_command_table, build_report, build_table

WIDTH_WITHOUT_TERMINAL = 130

app = App(name="python -m tests.bench", help="Benchmarks of respkv.")


@app.default
def compare(
    *,
    rounds: PositiveInt = 3,
    seconds: PositiveFloat = 4.0,
    requests: int = 0,
    only: str = "",
    json_file: Annotated[Path | None, Parameter(name="--json")] = None,
) -> int:
    """Measure respkv against redis-server and print the table: about 7 minutes on 2 cores.

    Parameters
    ----------
    rounds
        Number of measurements per row; the medians are printed.
    seconds
        Duration of each run; a row has four runs.
    requests
        Number of commands per run, instead of a duration.
    only
        Names of rows, separated by commas: respkv-1n, redis, respkv-3n1s, redis-wait, respkv-3n3s, respkv-3n3s-no.
    json_file
        Write every sample to this file.
    """
    rows = _choose_rows(only)
    load = Load(COMMANDS["set"], pipeline=1, seconds=0 if requests else seconds, requests=requests)
    with _prepared(load) as (bench, facts):
        results = Results(rows, CELLS, rounds, load, bench.driver.name)
        bench.measure(one_by_one(rows, rounds), results)
    if json_file is not None:
        json_file.write_text(json.dumps(build_report(results, facts), indent=2) + "\n")
    return _print(results, build_table(results, facts))


@app.command(name="commands")
def compare_commands(
    *,
    commands: str = ",".join(COMMANDS),
    pipelines: str = "1,16",
    nodes: Literal[1, 3] | None = None,
    against: ResolvedExistingDirectory | None = None,
    rounds: PositiveInt = 5,
    seconds: PositiveFloat = 0.5,
    json_file: Annotated[Path | None, Parameter(name="--json")] = None,
) -> int:
    """Compare any commands with redis-server and with another version of respkv: 5 to 10 minutes.

    Parameters
    ----------
    commands
        Names of commands (set, setex, setnx, get, incr, expire, del, append, mset10), of scripts (unlock, extend,
        limit), or templates, separated by commas: "incr,GETRANGE %k 0 3". %k is a random existing key, %o an existing
        key that is used only once (for commands that remove it), %n a new key, and %v a value of 64 letters.
    pipelines
        Pipeline depths: the number of commands that a client sends at a time.
    nodes
        1 compares one node with one redis-server. 3 compares three nodes with a redis-server that has two replicas and
        WAIT 1 after writes. The default is both.
    against
        Folder with another version of respkv, to be measured side by side.
    rounds
        Number of interleaved measurements; the medians are printed.
    seconds
        Duration of each run.
    json_file
        Write every sample to this file.
    """
    try:
        cells = choose_cells(commands, pipelines)
    except ValueError as error:
        raise SystemExit(str(error)) from error
    if against is not None and not (against / "respkv/__main__.py").is_file():
        raise SystemExit(f"--against {against}: this folder has no respkv/__main__.py")
    load = Load(COMMANDS["set"], pipeline=1, seconds=seconds)
    status, reports = 0, []
    with _prepared(load) as (bench, facts):
        for count in [nodes] if nodes else SIDES:
            rows = side_by_side(count, against)
            results = Results(rows, cells, rounds, load, bench.driver.name)
            bench.measure([Turn(rows, range(1, rounds + 1))], results)
            reports.append(build_report(results, facts))
            title = SIDES[count] if against is None else f"{SIDES[count]}; other: {against}"
            status |= _print(results, build_command_table(results, facts, title))
    if json_file is not None:
        json_file.write_text(json.dumps(reports, indent=2) + "\n")
    return status


@app.command
def latency(*, gib: float = 1.0) -> int:
    """PING one node while it merges: about a minute.

    Parameters
    ----------
    gib
        Size of the data before merging; 60 % of it are dead.
    """
    with _scratch() as directory:
        quiet, busy, seconds = maintenance.merge_latency(directory, gib)
    for name, figures in (("idle", quiet), (f"merging {gib:g} GiB ({seconds:.0f} s)", busy)):
        print(
            f"PING {name}: p50 {figures.p50_ms:.2f} ms, p99 {figures.p99_ms:.2f} ms, "
            f"max {figures.max_ms:.2f} ms of {figures.count}"
        )
    return 0


@app.command
def sustained(*, seconds: int = 60, only: str = "respkv-1n,redis,respkv-3n1s") -> int:
    """Measure sustained SET throughput while files fill up, get hint files and are merged: a minute per row.

    Parameters
    ----------
    seconds
        How long each row is loaded, with SETs at pipeline 16.
    only
        Names of rows, as for the table.
    """
    with _scratch() as directory:
        driver = find_driver(directory)
        for row in _choose_rows(only):
            load = Load(COMMANDS["set"], pipeline=16, seconds=1.0, wait_replicas=row.wait_replicas)
            samples = Bench(driver, load, directory / "row", lambda _: None).sustain(row, seconds)
            rates, p99s_ms = [sample.rps for sample in samples], [sample.p99_ms for sample in samples]
            print(
                f"{row.title}, SET p16 for {seconds} s: {median(rates[: seconds // 6]):,.0f}/s in the first sixth, "
                f"{median(rates[seconds // 2 :]):,.0f}/s in the second half, {min(rates):,.0f}/s in the slowest second "
                f"({min(rates) / median(rates):.2f} of the median); p99 {median(p99s_ms):.0f} ms, "
                f"{max(p99s_ms):.0f} ms in the worst second",
                flush=True,
            )
    return 0


@app.command
def memory(*, keys: int = 1_000_000) -> int:
    """Measure process memory per key and startup time: about half a minute.

    Parameters
    ----------
    keys
        Number of keys, of 20 bytes each.
    """
    with _scratch() as directory:
        figures = maintenance.memory_and_restart(directory, keys)
    print(
        f"{keys} keys of 20 bytes: {figures.bytes_per_key:.0f} bytes of process memory a key, "
        f"serving {figures.restart_seconds:.1f} s after the start"
    )
    return 0


@app.command
def large(*, mib: int = 512) -> int:
    """SET and GET one large value through every node of a cluster of three: about two minutes.

    Parameters
    ----------
    mib
        Size of the value.
    """
    failed = False

    def report(step: large_values.Step) -> None:
        nonlocal failed
        failed = failed or step.leaders_changed or bool(step.pauses.errors)
        peak = max(step.peak_bytes.values()) / (mib << 20)
        print(
            f"{step.what}: {step.seconds:.1f} s; longest pause of other shards {step.pauses.worst('shard'):.2f} s, of "
            f"PING {step.pauses.worst('ping'):.2f} s; memory of a node up to {peak:.1f} times the value; "
            f"{'LEADERS CHANGED' if step.leaders_changed else 'no leader changed'}",
            flush=True,
        )
        for error in step.pauses.errors:
            print(f"    {error}")

    with _scratch() as directory:
        large_values.measure(directory / "large", mib << 20, report)
    return 1 if failed else 0


@app.command(name="collections")
def compare_collections(*, items: int = 1_000_000, only: str = ",".join(KINDS)) -> int:
    """Compare the memory of large collections with redis-server, and measure command cost: 2 minutes per kind.

    Parameters
    ----------
    items
        Number of items per collection; for small hashes, the number of hashes.
    only
        Kinds of collections, separated by commas: hash, set, zset, list, hashes (small ones).
    """
    for name in only.split(","):
        with _scratch() as directory:
            for line in collections.measure(directory, name, items):
                print(line, flush=True)
    return 0


@contextmanager
def _prepared(load: Load) -> Iterator[tuple[Bench, dict[str, str]]]:
    """Yields a `Bench` in its own directory, and a description of the machine."""
    with _scratch() as directory, Console(stderr=True).status("prepares") as status:
        if machine.filesystem(directory) in machine.MEMORY_FILESYSTEMS:
            raise SystemExit(f"{directory} is in memory: its fdatasync says nothing")
        try:
            driver = find_driver(directory)
        except DriverError as error:
            raise SystemExit(str(error)) from error
        yield Bench(driver, load, directory / "turn", status.update), machine.describe(directory)


def _print(results: Results, table: Table) -> int:
    """Prints the table and the notes, and returns the exit status."""
    output = Console() if sys.stdout.isatty() else Console(width=WIDTH_WITHOUT_TERMINAL)
    output.print(table)
    for note in results.notes:
        output.print(f"Note: {note}", markup=False, highlight=False)
    return 1 if results.failed else 0


@contextmanager
def _scratch() -> Iterator[Path]:
    build = REPOSITORY / "build"
    build.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=build) as name:
        yield Path(name)


def _choose_rows(only: str) -> list[Row]:
    names = [name.strip() for name in only.split(",") if name.strip()]
    unknown = set(names) - {row.name for row in ROWS}
    if unknown:
        raise SystemExit(f"no such row: {', '.join(sorted(unknown))}; there are {', '.join(row.name for row in ROWS)}")
    return [row for row in ROWS if not names or row.name in names]


def _stop(signal_number: int, _frame: object) -> None:
    """Makes SIGTERM unwind like Ctrl-C, so that no server or data is left behind."""
    raise SystemExit(128 + signal_number)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _stop)
    sys.exit(app())
