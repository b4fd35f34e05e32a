"""Subcommands that measure the storage engines and data types with large data sets."""

import json
from functools import partial
from itertools import product
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import PositiveFloat, PositiveInt, ResolvedExistingDirectory

from tests.bench import bloom, cold, documents, engines, hit_rates, machine
from tests.bench.cli.common import (
    BUILD,
    app,
    choose,
    prepared,
    print_tables,
    require_compiled_driver,
    require_file_path,
    scratch,
)
from tests.bench.driver import DriverError, Load
from tests.support.page_cache import eviction_problem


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
    chosen = choose("system", systems, cold.SYSTEMS), choose("workload", only, cold.WORKLOADS)
    parent = directory or BUILD
    parent.mkdir(exist_ok=True)
    if problem := eviction_problem(parent):
        raise SystemExit(problem)
    with prepared(Load("", pipeline=1), parent) as (base, facts):
        require_compiled_driver(base)
        require_file_path("--json", json_file)
        bench = cold.ColdBench(base, cold.Sizes(strings, hashes, lookups, mget_keys, sets))
        table = bench.table(*chosen, rounds)
    report = {"machine": facts, "samples": bench.samples, "notes": sorted(bench.problems)}
    json_file.write_text(json.dumps(report, indent=2) + "\n")
    return print_tables([table], facts, bench.problems)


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
    with prepared(Load("", pipeline=1, seconds=seconds)) as (bench, facts):
        require_compiled_driver(bench)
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
    with scratch() as directory:
        facts = machine.describe(directory)
    for name in only.split(","):
        with scratch() as directory:
            for line in documents.PARTS[name](directory, scale):
                print(line, flush=True)
    return print_tables([], facts, set())


@app.command(name="bloom")
def measure_bloom_filters(*, rounds: PositiveInt = 50) -> int:
    """Measure the CPU time, the writes and the error rate of Bloom filters. Prints Markdown tables.

    Parameters
    ----------
    rounds
        Number of runs of 5,000 commands. In 50, about half of a large filter's pages are rewritten once.
    """
    with scratch() as directory:
        facts = machine.describe(directory)
        return print_tables(bloom.tables(directory, rounds), facts, set())


@app.command(name="hit-rates")
def measure_hit_rates(
    *,
    policies: str = ",".join(hit_rates.POLICIES),
    layouts: str = ",".join(hit_rates.LAYOUTS),
    keys: PositiveInt = 2000,
    requests: PositiveInt = 20_000,
    rate: PositiveInt = 2000,
) -> int:
    """Compare the hit rate of a cache with that of Redis: about 20 minutes, also on a busy machine.

    The exit status is 1 if respkv is more than 3 percentage points below Redis.

    Parameters
    ----------
    policies
        Values of maxmemory-policy, separated by commas.
    layouts
        Layouts of three nodes, separated by commas.
    keys
        Number of keys that fit in the cache.
    requests
        Reads in the warm-up, and again in the measurement.
    rate
        Reads per second, at most.
    """
    chosen = choose("policy", policies, hit_rates.POLICIES), choose("layout", layouts, hit_rates.LAYOUTS)
    workload, problems = hit_rates.Workload(keys, requests, rate), set()
    with scratch() as directory:
        facts = machine.describe(directory)
    print("| Policy | Layout | Hits, % | Redis | Keys | Redis |\n| --- | --- | --- | --- | --- | --- |")
    for policy, layout in product(*chosen):
        with scratch() as directory:
            ours, theirs = hit_rates.compare(directory, policy, hit_rates.LAYOUTS[layout], workload)
        cells = f"{ours.hit_percent:.1f} | {theirs.hit_percent:.1f} | {ours.keys:.0f} | {theirs.keys:.0f}"
        print(f"| `{policy}` | {layout} | {cells} |", flush=True)
        if ours.hit_percent < theirs.hit_percent - 3:
            problems.add(f"{policy}, {layout}: more than 3 points below Redis")
    return print_tables([], facts, problems)
