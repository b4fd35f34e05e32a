"""Subcommands that measure operations on a cluster: scaling, migrations, backups, standbys, failovers and restarts."""

from typing import Literal

from cyclopts.types import PositiveFloat, PositiveInt, ResolvedExistingDirectory, ResolvedPath

from tests.bench import failover, machine, many_keys, scaling
from tests.bench.backup import BackupBench, choosing_table
from tests.bench.cli.common import (
    BUILD,
    ProfileName,
    app,
    choose,
    prepared,
    print_tables,
    require_checkout,
    require_compiled_driver,
    scratch,
)
from tests.bench.driver import DriverError, Load
from tests.bench.migration import MigrationBench
from tests.bench.peers import REPOSITORY
from tests.bench.plan import PROFILES, parse_options
from tests.bench.processes import PeerError
from tests.bench.standby import StandbyBench
from tests.bench.wire import ServerError


@app.command(name="scaling")
def measure_scaling(
    *,
    layouts: str = "3x1,3x3,9x9",
    only: str = ",".join(scaling.COMMANDS),
    views: str = ",".join(scaling.VIEWS),
    profile: ProfileName = "default",
    code: ResolvedExistingDirectory | None = None,
    clients: PositiveInt = 32,
    pipeline: PositiveInt = 1,
    keys: PositiveInt = 1000,
    requests: PositiveInt = 18_000,
    rounds: PositiveInt = 3,
) -> int:
    """Estimate the capacity that more nodes, shards or processes give each kind of client: about 2 minutes.

    Parameters
    ----------
    layouts
        Clusters, separated by commas: 9x3 is nine nodes with three shards, and p4 is --processes 4. The first is the
        baseline.
    only
        Commands, separated by commas.
    views
        The views that the clients use, separated by commas.
    profile
        The client profile.
    code
        Directory with another version of respkv, which is measured instead.
    clients
        Number of connections per node.
    pipeline
        Number of commands that a client sends at a time.
    keys
        Number of keys; per shard for cluster clients.
    requests
        Number of GETs in each run. SET has half as many, and MGET and MSET a sixth.
    rounds
        Number of runs; the medians are printed.
    """
    commands = [scaling.COMMANDS[name] for name in choose("command", only, scaling.COMMANDS)]
    require_checkout("--code", code)
    setup, tls = (*PROFILES[profile].setup, "PING"), PROFILES[profile].tls
    with prepared(Load("", pipeline, clients, keys, seconds=0, requests=requests, setup=setup, tls=tls)) as (
        base,
        facts,
    ):
        require_compiled_driver(base)
        bench = scaling.ScalingBench(base, choose("view", views, scaling.VIEWS), commands, rounds, code or REPOSITORY)
        try:
            table = bench.table([scaling.Layout.parse(text) for text in layouts.split(",")])
        except (ValueError, PeerError, ServerError, DriverError) as error:
            raise SystemExit(str(error)) from error
    title = "Requests per second of the busiest node's CPU time (ratio to the first layout):"
    return print_tables([title, "", table, ""], facts | {"profile": profile}, bench.problems)


@app.command(name="migration")
def measure_migration(*, keys: PositiveInt = 300_000, seconds: PositiveFloat = 3.0) -> int:
    """Measure slot migrations, without load and under load: under 3 minutes.

    Parameters
    ----------
    keys
        Number of keys in the cluster; each migration moves a quarter of them.
    seconds
        Duration of the runs that measure the peak load, and the latency before a migration.
    """
    with prepared(Load("", pipeline=1, seconds=seconds, keyspace=keys)) as (base, facts):
        require_compiled_driver(base)
        bench = MigrationBench(base)
        try:
            table = bench.table()
        except (PeerError, ServerError, DriverError) as error:
            raise SystemExit(str(error)) from error
    return print_tables([table], facts, bench.problems)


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
    with prepared(Load("", pipeline=1, seconds=seconds)) as (base, facts):
        require_compiled_driver(base)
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
    return print_tables(printed, facts, bench.problems)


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
    with prepared(Load("", pipeline=1, seconds=peak_seconds)) as (base, facts):
        require_compiled_driver(base)
        bench, printed = StandbyBench(base, nodes), []
        try:
            if only != "copy":
                printed += bench.lag_tables(seconds)
            if only != "lag":
                printed.append(bench.copy_table(keys, entries))
        except (PeerError, ServerError, DriverError) as error:
            bench.problems.add(f"the benchmark stopped: {error}")
    return print_tables(printed, facts, bench.problems)


@app.command(name="failover")
def compare_failovers(*, rounds: PositiveInt = 5, tools: ResolvedPath = BUILD / "bench-tools") -> int:
    """Compare the pause after a leader's crash or freeze with Redis Sentinel and etcd: about 4 minutes.

    Parameters
    ----------
    rounds
        Number of failures of each kind, for each system.
    tools
        Directory into which .ci/bench has installed etcd. Without etcd, its column is left out.
    """
    with scratch() as directory:
        try:
            printed = failover.measure(directory, failover.choose_systems(tools), rounds)
        except (PeerError, ServerError) as error:
            raise SystemExit(f"the benchmark stopped: {error}") from error
        return print_tables([printed, ""], machine.describe(directory), set())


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
    with scratch(directory or BUILD) as temporary:
        try:
            many_keys.run(temporary, BUILD / "many-keys", workload, shards, parse_options(options), checksums=checksums)
        except (many_keys.RehearsalError, ValueError) as error:
            raise SystemExit(str(error)) from error
    return 0
