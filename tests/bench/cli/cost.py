"""Subcommands that measure what a request costs, in CPU time or instructions."""

from contextlib import redirect_stdout
from typing import Annotated, Literal

from cyclopts import Parameter
from cyclopts.types import (
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    ResolvedExistingDirectory,
    ResolvedPath,
)

from tests.bench import (
    application_report,
    heavy,
    heavy_table,
    machine,
    ordering,
    queues,
    read_modes,
    request_table,
    requests,
    shard_links,
)
from tests.bench.applications import (
    COMPARED_PROFILES,
    PROFILE_WORKLOADS,
    VERSION_WORKLOADS,
    ApplicationBench,
    choose_cpu_rows,
    choose_workloads,
)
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
    scratch,
)
from tests.bench.driver import DriverError, Load
from tests.bench.peers import REPOSITORY
from tests.bench.plan import PROFILES
from tests.bench.processes import PeerError
from tests.bench.sharding import ShardingBench, choose_parts, markdown
from tests.bench.wire import ServerError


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
    with prepared(Load("", pipeline=1, seconds=seconds, keyspace=keys)) as (base, facts):
        require_compiled_driver(base)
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
    via: Literal["leader", "follower", "no-replica", "all"] = "leader",
    nodes: PositiveInt | None = None,
    shards: PositiveInt = 1,
    rounds: PositiveInt = 3,
    functions: bool = False,
    list_all: Annotated[bool, Parameter(name="--all")] = False,
) -> int:
    """Count Python calls and bytecode instructions on the simulated cluster, by module or function: seconds.

    Parameters
    ----------
    only
        Names of workloads, separated by commas: get, setex, hgetall, incr, hset, xadd, zrange, limit, zadd, lock,
        multi, mget, mset.
    clients
        Number of connections to each node that has clients.
    via
        Where the clients connect: to shard 0's leader, its follower, a node without its replica, or all nodes.
    nodes
        By default 1, or 3 with --via follower or all, or 4 with --via no-replica.
    rounds
        Number of requests per connection. With few clients, use 100 to average out the nodes' timers.
    list_all
        List every module or function, instead of the ten most expensive.
    """
    from tests.bench import counts  # only this subcommand needs the simulator

    nodes = nodes or {"leader": 1, "no-replica": 4}.get(via, 3)
    for name in only.split(","):
        if name not in counts.WORKLOADS:
            raise SystemExit(f"no such workload: {name}; choose from {', '.join(counts.WORKLOADS)}")
        try:
            with redirect_stdout(None):  # the simulator prints its event log
                result = counts.measure(*counts.WORKLOADS[name], profile, clients, pipeline, nodes, shards, via, rounds)
        except (ValueError, ServerError) as error:
            raise SystemExit(f"{name}: {error}") from error
        print(f"{name}:", "\n".join(counts.report(*result, functions, None if list_all else 10)))
    return 0


@app.command(name="routes")
def measure_routes(*, only: str = "") -> int:
    """Count the instructions that each shortcut of the request path saves, on the simulated cluster: 2 minutes.

    Parameters
    ----------
    only
        Part of the names of the shortcuts to measure.
    """
    from tests.bench import routes  # it needs the simulator

    for line in routes.table(only):
        print(line, flush=True)
    return 0


@app.command(name="requests")
def measure_requests(
    *,
    only: str = "",
    shards: str = "1,3",
    profile: ProfileName = "default",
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
    if setup.profile.tls and instructions:
        raise SystemExit("TLS is measured only on real nodes; leave out --instructions")
    if against and instructions:
        raise SystemExit("counts are the same in every run; instead of --against, run this in the other directory")
    shard_counts = parse_numbers("--shards", shards)
    try:
        chosen = request_table.choose(only)
        if instructions:
            from tests.bench import counts  # only counting needs the simulator

            for line in counts.request_table(chosen, setup, shard_counts, functions):
                print(line, flush=True)
            return 0
        rows = requests.choose_rows(setup, shard_counts, against)
        with scratch() as directory, requests.CpuBench.started(directory, rows, setup) as bench:
            for line in bench.table(chosen, rounds, turns):
                print(line, flush=True)
            return print_tables([""], machine.describe(directory), bench.problems())
    except (ValueError, PeerError, ServerError) as error:
        raise SystemExit(str(error)) from error


@app.command(name="heavy")
def measure_heavy_work(
    *, only: str = "", against: ResolvedExistingDirectory | None = None, scale: PositiveFloat = 1.0
) -> int:
    """Compare bulk transfers, monitoring, pipelines, large values, JSON and search with redis-server: a few minutes.

    Parameters
    ----------
    only
        Words of the rows' names, separated by commas, such as import,info. tests/bench/heavy_table.py has the rows.
    against
        Directory with another version of respkv, which is measured too.
    scale
        Factor for the numbers of keys, members and idle clients. A ratio should not rise with it.
    """
    require_checkout("--against", against)
    try:
        chosen = heavy_table.choose(only)
        with scratch() as directory:
            bench = heavy.HeavyBench(directory, against, scale)
            for line in bench.table(chosen):
                print(line, flush=True)
            return print_tables([""], machine.describe(directory), bench.problems)
    except (ValueError, PeerError, ServerError) as error:
        raise SystemExit(str(error)) from error


@app.command(name="ordering")
def measure_ordering(*, rounds: PositiveInt = 5) -> int:
    """Compare pipelines across three shards with ordered-pipelines on and off: about 1 minute."""
    with scratch() as directory:
        return print_tables([*ordering.table(directory, rounds), ""], machine.describe(directory), set())


@app.command(name="read-modes")
def measure_read_modes(*, only: str = "", rounds: PositiveInt = 5, seconds: PositiveFloat = 0.5) -> int:
    """Compare reads with read-mode readindex and lease: about 2 minutes.

    Parameters
    ----------
    only
        Measure the situations whose titles contain this text.
    seconds
        The length of each run.
    """
    with scratch() as directory:
        lines = [*read_modes.table(directory, only, rounds, seconds), ""]
        return print_tables(lines, machine.describe(directory), set())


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
    with prepared(Load("", pipeline=1, seconds=seconds, keyspace=10_000)) as (base, facts):
        require_compiled_driver(base)
        bench, printed = ShardingBench(base, rounds, against, tools), []
        try:
            for table in bench.tables(parts):
                printed.append(table)  # the tables before a failure are kept
        except (PeerError, ServerError, DriverError) as error:
            bench.problems.add(f"the benchmark stopped: {error}")
    return print_tables(printed, facts, bench.problems)


@app.command(name="shard-links")
def measure_shard_links(
    *,
    only: str = ",".join(shard_links.PARTS),
    delay_ms: NonNegativeFloat = 1.0,
    rounds: PositiveInt = 3,
    seconds: PositiveFloat = 0.7,
    code: ResolvedExistingDirectory = REPOSITORY,
    tools: ResolvedPath = BUILD / "bench-tools",
) -> int:
    """Compare one shard with three on delayed links, with leaders apart and with default placement: about 3 minutes.

    Parameters
    ----------
    only
        Names of workloads, separated by commas.
    delay_ms
        Delay of each direction of the links between the nodes.
    rounds
        Number of alternating measurements; the medians are printed.
    seconds
        Duration of each run.
    code
        Directory with the version of respkv to measure.
    tools
        Directory into which .ci/bench has installed the job queue libraries.
    """
    parts = choose("workload", only, shard_links.PARTS)
    require_checkout("--code", code)
    with prepared(Load("", pipeline=1, seconds=seconds, keyspace=10_000)) as (base, facts):
        require_compiled_driver(base)
        bench, printed = shard_links.ShardLinksBench(base, rounds, delay_ms, code, tools), []
        try:
            for table in bench.tables(parts):
                printed.append(table)  # the tables before a failure are kept
        except (PeerError, ServerError, DriverError) as error:
            bench.problems.add(f"the benchmark stopped: {error}")
    return print_tables(printed, facts, bench.problems)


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
    with scratch() as directory:
        facts = machine.describe(directory)
        for count in [nodes] if nodes else [1, 3]:
            for shards in (1, 3):
                try:
                    rows.append(queues.measure(directory / f"{count}-{shards}", code, count, shards, seconds))
                except (PeerError, ServerError) as error:
                    problems.add(f"nodes {count}, shards {shards}: {error}")
    return print_tables([markdown("CPU time and log entries", queues.HEADINGS, rows)], facts, problems)
