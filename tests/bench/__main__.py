"""`python -m tests.bench` starts respkv and the servers it is compared with, and prints throughput and ratios.

Run it from the repository root. Progress goes to stderr and the table to stdout. The exit status is 1 if a row could
not be measured. To add a measurement, define a subcommand with `@app.command`.
"""

import json
import re
import signal
import sys
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from statistics import median
from typing import Annotated, Literal

from cyclopts import App, Parameter
from cyclopts.types import (
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    ResolvedExistingDirectory,
    ResolvedExistingFile,
    ResolvedPath,
)
from rich.console import Console
from rich.table import Table

from tests.bench import (
    application_report,
    background,
    catchup,
    cold,
    collections,
    documents,
    engines,
    machine,
    maintenance,
    many_keys,
    ordering,
    queues,
    request_table,
    requests,
    steps,
    summary,
)
from tests.bench import large as large_values
from tests.bench.applications import (
    COMPARED_PROFILES,
    PROFILE_WORKLOADS,
    VERSION_WORKLOADS,
    ApplicationBench,
    choose_cpu_rows,
    choose_workloads,
)
from tests.bench.backup import BackupBench, choosing_table
from tests.bench.collections import KINDS
from tests.bench.driver import DriverError, Load, find_driver
from tests.bench.peers import REPOSITORY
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
from tests.bench.processes import PeerError
from tests.bench.runs import Bench, Results
from tests.bench.scaling import ScalingBench
from tests.bench.sharding import ShardingBench, choose_parts, markdown
from tests.bench.standby import StandbyBench
from tests.bench.table import build_command_table, build_report, build_table, summarize_cpu
from tests.bench.wire import ServerError
from tests.support.page_cache import eviction_problem

WIDTH_WITHOUT_TERMINAL = 130
BUILD = REPOSITORY / "build"

app = App(name="python -m tests.bench", help="Benchmarks of respkv.")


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
    with _prepared(load, directory or BUILD) as (base, facts):
        _require_compiled_driver(base)
        _require_file_path("--json", json_file)
        for volume in (volumes := replica_directories or ()):
            _require_disk(volume)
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


@app.command(name="summary")
def summarize(
    local: ResolvedExistingFile,
    slow: ResolvedExistingFile,
    uncached: ResolvedExistingFile,
    /,
    *,
    chart: Path,
) -> int:
    """Print the README's table and draw the performance page's chart, from three reports of one commit.

    Parameters
    ----------
    local
        The report of the application workloads on the local disk.
    slow
        The same on a slow volume.
    uncached
        The report of `cold` on that volume.
    chart
        The SVG file to write.
    """
    _require_file_path("--chart", chart)
    try:
        reports = [json.loads(path.read_text()) for path in (local, slow, uncached)]
        comparisons = summary.compare(*reports)
        print(summary.headline_table(comparisons))
    except KeyError as error:
        raise SystemExit(f"a report lacks {error}; give complete reports, in the order that --help shows") from error
    except (ValueError, TypeError) as error:
        raise SystemExit(f"the reports cannot be combined: {error}") from error
    summary.draw_chart(comparisons, chart)
    for report in reports:
        for note in report["notes"]:
            print(f"Note: {note}")
    return 0


@app.command(name="cpu")
def compare_cpu(
    *,
    against: ResolvedExistingDirectory | None = None,
    profiles: str = "",
    only: str = "",
    rounds: PositiveInt = 15,
    seconds: PositiveFloat = 0.3,
    keys: PositiveInt | None = None,
    tools: ResolvedPath = BUILD / "bench-tools",
) -> int:
    """Compare server CPU time per command between client profiles, or with another version: 3 to 5 minutes.

    Parameters
    ----------
    against
        Directory with another version of respkv. The baseline is the default client on that version, or else on this.
    profiles
        Client profiles for this version, separated by commas: default, user, database, user-database, tls, production,
        tracking. By default, the default client with --against, and otherwise five profiles.
    only
        Names of workloads on one node, separated by commas. By default, nine commands and bullmq with --against,
        and otherwise get, setex, hgetall, incr, hset and limit.
    rounds
        Number of alternating measurements; the medians are printed.
    seconds
        Duration of each run. Job queues run twice as long.
    keys
        Number of keys, hashes or sorted set members. By default, 100,000 with --against, and otherwise 10,000.
    tools
        Directory into which .ci/bench has installed BullMQ.
    """
    keys = keys or (100_000 if against else 10_000)
    try:
        workloads = choose_workloads(only or (VERSION_WORKLOADS if against else PROFILE_WORKLOADS), keys)
        rows = choose_cpu_rows(workloads, profiles or ("default" if against else COMPARED_PROFILES), against)
    except ValueError as error:
        raise SystemExit(str(error)) from error
    with _prepared(Load("", pipeline=1, seconds=seconds, keyspace=keys)) as (base, facts):
        _require_compiled_driver(base)
        bench = ApplicationBench(base.driver, base.load, base.directory, base.progress, tools=tools)
        measured = list(bench.compare(workloads, rounds, rows))
    print(application_report.cpu_table(measured), end="\n\n")
    print(f"baseline: the default client on {against or 'this version'}; the other columns are this version")
    print(", ".join(f"{name}: {value}" for name, value in facts.items()))
    for results in measured:
        for note in results.notes:
            print(f"Note: {results.cells[0].name}: {note}")
    return 1 if any(results.failed or len(results.samples) < len(rows) for results in measured) else 0


@app.command(name="counts")
def count_instructions(
    *,
    only: str = "get,incr",
    profile: Literal["default", "user", "database", "tracking", "user-database"] = "default",
    clients: PositiveInt = 50,
    pipeline: PositiveInt = 1,
    nodes: PositiveInt = 1,
    shards: PositiveInt = 1,
    functions: bool = False,
    list_all: Annotated[bool, Parameter(name="--all")] = False,
) -> int:
    """Count Python calls and bytecode instructions on the simulated cluster, by module or function: seconds.

    Parameters
    ----------
    only
        Names of workloads, separated by commas: get, setex, hgetall, incr, hset, xadd, zrange, limit, zadd, lock,
        multi.
    list_all
        List every module or function, instead of the ten most expensive.
    """
    from tests.bench import counts  # only this subcommand needs the simulator

    for name in only.split(","):
        if name not in counts.WORKLOADS:
            raise SystemExit(f"no such workload: {name}; choose from {', '.join(counts.WORKLOADS)}")
        try:
            with redirect_stdout(None):  # the simulator prints its event log
                result = counts.measure(*counts.WORKLOADS[name], profile, clients, pipeline, nodes, shards)
        except ServerError as error:
            raise SystemExit(f"{name}: {error}") from error
        print(f"{name}:", "\n".join(counts.report(*result, functions, None if list_all else 10)))
    return 0


@app.command(name="requests")
def measure_requests(
    *,
    only: str = "",
    shards: str = "1,3",
    profile: Literal["default", "user", "database", "user-database", "tls", "production"] = "default",
    follower: bool = False,
    against: ResolvedExistingDirectory | None = None,
    instructions: bool = False,
    functions: NonNegativeInt = 0,
    clients: PositiveInt = 50,
    keys: PositiveInt = 500,
    rounds: PositiveInt = 5,
    turns: PositiveInt = 10,
) -> int:
    """Compare the server's CPU time for about fifty ordinary requests with redis-server's: about 3 minutes.

    Parameters
    ----------
    only
        Words of the requests' names, such as get,multi, or templates, such as "SET %k %v9000 => STRLEN %k", in which
        the part before => fills each key. tests/bench/request_table.py has both.
    shards
        Numbers of shards, separated by commas.
    profile
        The client profile.
    follower
        Run three nodes, and connect to one that does not lead shard 0. Redis then has two replicas.
    against
        Directory with another version of respkv, which is measured too.
    instructions
        Count bytecode instructions on the simulated cluster instead.
    functions
        With --instructions, list this many of each request's most expensive functions.
    clients
        Number of connections.
    keys
        Number of keys; at least the number of connections.
    rounds
        Number of alternating measurements; the medians are printed.
    turns
        Number of requests per connection in each measurement.
    """
    setup = requests.Setup(PROFILES[profile], follower, clients, max(keys, clients))
    if setup.profile.tls and (instructions or follower):
        raise SystemExit("TLS is measured only on one real node; leave out --instructions and --follower")
    if against and instructions:
        raise SystemExit("counts are the same in every run; instead of --against, run this in the other directory")
    if not re.fullmatch(r"[1-9]\d*(,[1-9]\d*)*", shards):
        raise SystemExit(f"--shards takes numbers such as 1,3; not {shards}")
    shard_counts = list(dict.fromkeys(map(int, shards.split(","))))
    try:
        chosen = request_table.choose(only)
        if instructions:
            from tests.bench import counts  # only counting needs the simulator

            for line in counts.request_table(chosen, setup, shard_counts, functions):
                print(line, flush=True)
            return 0
        rows = requests.choose_rows(setup, shard_counts, against)
        with _scratch() as directory, requests.CpuBench.started(directory, rows, setup) as bench:
            for line in bench.table(chosen, rounds, turns):
                print(line, flush=True)
            return _print_tables([""], machine.describe(directory), bench.problems())
    except (ValueError, PeerError, ServerError) as error:
        raise SystemExit(str(error)) from error


@app.command(name="ordering")
def measure_ordering(*, rounds: PositiveInt = 5) -> int:
    """Compare pipelines across three shards with ordered-pipelines on and off: about 1 minute."""
    with _scratch() as directory:
        return _print_tables([*ordering.table(directory, rounds), ""], machine.describe(directory), set())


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
        Options for the other version, separated by commas: "intake no,huge-pages no".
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
    if against is not None and not (against / "respkv/__main__.py").is_file():
        raise SystemExit(f"--against {against}: this folder has no respkv/__main__.py")
    load = Load(COMMANDS["set"], pipeline=1, seconds=seconds)
    status, reports = 0, []
    with _prepared(load) as (bench, facts):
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


@app.command(name="sharding")
def measure_sharding(
    *,
    against: ResolvedExistingDirectory | None = None,
    only: str = "",
    rounds: PositiveInt = 7,
    seconds: PositiveFloat = 0.2,
    tools: ResolvedPath = BUILD / "bench-tools",
) -> int:
    """Measure commands within and across three shards, and print Markdown tables: under 5 minutes.

    Parameters
    ----------
    against
        Directory with another version of respkv, with which single-shard commands are compared.
    only
        Names of parts, separated by commas: single (needs --against), crossing, jobs, interference.
    rounds
        Number of alternating measurements; the medians are printed. `single` runs twice as many, `jobs` at most three.
    seconds
        Duration of each run. Runs of `interference` last twice as long, and those of `jobs` six times.
    tools
        Directory into which .ci/bench has installed the job queue libraries.
    """
    try:
        parts = choose_parts(only, against)
    except ValueError as error:
        raise SystemExit(str(error)) from error
    with _prepared(Load("", pipeline=1, seconds=seconds, keyspace=10_000)) as (base, facts):
        _require_compiled_driver(base)
        bench, printed = ShardingBench(base, rounds, against, tools), []
        try:
            for table in bench.tables(parts):
                printed.append(table)  # the tables before a failure are kept
        except (PeerError, ServerError, DriverError) as error:
            bench.problems.add(f"the benchmark stopped: {error}")
    return _print_tables(printed, facts, bench.problems)


@app.command(name="scaling")
def measure_scaling(
    *,
    only: Literal["migration", "shards"] | None = None,
    keys: PositiveInt = 300_000,
    seconds: PositiveFloat = 3.0,
    commands: PositiveInt = 20_000,
) -> int:
    """Measure slot migrations, and CPU time per command with 1 to 8 shards. Prints Markdown tables: under 3 minutes.

    Parameters
    ----------
    only
        Run only this part.
    keys
        Number of keys in the cluster; each migration moves a quarter of them.
    seconds
        Duration of the runs that measure the peak load, and the latency before a migration.
    commands
        Number of commands in each measurement of CPU time; four times as many if they are pipelined.
    """
    with _prepared(Load("", pipeline=1, seconds=seconds, keyspace=keys)) as (base, facts):
        _require_compiled_driver(base)
        bench, printed = ScalingBench(base, commands), []
        try:
            if only != "shards":
                printed.append(bench.migration_table())
            if only != "migration":
                printed.append(bench.cpu_table())
        except (PeerError, ServerError, DriverError) as error:
            bench.problems.add(f"the benchmark stopped: {error}")
    return _print_tables(printed, facts, bench.problems)


@app.command(name="backup")
def measure_backup(
    *,
    only: Literal["log", "restore", "memory", "choosing"] | None = None,
    nodes: Literal[1, 3] = 1,
    rounds: PositiveInt = 4,
    seconds: PositiveFloat = 2.0,
    keys: PositiveInt = 300_000,
    mib: PositiveFloat = 1000,
) -> int:
    """Measure the cost of a continuous backup and the speed of a restore. Prints Markdown tables: about 3 minutes.

    Parameters
    ----------
    only
        Run only this part. `log` measures the cost of archiving, and the replay.
    nodes
        Number of nodes in each cluster.
    rounds
        Number of alternating measurements with and without an archiver; the medians are printed.
    seconds
        Duration of each run. Give a whole number, because the archiver reads once a second.
    keys
        Number of keys in the part `restore`.
    mib
        Size of the data in the part `memory`, which is compared with a tenth of it.
    """
    with _prepared(Load("", pipeline=1, seconds=seconds)) as (base, facts):
        _require_compiled_driver(base)
        bench, printed = BackupBench(base, nodes), []
        try:
            if only in (None, "log"):
                printed += bench.log_tables(rounds)
            if only in (None, "restore"):
                printed.append(bench.restore_table(keys))
            if only in (None, "memory"):
                printed.append(bench.memory_table(mib))
            if only in (None, "choosing"):
                printed.append(choosing_table())
        except (PeerError, ServerError, DriverError) as error:
            bench.problems.add(f"the benchmark stopped: {error}")
    return _print_tables(printed, facts, bench.problems)


@app.command(name="standby")
def measure_standby(
    *,
    only: Literal["lag", "copy"] | None = None,
    nodes: Literal[1, 3] = 1,
    seconds: PositiveFloat = 30.0,
    peak_seconds: PositiveFloat = 4.0,
    keys: PositiveInt = 300_000,
    entries: PositiveInt = 1_000_000,
) -> int:
    """Measure the lag, the resources and the start of `respkv restore --follow`. Prints Markdown tables.

    Parameters
    ----------
    only
        Run only this part.
    nodes
        Number of nodes in the source.
    seconds
        Duration of each of the four runs at a third of the peak rate.
    peak_seconds
        Duration of the runs that measure the peak rate.
    keys
        Number of keys in the part `copy`.
    entries
        Length of the stream in the part `copy`.
    """
    with _prepared(Load("", pipeline=1, seconds=peak_seconds)) as (base, facts):
        _require_compiled_driver(base)
        bench, printed = StandbyBench(base, nodes), []
        try:
            if only != "copy":
                printed += bench.lag_tables(seconds)
            if only != "lag":
                printed.append(bench.copy_table(keys, entries))
        except (PeerError, ServerError, DriverError) as error:
            bench.problems.add(f"the benchmark stopped: {error}")
    return _print_tables(printed, facts, bench.problems)


@app.command(name="cold")
def measure_cold(
    directory: ResolvedExistingDirectory | None = None,
    *,
    systems: str = ",".join(cold.SYSTEMS),
    only: str = ",".join(cold.WORKLOADS),
    rounds: PositiveInt = 3,
    strings: PositiveInt = 200_000,
    hashes: PositiveInt = 100_000,
    lookups: PositiveInt = 3000,
    mget_keys: PositiveInt = 2000,
    sets: PositiveInt = 20_000,
    json_file: Annotated[Path, Parameter(name="--json")] = BUILD / "cold.json",
) -> int:
    """Compare both engines with Kvrocks and Redis on data that is not in the page cache. Prints a Markdown table.

    Parameters
    ----------
    directory
        A directory on the volume to measure; by default `build`. The servers use a temporary directory in it.
    systems
        Systems, separated by commas. Kvrocks is taken from PATH.
    only
        Workloads, separated by commas.
    strings
        Number of stored strings of 1 kB.
    hashes
        Number of stored hashes of 1 kB.
    lookups
        Commands in each run of GET, HGETALL and HINCRBY. Keep it far below the number of keys.
    mget_keys
        Keys of the MGET.
    sets
        SETs of 4 kB in each run.
    json_file
        Write every sample to this file.
    """
    chosen = _choose("system", systems, cold.SYSTEMS), _choose("workload", only, cold.WORKLOADS)
    parent = directory or BUILD
    parent.mkdir(exist_ok=True)
    if problem := eviction_problem(parent):
        raise SystemExit(problem)
    with _prepared(Load("", pipeline=1), parent) as (base, facts):
        _require_compiled_driver(base)
        _require_file_path("--json", json_file)
        bench = cold.ColdBench(base, cold.Sizes(strings, hashes, lookups, mget_keys, sets))
        table = bench.table(*chosen, rounds)
    report = {"machine": facts, "samples": bench.samples, "notes": sorted(bench.problems)}
    json_file.write_text(json.dumps(report, indent=2) + "\n")
    return _print_tables([table], facts, bench.problems)


@app.command(name="background")
def measure_background(
    directory: ResolvedExistingDirectory | None = None,
    *,
    engine: Literal["bitcask", "rocksdb"] = "bitcask",
    only: str = ",".join(background.JOBS),
    keys: PositiveInt = 300_000,
    rate: PositiveFloat = 1000.0,
    seconds: PositiveFloat = 5.0,
) -> int:
    """Measure the latency of writes to one node during each background job. Prints a Markdown table.

    Parameters
    ----------
    directory
        A directory on the volume to measure; by default `build`.
    only
        Jobs, separated by commas.
    keys
        Number of stored strings of 200 bytes.
    rate
        Writes per second.
    seconds
        How long the latency is measured without a job.
    """
    jobs = _choose("job", only, background.JOBS)
    with _prepared(background.steady_writes(rate), directory or BUILD) as (base, facts):
        _require_compiled_driver(base)
        bench = background.BackgroundBench(base, keys)
        try:
            return _print_tables([bench.table(engine, jobs, seconds)], facts, bench.problems)
        except (PeerError, ServerError, DriverError) as error:
            raise SystemExit(f"the benchmark stopped: {error}") from error


@app.command(name="catchup")
def measure_catchup(*, gib: PositiveFloat = 1.0, seconds: PositiveFloat = 15.0) -> int:
    """Compare the latency at a third of peak load before and while a new replica is copied: about two minutes.

    Parameters
    ----------
    gib
        Size of the data, in values of 1000 bytes.
    seconds
        How long the latency is measured before the copy.
    """
    with _scratch() as directory:
        try:
            result = catchup.measure(directory / "cluster", find_driver(directory), gib, seconds)
        except DriverError as error:
            raise SystemExit(str(error)) from error
    print("\n".join(result.lines()))
    return 1 if result.problems() else 0


@app.command(name="many-keys")
def rehearse_many_keys(
    *,
    keys: PositiveInt = 1_000_000,
    rate: PositiveInt = 200,
    value_bytes: PositiveInt = 100,
    shards: PositiveInt = 1,
    options: str = "",
    checksums: bool = False,
    directory: ResolvedExistingDirectory | None = None,
) -> int:
    """Take three nodes with many keys through a rolling restart, a kill and a node replacement, under writes.

    Parameters
    ----------
    rate
        Keys written per second after the load, with values of --value-bytes.
    options
        Options of the nodes, as "name value,name value".
    checksums
        End with `respkv verify`, which reads every key on every node.
    """
    workload = many_keys.Workload(keys, rate, value_bytes)
    with _scratch(directory or BUILD) as scratch:
        try:
            many_keys.run(scratch, BUILD / "many-keys", workload, shards, parse_options(options), checksums=checksums)
        except (many_keys.RehearsalError, ValueError) as error:
            raise SystemExit(str(error)) from error
    return 0


@app.command
def sustained(*, seconds: int = 60, only: str = "respkv-1n,redis,respkv-3n1s") -> int:
    """Measure sustained SET throughput while files fill up, get hint files and are merged: a minute per row.

    Parameters
    ----------
    seconds
        How long each row is loaded, with SETs at pipeline 16.
    only
        Names of rows, as for set-get.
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


@app.command(name="engines")
def compare_engines(
    *,
    keys: PositiveInt = 5_000_000,
    bitcask_keys: PositiveInt = 5_000_000,
    rounds: PositiveInt = 7,
    seconds: PositiveFloat = 2.0,
    compaction_keys: int = 1_000_000,
    compaction_seconds: PositiveFloat = 60.0,
) -> int:
    """Compare RocksDB with Bitcask, and count elections during compaction: about 10 minutes.

    Parameters
    ----------
    keys
        Number of keys for the memory, startup and throughput measurements.
    bitcask_keys
        Bitcask gets at most this many, so that they fit in memory.
    rounds
        Number of alternating SET and GET measurements; the medians are printed.
    seconds
        Duration of each run.
    compaction_keys
        Number of keys on three RocksDB replicas, with values of 500 bytes; 0 omits that part.
    compaction_seconds
        How long those keys are overwritten before a full compaction is requested.
    """
    report = partial(print, flush=True)
    counts, elections = {"bitcask": min(keys, bitcask_keys), "rocksdb": keys}, 0
    with _prepared(Load("", pipeline=1, seconds=seconds)) as (bench, facts):
        _require_compiled_driver(bench)
        try:
            engines.compare(bench.directory, bench.driver, counts, bench.load, rounds, report)
            if compaction_keys > 0:
                path = bench.directory / "replicas"
                elections = engines.compaction_elections(
                    path, bench.driver, compaction_keys, compaction_seconds, report
                )
        except DriverError as error:
            raise SystemExit(str(error)) from error
    print(", ".join(f"{name}: {value}" for name, value in facts.items()))
    return 1 if elections else 0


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


@app.command(name="steps")
def measure_steps(
    *, only: str = "", nodes: Literal[1, 3] = 3, direct: bool = False, scale: PositiveFloat = 1.0, port: int = 0
) -> int:
    """Measure the longest step of each node's event loop for requests at the limits: about 5 minutes.

    Parameters
    ----------
    only
        Names of families or cases, separated by commas, such as sets,zadd.
    nodes
        Number of nodes, and of shards.
    direct
        Send the requests to the leader instead of follower 1.
    scale
        Factor for the sizes of the requests.
    port
        Client port of the first node; by default a free one.
    """
    try:
        families = steps.choose(only)
    except ValueError as error:
        raise SystemExit(str(error)) from error
    problems, via = set(), 0 if direct or nodes == 1 else 1
    print(steps.header(nodes))
    with _scratch() as directory:
        facts = machine.describe(directory)
        for result in steps.measure(directory / "steps", families, nodes=nodes, via=via, scale=scale, port=port):
            print(result.row(), flush=True)
            if result.has_new_term or result.error:
                problems.add(f"{result.name} failed or caused an election")
    return _print_tables([""], facts, problems)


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


@app.command(name="queues")
def measure_queues(
    *, seconds: PositiveFloat = 5.0, nodes: Literal[1, 3] | None = None, code: ResolvedExistingDirectory = REPOSITORY
) -> int:
    """Measure idle workers, and the cost of a job for blocked workers, on one and three shards: about 3 minutes.

    Parameters
    ----------
    seconds
        Duration of each measurement.
    nodes
        Number of nodes; by default both.
    code
        The checkout to measure.
    """
    rows, problems = [], set()
    with _scratch() as directory:
        facts = machine.describe(directory)
        for count in [nodes] if nodes else [1, 3]:
            for shards in (1, 3):
                try:
                    rows.append(queues.measure(directory / f"{count}-{shards}", code, count, shards, seconds))
                except (PeerError, ServerError) as error:
                    problems.add(f"nodes {count}, shards {shards}: {error}")
    return _print_tables([markdown("CPU time and log entries", queues.HEADINGS, rows)], facts, problems)


@app.command(name="documents")
def measure_documents(*, scale: PositiveFloat = 1.0, only: str = ",".join(documents.PARTS)) -> int:
    """Measure JSON commands, and the queries, memory and builds of search indexes: about 17 minutes.

    Parameters
    ----------
    scale
        Factor for the numbers of documents and commands. At 1, an index has 100,000 documents, or a million.
    only
        Parts, separated by commas: json, tags, queries, small, vectors, rebuild, writes.
    """
    if unknown := set(only.split(",")) - documents.PARTS.keys():
        raise SystemExit(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(documents.PARTS)}")
    with _scratch() as directory:
        facts = machine.describe(directory)
    for name in only.split(","):
        with _scratch() as directory:
            for line in documents.PARTS[name](directory, scale):
                print(line, flush=True)
    return _print_tables([], facts, set())


@contextmanager
def _prepared(load: Load, parent: Path = BUILD) -> Iterator[tuple[Bench, dict[str, str]]]:
    """Yields a `Bench` in its own directory, and a description of the machine."""
    with _scratch() as build, _scratch(parent) as directory, Console(stderr=True).status("preparing") as status:
        _require_disk(directory)
        try:
            driver = find_driver(build)  # a data volume may be mounted with noexec
        except DriverError as error:
            raise SystemExit(str(error)) from error
        yield Bench(driver, load, directory / "servers", status.update), machine.describe(directory)


def _print(results: Results, table: Table) -> int:
    """Prints the table and the notes, and returns the exit status."""
    output = Console() if sys.stdout.isatty() else Console(width=WIDTH_WITHOUT_TERMINAL)
    output.print(table)
    for note in results.notes:
        output.print(f"Note: {note}", markup=False, highlight=False)
    return 1 if results.failed else 0


def _print_tables(tables: list[str], facts: dict[str, str], problems: set[str]) -> int:
    """Prints Markdown tables, the description of the machine and the problems, and returns the exit status."""
    print(*tables, ", ".join(f"{name}: {value}" for name, value in facts.items()), sep="\n")
    for problem in sorted(problems):
        print(f"Note: {problem}")
    return 1 if problems else 0


@contextmanager
def _scratch(parent: Path = BUILD) -> Iterator[Path]:
    parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=parent) as name:
        yield Path(name)


def _choose(kind: str, text: str, known: Collection[str]) -> list[str]:
    names = list(dict.fromkeys(text.split(",")))
    if unknown := set(names) - set(known):
        raise SystemExit(f"no such {kind}: {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    return names


def _require_compiled_driver(bench: Bench) -> None:
    if bench.driver.binary is None:
        raise SystemExit("this benchmark compiles its load generator; install a C compiler")


def _require_disk(directory: Path) -> None:
    if machine.filesystem(directory) in machine.MEMORY_FILESYSTEMS:
        raise SystemExit(f"{directory} is in memory, where fdatasync does nothing; use a directory on a disk")


def _require_file_path(option: str, path: Path) -> None:
    if not path.parent.is_dir() or path.is_dir():
        raise SystemExit(f"{option} {path}: give the path of a file in an existing directory")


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
