"""Compares the storage engines: memory, startup time, unpipelined throughput, and elections during compaction.

All nodes have one shard and default settings. Keys have 16 bytes. Values have 64 random characters and all differ, so
RocksDB cannot compress them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median

from tests.bench.driver import Driver, DriverError, Load, Sample
from tests.bench.processes import memory_bytes
from tests.support.cluster import NodeProcess, TestCluster, running_cluster, wait_until

FILL_KEYS = 100_000  # per run of the load generator, which has a time limit
WAIT_S = 1800.0
POLL_S = 0.5
COMPACTION_VALUE_BYTES = 500
FIRST_KEY = "key:000000000000"
MIB = 1 << 20

Report = Callable[[str], None]


def compare(directory: Path, driver: Driver, keys: dict[str, int], load: Load, rounds: int, report: Report) -> None:
    """Fills one node per engine with its number of `keys`, restarts it, and measures SET and GET in alternating runs.

    Raises DriverError.
    """
    with ExitStack() as running:
        nodes = {}
        for engine, count in keys.items():
            (node,) = running.enter_context(_cluster(directory / engine, 1, engine)).nodes
            began_at = time.monotonic()
            _fill(driver, node, count, load.value_bytes)
            rate, peak_bytes = count / (time.monotonic() - began_at), memory_bytes(node.pid, "VmHWM")
            report(f"{engine}: loaded {count:,} keys at {rate:,.0f}/s; peak RSS {peak_bytes / MIB:,.0f} MiB")
            crash_s, restart_s = _restart(node, node.kill, count), _restart(node, lambda n=node: n.stop(WAIT_S), count)
            report(
                f"{engine}: serves {restart_s:.1f} s after a start ({crash_s:.1f} s after kill -9), with an RSS of "
                f"{memory_bytes(node.pid, 'VmRSS') / MIB:,.0f} MiB and "
                f"{int(node.shards()[0]['bytes']) / MIB:,.0f} MiB of files"
            )
            nodes[engine] = node
        for command in ("GET %k", "SET %k %u"):
            samples: dict[str, list[Sample]] = {engine: [] for engine in nodes}
            for seed in range(1, rounds + 1):
                for engine, node in nodes.items():
                    sample = driver.run(node.port, replace(load, command=command, keyspace=keys[engine], seed=seed))
                    samples[engine].append(_checked(sample))
            for engine, found in samples.items():
                ratio = median(own.rps / base.rps for own, base in zip(found, samples["bitcask"], strict=True))
                report(
                    f"{engine}: unpipelined {command.split()[0]} {median(each.rps for each in found):,.0f}/s "
                    f"({ratio:.2f} of Bitcask), p99 {median(each.p99_ms for each in found):.2f} ms"
                )
        for engine, node in nodes.items():
            report(f"{engine}: peak RSS since the restart {memory_bytes(node.pid, 'VmHWM') / MIB:,.0f} MiB")


def compaction_elections(directory: Path, driver: Driver, keys: int, seconds: float, report: Report) -> int:
    """Returns the number of elections among three RocksDB replicas that are filled with `keys` keys, overwritten at
    full speed for `seconds`, and then compacted completely under the same load. Raises DriverError."""
    with _cluster(directory, 3, "rocksdb") as cluster:
        leader, first_term = cluster["n1"], _term(cluster)
        _fill(driver, leader, keys, COMPACTION_VALUE_BYTES)
        load = Load("SET %k %u", 16, keyspace=keys, value_bytes=COMPACTION_VALUE_BYTES, seconds=seconds + WAIT_S)
        with driver.running(leader.port, load) as samples:
            time.sleep(seconds)
            for node in cluster.nodes:
                node.call("BGREWRITEAOF", timeout_s=60)
            deadline = time.monotonic() + WAIT_S
            while any(node.info()["aof_rewrite_in_progress"] == "1" for node in cluster.nodes):
                if time.monotonic() > deadline:
                    raise DriverError(f"the compaction did not end within {WAIT_S:.0f} s")
                time.sleep(POLL_S)
        (sample,), elections = samples, _term(cluster) - first_term
        logs = "".join(file.read_text() for file in directory.glob("node-*/shard-0/*/LOG*"))
        report(
            f"rocksdb, three replicas: {elections} elections during {logs.count('compaction_finished')} compactions; "
            f"{sample.rps:,.0f} SET/s at pipeline 16, p99 {sample.p99_ms:.0f} ms, max {sample.max_ms:.0f} ms, "
            f"{sample.errors} errors"
        )
    return elections


@contextmanager
def _cluster(directory: Path, nodes: int, engine: str) -> Iterator[TestCluster]:
    with running_cluster(directory, nodes, shards=1, start=False) as cluster:
        for node in cluster.nodes:
            node.options = {"ENGINE": engine}  # the defaults instead of the tests' small files
        cluster.start()
        cluster.wait_preferred_leaders()
        yield cluster


def _fill(driver: Driver, node: NodeProcess, keys: int, value_bytes: int) -> None:
    load = Load("SET %n %u", pipeline=100, connections=8, value_bytes=value_bytes, seconds=0)
    for first in range(0, keys, FILL_KEYS):
        part = replace(load, first=first, requests=min(FILL_KEYS, keys - first), seed=keys + first)  # new values
        _checked(driver.run(node.port, part))


def _checked(sample: Sample) -> Sample:
    if problems := sample.problems():
        raise DriverError(problems[0])
    return sample


def _restart(node: NodeProcess, end: Callable[[], object], keys: int) -> float:
    """Ends the node with `end`, and returns the seconds from its start until it has answered a GET."""
    end()
    began_at = time.monotonic()
    node.start()
    wait_until(lambda: node.call("GET", FIRST_KEY), "the node serves", WAIT_S)
    seconds = time.monotonic() - began_at
    if (found := node.call("DBSIZE")) < keys:
        raise DriverError(f"only {found} of {keys} keys are left after a restart")
    return seconds


def _term(cluster: TestCluster) -> int:
    return max(int(node.shards()[0]["term"]) for node in cluster.nodes)
