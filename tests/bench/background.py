"""Measures the latency of a steady rate of writes to one node while each background job runs, with cached data."""

import json
import signal
import sys
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial

from tests.bench import peers
from tests.bench.driver import DriverError, Load, Sample
from tests.bench.migration import run_change
from tests.bench.peers import Target
from tests.bench.processes import PeerError, last_line, running, wait_for_idle_disk, wait_until_ready
from tests.bench.runs import FILL_PIPELINE, Bench
from tests.bench.sharding import markdown
from tests.bench.wire import HOST, ServerError, ask, ask_info, pipeline
from tests.support.cluster import environment

JOBS = ("verify", "export", "merge", "expiry", "index", "shards", "base-copy")
JOB_S = 600.0
POLL_S = 0.1
VALUE_BYTES = 200
CONNECTIONS = 100  # the open-loop load uses only as many as it needs


def fill(bench: Bench, target: Target, command: str, count: int, value_bytes: int = VALUE_BYTES) -> None:
    """Sends `command` `count` times, in pipelines. Raises DriverError."""
    load = Load(command, FILL_PIPELINE, connections=4, value_bytes=value_bytes, seconds=10 * JOB_S, requests=count)
    if problems := bench.run(target, load).problems():
        raise DriverError(problems[0])


def verify(port: int) -> None:
    """Does what `respkv verify` does, without the startup of the command line. Raises PeerError or ServerError."""

    def shards() -> list[dict[str, object]]:
        return json.loads(str(ask(port, "CLUSTER", "VERIFY", "STATUS", timeout_s=JOB_S)))

    ask(port, "CLUSTER", "VERIFY", "START")
    _poll(lambda: not any(shard["is_pending"] for shard in shards()))
    if problems := [shard["problem"] for shard in shards() if shard["problem"]]:
        raise PeerError(f"not compared, because {problems[0]}")


def _poll(is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + JOB_S
    while time.monotonic() < deadline:
        time.sleep(POLL_S)
        if is_done():
            return
    raise PeerError(f"not complete after {JOB_S:.0f} s")


def _poll_info(port: int, section: str, name: str, is_done: Callable[[int], bool]) -> None:
    _poll(lambda: is_done(int(ask_info(port, section)[name])))


@dataclass(frozen=True)
class BackgroundBench:
    """Measures the table, with `keys` strings and the load of `bench`. A job that fails is listed in `problems`."""

    bench: Bench
    keys: int
    problems: set[str] = field(default_factory=set)

    def table(self, engine: str, jobs: Collection[str], idle_s: float) -> str:
        """Raises PeerError, ServerError or DriverError if the node cannot be started or loaded."""
        self.bench.directory.mkdir()
        with peers.start_respkv_single(self.bench.directory, ENGINE=engine, VERIFY_INTERVAL_S="0") as target:
            self.bench.progress("writing keys")
            fill(self.bench, target, "SET %n %u", self.keys)
            documents = range(self.keys // 20)
            pipeline(
                target.port, (("HSET", f"doc:{n}", "price", n, "text", f"a{n % 89} b{n % 997}") for n in documents)
            )
            wait_for_idle_disk(target.processes, JOB_S)
            idle = self._during(target, "None", partial(time.sleep, idle_s))
            samples = {"None": idle}
            for job in filter(jobs.__contains__, JOBS):
                try:
                    for title, action in self._prepare(job, target).items():
                        samples[title] = self._during(target, title, action)
                except (PeerError, ServerError, DriverError) as error:
                    self.problems.add(f"{job}: {error}")
        rows = []
        for title, each in samples.items():
            figures = each.elapsed_s, each.p50_ms, each.p99_ms, each.p99_ms / idle.p99_ms, each.max_ms
            rows.append([title, *(f"{value:,.1f}" for value in figures)])
        title = f"{self.bench.load.rate:,.0f} `INCR`/s on one node with {engine} and {self.keys:,} keys"
        return markdown(title, ["Job", "Seconds", "p50 ms", "p99 ms", "Times the idle p99", "Max ms"], rows)

    def _during(self, target: Target, title: str, action: Callable[[], object]) -> Sample:
        self.bench.progress(f"job: {title}")
        with self.bench.driver.running(target.port, self.bench.load) as samples:
            _poll_info(target.port, "clients", "connected_clients", lambda count: count > self.bench.load.connections)
            action()
        self.problems.update(f"{title}: {problem}" for problem in samples[0].problems())
        wait_for_idle_disk(target.processes, JOB_S)
        return samples[0]

    def _prepare(self, job: str, target: Target) -> dict[str, Callable[[], object]]:
        """Writes the data that `job` needs, and returns the action for each of its rows."""
        port = target.port
        if job == "merge":
            fill(self.bench, target, "SET %n %u", self.keys // 4 + 1)
            wait_for_idle_disk(target.processes, JOB_S)
            return {"Merge": partial(_merge, port)}
        if job == "expiry":
            count = self._write_expiring_keys(target)
            return {"Mass expiry": partial(_poll_info, port, "stats", "expired_keys", lambda found: found >= count)}
        return {
            "verify": {"`verify`": partial(verify, port)},
            "export": {"`export`": partial(self._export, port)},
            "index": {"First index build": partial(_build_index, port)},
            "shards": {
                "`shard add`": partial(run_change, port, "ADD-SHARD", 1, JOB_S),
                "`shard remove`": partial(run_change, port, "REMOVE-SHARD", 1, JOB_S),
            },
            "base-copy": {"Base copy": partial(self._copy_base, port)},
        }[job]

    def _write_expiring_keys(self, target: Target) -> int:
        """Writes keys that all expire at one time, and returns their number just before it."""
        count, began = self.keys // 5 + 1, time.time()
        fill(self.bench, target, "SET expiring:%n 1 EX 86400", count)  # shows how long the next pass takes
        expire_at = time.time() + 2 * (time.time() - began) + 3
        fill(self.bench, target, f"SET expiring:%n 1 PXAT {expire_at * 1000:.0f}", count)
        if (left_s := expire_at - POLL_S - time.time()) < 0:
            raise PeerError("the keys expired while they were written; use an idle machine")
        time.sleep(left_s)
        return count

    def _tool(self, port: int, *words: str):
        command = [sys.executable, "-m", "respkv", *words, "--url", f"{HOST}:{port}"]
        return running(command, self.bench.directory, self._tool_log, signal.SIGKILL, environment({}))

    @property
    def _tool_log(self):
        return self.bench.directory / "tool.log"

    def _export(self, port: int) -> None:
        with self._tool(port, "export", "dump.rdb") as process:
            _poll(lambda: process.poll() is not None)
        if process.returncode:
            raise PeerError(last_line(self._tool_log))

    def _copy_base(self, port: int) -> None:
        def not_ready_reason() -> str | None:
            return None if int(ask_info(port, "persistence").get("backup_restorable_time", 0)) else "no base copy"

        with self._tool(port, "backup", "run", str(self.bench.directory / "archive")) as process:
            wait_until_ready(process, self._tool_log, not_ready_reason, JOB_S)


def steady_writes(rate: float) -> Load:
    return Load("INCR counter:%k", 1, connections=CONNECTIONS, keyspace=5000, seconds=JOB_S, rate=rate)


def _merge(port: int) -> None:
    ask(port, "BGREWRITEAOF")
    _poll_info(port, "persistence", "aof_rewrite_in_progress", lambda is_running: not is_running)


def _build_index(port: int) -> None:
    ask(port, "FT.CREATE", "docs", "PREFIX", "1", "doc:", "SCHEMA", "price", "NUMERIC", "text", "TEXT", timeout_s=JOB_S)
    _poll_info(port, "search", "search_indexing", lambda is_running: not is_running)
