"""Subcommands that measure how background jobs, overload and large requests delay other clients."""

import gc
import resource
from typing import Literal

from cyclopts.types import PositiveFloat, PositiveInt, ResolvedExistingDirectory

from tests.bench import background, machine, overload, steps
from tests.bench.cli.common import BUILD, app, choose, prepared, print_tables, require_compiled_driver, scratch
from tests.bench.driver import DriverError
from tests.bench.peers import REPOSITORY
from tests.bench.processes import PeerError
from tests.bench.wire import ServerError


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
    jobs = choose("job", only, background.JOBS)
    with prepared(background.steady_writes(rate), directory or BUILD) as (base, facts):
        require_compiled_driver(base)
        bench = background.BackgroundBench(base, keys)
        try:
            return print_tables([bench.table(engine, jobs, seconds)], facts, bench.problems)
        except (PeerError, ServerError, DriverError) as error:
            raise SystemExit(f"the benchmark stopped: {error}") from error


@app.command(name="overload")
def measure_overload(
    *,
    only: str = ",".join(overload.ROWS),
    shards: PositiveInt = 1,
    seconds: PositiveFloat = 10.0,
    code: ResolvedExistingDirectory = REPOSITORY,
) -> int:
    """Overload three nodes with clients that time out and reconnect: about half a minute per row.

    Parameters
    ----------
    only
        Rows, separated by commas.
    seconds
        Duration of the load.
    code
        The checkout to measure.
    """
    rows = [overload.ROWS[name] for name in choose("row", only, overload.ROWS)]
    if not (code / "respkv/__main__.py").is_file():  # the installed package would be measured instead
        raise SystemExit(f"--code {code}: give the root of a respkv checkout")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files_max < (needed := max(row.clients or overload.CLIENTS_MAX for row in rows) + 100):
        raise SystemExit(f"the clients need {needed} file descriptors; raise `ulimit -Hn`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    gc.set_threshold(200_000)  # each collection visits the objects of thousands of clients
    problems = set()
    print(overload.HEADER)
    for row in rows:
        with scratch() as directory:
            try:
                print(overload.measure(directory, row, shards=shards, seconds=seconds, code=code), flush=True)
            except (PeerError, ServerError) as error:
                problems.add(f"{row.title}: {error}")
    with scratch() as directory:
        return print_tables([""], machine.describe(directory), problems)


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
    with scratch() as directory:
        facts = machine.describe(directory)
        for result in steps.measure(directory / "steps", families, nodes=nodes, via=via, scale=scale, port=port):
            print(result.row(), flush=True)
            if result.has_new_term or result.error:
                problems.add(f"{result.name} failed or caused an election")
    return print_tables([""], facts, problems)
