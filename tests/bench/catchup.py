"""Measures how a membership change affects latency: SETs at a third of peak load, before and during a replica's move.

Three nodes hold one shard with default settings, and a fourth has joined. The load is open-loop and goes to the leader.
A light second load goes to the fourth node, which forwards it while it receives the snapshot. The measurement covers
the whole change: verifying the files, copying and loading them, the log entries written meanwhile, the promotion, and
the deletion of the old replica's files.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from tests.bench.driver import Driver, DriverError, Load, Sample
from tests.support.cluster import NodeProcess, TestCluster, running_cluster, wait_until

VALUE_BYTES = 1000
RECORD_BYTES = VALUE_BYTES + 40
FILL_KEYS = 100_000  # per run of the load generator
PEAK_S = 4.0
CONNECTIONS = 500
"""The most requests that the open-loop load has in flight; it uses only as many as it needs. With too few, requests
queue in the load generator whenever the latency exceeds connections / rate, although the server could take them.
"""
SECOND_RATE = 200.0
CHANGE_S = 900.0
POLL_S = 0.5
SETS = Load("SET hot:%k %v", pipeline=1, keyspace=10_000, seconds=PEAK_S)


@dataclass(frozen=True)
class Result:
    """The samples of one run, by the node that the load went to."""

    gib: float
    peak: Sample
    before: dict[str, Sample]
    during: dict[str, Sample]

    def problems(self) -> list[str]:
        return [text for each in (self.peak, *self.before.values(), *self.during.values()) for text in each.problems()]

    def lines(self) -> list[str]:
        lines = [
            f"peak: {self.peak.rps:,.0f} SET/s; moving {self.gib:g} GiB took {self.during['leader'].elapsed_s:.0f} s"
        ]
        for name, before in self.before.items():
            during = self.during[name]
            lines += [f"{name}, before: {_figures(before)}", f"{name}, during: {_figures(during)}"]
            lines.append(f"{name}: p99 is {during.p99_ms / before.p99_ms:.2f} times that before")
        return lines + self.problems()


def _figures(sample: Sample) -> str:
    return (
        f"{sample.rps:,.0f} SET/s, p50 {sample.p50_ms:.2f} ms, p99 {sample.p99_ms:.2f} ms, max {sample.max_ms:.0f} ms"
    )


def measure(directory: Path, driver: Driver, gib: float, before_s: float) -> Result:
    """Runs the benchmark on a new cluster in `directory`. Raises DriverError."""
    with running_cluster(directory, shards=1, start=False) as cluster:
        for options in (cluster.options, *(node.options for node in cluster.nodes)):
            options.clear()  # the defaults instead of the tests' small files
        cluster.start()
        cluster.wait_preferred_leaders()
        leader, new = cluster["n1"], cluster.join("n4")
        _fill(driver, leader, int(gib * (1 << 30) / RECORD_BYTES))
        wait_until(lambda: all(map(_has_hints, cluster.nodes)), "the hint files are written", CHANGE_S)
        peak = driver.run(leader.port, SETS)

        def under_load(action: Callable[[], None]) -> dict[str, Sample]:
            main = replace(SETS, rate=peak.rps / 3, connections=CONNECTIONS, seconds=CHANGE_S)
            second = replace(main, rate=SECOND_RATE, connections=CONNECTIONS // 5)
            with driver.running(leader.port, main) as at_leader, driver.running(new.port, second) as at_new:
                action()
            return {"leader": at_leader[0], "new node": at_new[0]}

        before = under_load(lambda: _poll(leader, lambda _: False, before_s))
        return Result(gib, peak, before, under_load(lambda: _move(cluster)))


def _fill(driver: Driver, node: NodeProcess, keys: int) -> None:
    load = Load("SET %n %v", pipeline=100, connections=8, value_bytes=VALUE_BYTES, seconds=0)
    for first in range(0, keys, FILL_KEYS):
        problems = driver.run(node.port, replace(load, first=first, requests=min(FILL_KEYS, keys - first))).problems()
        if problems:
            raise DriverError(f"while loading the data: {problems[0]}")


def _has_hints(node: NodeProcess) -> bool:
    """Whether every sealed data file has its hint. Writing them would lower the peak and raise the p99 before."""
    sealed = sorted(node.directory.glob("shard-0/*.data"))[:-1]
    return all(file.with_suffix(".hint").exists() for file in sealed)


def _move(cluster: TestCluster) -> None:
    """Moves n3's replica to n4. It does not start the command line, whose startup would compete for the CPU."""
    cluster["n1"].call("CLUSTER", "CHANGE", "MOVE", "0", "n3", "n4", timeout_s=30)
    old_files = cluster["n3"].directory / "shard-0"
    if not _poll(cluster["n1"], lambda status: status["change"] is None and not old_files.exists(), CHANGE_S):
        raise DriverError(f"the change did not complete within {CHANGE_S:.0f} s")


def _poll(node: NodeProcess, is_done: Callable[[dict[str, object]], bool], seconds: float) -> bool:
    """Polls the status, as the command line does, until `is_done` or for `seconds`. Returns whether it is done."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        time.sleep(POLL_S)
        if is_done(json.loads(node.call("CLUSTER", "CHANGE", "STATUS", timeout_s=30))):
            return True
    return False
