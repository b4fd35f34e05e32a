"""Subcommands that compare throughput with Redis and etcd."""

import json
import sys
import time
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter
from cyclopts.types import (
    NonNegativeFloat,
    PositiveFloat,
    PositiveInt,
    ResolvedExistingDirectory,
    ResolvedExistingFile,
    ResolvedPath,
)
from rich.console import Console
from rich.table import Table

from tests.bench import application_report, machine, redis_benchmark, replicated
from tests.bench.applications import ApplicationBench, choose_workloads
from tests.bench.cli.common import (
    BUILD,
    ProfileName,
    app,
    choose,
    parse_numbers,
    prepared,
    print_tables,
    require_checkout,
    require_compiled_driver,
    require_disk,
    require_file_path,
    scratch,
)
from tests.bench.driver import DriverError, Load
from tests.bench.plan import (
    CELLS,
    COMMANDS,
    PROFILES,
    ROWS,
    SIDES,
    Row,
    RowGroup,
    choose_cells,
    one_by_one,
    parse_options,
    side_by_side,
)
from tests.bench.runs import Results
from tests.bench.table import build_command_table, build_report, build_table, summarize_cpu

WIDTH_WITHOUT_TERMINAL = 130


@app.default
def applications(
    *,
    directory: ResolvedExistingDirectory | None = None,
    replica_directories: tuple[ResolvedExistingDirectory, ResolvedExistingDirectory] | None = None,
    rounds: PositiveInt = 5,
    seconds: PositiveFloat = 0.8,
    keys: PositiveInt = 100_000,
    only: str = "",
    tools: ResolvedPath = BUILD / "bench-tools",
    json_file: Annotated[Path, Parameter(name="--json")] = BUILD / "bench.json",
) -> int:
    """Compare application workloads with Redis and etcd, and print Markdown tables: about 9 minutes on 2 cores.

    Parameters
    ----------
    directory
        A directory on the volume to measure; by default `build`. The servers use a temporary directory in it.
    replica_directories
        Directories on two more volumes, for the second and third of three nodes. Nodes on one file system wait for
        each other's syncs.
    rounds
        Number of measurements per workload and system; the medians are printed.
    seconds
        Duration of each run. Job queues run twice as long.
    keys
        Number of keys, hashes or sorted set members.
    only
        Names of workloads, separated by commas. One node: get, setex, hgetall, incr, incr-single, hset, xadd, zrange,
        limit, zadd, bullmq, rq, celery. Three nodes: cluster-put, cluster-get, cluster-lock.
    tools
        Directory into which .ci/bench has installed etcd and the job queue libraries.
    json_file
        Write the report, with every sample, to this file. It is updated after each workload.
    """
    try:
        workloads = choose_workloads(only, keys)
    except ValueError as error:
        raise SystemExit(str(error)) from error
    began, load = time.monotonic(), Load("", pipeline=1, seconds=seconds, keyspace=keys)
    with prepared(load, directory or BUILD) as (base, facts):
        require_compiled_driver(base)
        require_file_path("--json", json_file)
        for volume in (volumes := replica_directories or ()):
            require_disk(volume)
        bench = ApplicationBench(base.driver, load, base.directory, base.progress, tools=tools, replica_volumes=volumes)
        measured = []
        for results in bench.compare(workloads, rounds):
            measured.append(results)
            report = application_report.build_report(measured, facts, time.monotonic() - began)
            json_file.write_text(json.dumps(report, indent=2) + "\n")
    print(application_report.to_markdown(report))
    return 0 if all(workload["complete"] for workload in report["workloads"].values()) else 1


@app.command
def tables(json_file: ResolvedExistingFile = BUILD / "bench.json", /) -> int:
    """Print the Markdown tables of an earlier run of the application workloads.

    Parameters
    ----------
    json_file
        The report that the run wrote.
    """
    try:
        print(application_report.to_markdown(json.loads(json_file.read_text())))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise SystemExit(f"{json_file} is not a report of `python -m tests.bench`: {error!r}") from error
    return 0


@app.command(name="redis-benchmark")
def compare_default_tests(
    *,
    directory: ResolvedExistingDirectory | None = None,
    only: str = ",".join(redis_benchmark.TESTS),
    rounds: PositiveInt = 5,
    requests: int = 16_000,
    pipelines: str = "1,16",
    keys: PositiveInt | None = None,
) -> int:
    """Compare one node with Redis on redis-benchmark's default tests, also with -P 16: about 5 minutes.

    Parameters
    ----------
    directory
        A directory on the volume to measure; by default `build`.
    only
        Tests, separated by commas. LPOP and RPOP need LPUSH and RPUSH. Redis 7.0's redis-benchmark lacks XADD.
    rounds
        Number of alternating measurements; their medians and ranges are printed.
    requests
        Number of requests per test; four times as many with -P 16. LRANGE has a quarter in both cases.
    pipelines
        Values for the tool's -P, separated by commas.
    keys
        The tool's -r: the number of random keys or members. By default, each test uses one.
    """
    tests = choose("test", only.upper(), redis_benchmark.TESTS)
    depths = parse_numbers("--pipelines", pipelines)
    load = Load("", 1, keyspace=keys or 0, requests=requests)
    if requests < redis_benchmark.REQUESTS_MIN:
        raise SystemExit(f"--requests must be at least {redis_benchmark.REQUESTS_MIN}")
    with scratch(directory or BUILD) as temporary, Console(stderr=True).status("preparing") as status:
        require_disk(temporary)
        facts = machine.describe(temporary)
        try:
            measured = redis_benchmark.measure(temporary / "servers", tests, depths, rounds, load, status.update)
        except DriverError as error:
            raise SystemExit(str(error)) from error
    facts |= {"redis": measured[0].facts["redis"][1]["version"], "rounds": str(rounds), "requests": str(requests)}
    facts["keys"] = str(keys or 1)
    notes = {note for results in measured for note in results.notes}
    return print_tables([redis_benchmark.table(measured), ""], facts, notes)


@app.command(name="replicated")
def compare_replicated(
    *,
    only: str = "get,hgetall,set,incr,lock,queue",
    clients: str = "1,50",
    delay_ms: NonNegativeFloat = 0,
    profile: ProfileName = "default",
    against: ResolvedExistingDirectory | None = None,
    keys: PositiveInt = 100_000,
    rounds: PositiveInt = 5,
    seconds: PositiveFloat = 0.8,
    tools: ResolvedPath = BUILD / "bench-tools",
) -> int:
    """Compare three nodes, through the leader and a follower, with Redis and WAIT 1, and etcd: about 4 minutes.

    Parameters
    ----------
    only
        Names of workloads, separated by commas: get, hgetall, zrange, set, setex, incr, lock, queue.
    clients
        Numbers of connections, separated by commas.
    delay_ms
        The delay of each direction of each link between servers. Clients are not delayed.
    profile
        The client profile.
    against
        Directory with another version of respkv, which is measured too.
    keys
        Number of keys, hashes or sorted set members.
    rounds
        Number of alternating measurements; the medians are printed.
    seconds
        Duration of each run.
    tools
        Directory into which .ci/bench has installed etcd. Without etcd, its rows are left out.
    """
    cells = replicated.choose_cells(choose("workload", only, replicated.WORKLOADS), parse_numbers("--clients", clients))
    require_checkout("--against", against)
    rows = replicated.choose_rows(PROFILES[profile], against, tools, delay_ms)
    with prepared(Load("", pipeline=1, seconds=seconds, keyspace=keys)) as (base, facts):
        require_compiled_driver(base)
        bench = replicated.ReplicatedBench(base.driver, base.load, base.directory, base.progress, tools=tools)
        results = Results(rows, cells, rounds, base.load, base.driver.name)
        bench.measure([RowGroup(rows, range(1, rounds + 1))], results)
    for system, row in {"redis": "redis", "etcd": "etcd-leader"}.items():
        if row in results.facts:
            facts[system] = results.facts[row][1]["version"]
    facts |= {"profile": profile, "keys": str(keys), "link delay": f"{delay_ms:g} ms"}
    return print_tables([replicated.table(results), ""], facts, set(results.notes))


@app.command(name="set-get")
def compare_set_and_get(
    *,
    rounds: PositiveInt = 3,
    seconds: PositiveFloat = 4.0,
    requests: int = 0,
    only: str = "",
    json_file: Annotated[Path | None, Parameter(name="--json")] = None,
) -> int:
    """Compare plain SET and GET, also pipelined, with redis-server: about 7 minutes on 2 cores.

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
    with prepared(load) as (bench, facts):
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
    against_options: str = "",
    redis: bool = True,
    rounds: PositiveInt = 11,
    seconds: PositiveFloat = 0.2,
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
    against_options
        Options for the other version, separated by commas: "engine rocksdb,huge-pages no".
    redis
        Whether to measure redis-server too.
    rounds
        Number of interleaved measurements; the medians are printed. Many short rounds cancel drift in machine speed
        better than a few long ones, because each ratio compares two consecutive runs.
    seconds
        Duration of each run.
    json_file
        Write every sample to this file.
    """
    try:
        cells, options = choose_cells(commands, pipelines), parse_options(against_options)
    except ValueError as error:
        raise SystemExit(str(error)) from error
    if options and against is None:
        raise SystemExit("--against-options applies to another version; give its folder with --against")
    require_checkout("--against", against)
    load = Load(COMMANDS["set"], pipeline=1, seconds=seconds)
    status, reports = 0, []
    with prepared(load) as (bench, facts):
        for count in [nodes] if nodes else SIDES:
            rows = [row for row in side_by_side(count, against, **options) if redis or row.name != "redis"]
            results = Results(rows, cells, rounds, load, bench.driver.name)
            bench.measure([RowGroup(rows, range(1, rounds + 1))], results)
            reports.append(build_report(results, facts))
            title = SIDES[count] if against is None else f"{SIDES[count]}; other: {against} {against_options}"
            status |= _print(results, build_command_table(results, facts, title))
            for line in summarize_cpu(results, "respkv", "other"):
                print(line)
    if json_file is not None:
        json_file.write_text(json.dumps(reports, indent=2) + "\n")
    return status


def _print(results: Results, table: Table) -> int:
    """Prints the table and the notes, and returns the exit status."""
    output = Console() if sys.stdout.isatty() else Console(width=WIDTH_WITHOUT_TERMINAL)
    output.print(table)
    for note in results.notes:
        output.print(f"Note: {note}", markup=False, highlight=False)
    return 1 if results.failed else 0


def _choose_rows(only: str) -> list[Row]:
    names = [name.strip() for name in only.split(",") if name.strip()]
    unknown = set(names) - {row.name for row in ROWS}
    if unknown:
        raise SystemExit(f"no such row: {', '.join(sorted(unknown))}; there are {', '.join(row.name for row in ROWS)}")
    return [row for row in ROWS if not names or row.name in names]
