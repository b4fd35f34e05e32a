"""The cold-data benchmark: both engines beside Kvrocks and Redis, with files that are not in the page cache.

All servers stay up and take each load in turn. Disk requests and bytes are those of the directory's block device, so
the next server starts its turn only when the previous one has finished its flushes and compactions.
"""

import random
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from math import isnan
from statistics import mean, median
from typing import NamedTuple

from tests.bench import peers
from tests.bench.background import JOB_S, fill, verify
from tests.bench.driver import DriverError, Load
from tests.bench.machine import disk_counts
from tests.bench.peers import Target
from tests.bench.probes import ping
from tests.bench.processes import PeerError, wait_for_idle_disk
from tests.bench.runs import Bench
from tests.bench.sharding import markdown
from tests.bench.wire import ServerError, ask
from tests.support.page_cache import evict

VALUE_BYTES = 1000
SET_BYTES = 4000
PING_GAP_S = 0.005
ENGINES = ("bitcask", "rocksdb")
# Eviction does not reach the servers' own caches, so these are as small as they can be.
_OPTIONS = {"READ_CACHE_BYTES": "0", "COLLECTION_MEMORY": "1mb", "VERIFY_INTERVAL_S": "0"}
SYSTEMS = {
    **{engine: partial(peers.start_respkv_single, ENGINE=engine, **_OPTIONS) for engine in ENGINES},
    "kvrocks": peers.start_kvrocks,
    "redis": peers.start_redis,
}


class Sizes(NamedTuple):
    """The numbers of stored strings and hashes, and of the commands or keys of one run."""

    strings: int
    hashes: int
    lookups: int
    mget_keys: int
    sets: int


class Figure(NamedTuple):
    """A row of the table: a `name` from `ColdBench._run_once`, and the function that combines its rounds."""

    title: str
    name: str
    combine: Callable[[Iterable[float]], float] = median


_PING = Figure("another client's `PING`, median ms", "ping_p50_ms")
_LOOKUPS = (Figure("keys/s", "per_s"), _PING, Figure("disk reads per key", "disk_reads"))
WORKLOADS = {
    "get": _LOOKUPS,
    "hgetall": _LOOKUPS,
    "hincrby": _LOOKUPS,
    "mget": _LOOKUPS,
    "verify": (Figure("MB of values/s", "per_s"), _PING),
    # Only some rounds have a compaction, which a median would hide.
    "set": (
        Figure("values of 4 kB/s", "per_s"),
        Figure("kB written per value", "written_kb", mean),
        Figure("longest pause of a writer, ms", "max_ms", max),
        Figure("longest `PING`, ms", "ping_max_ms", max),
    ),
}


@dataclass(frozen=True)
class ColdBench:
    """Measures the table. A system that fails leaves empty cells and an entry in `problems`."""

    bench: Bench
    sizes: Sizes
    problems: set[str] = field(default_factory=set)
    samples: dict[str, dict[str, list[dict[str, float]]]] = field(default_factory=dict)  # by workload and system

    def table(self, systems: Collection[str], workloads: Collection[str], rounds: int) -> str:
        targets, rows = {}, []
        with ExitStack() as servers:
            for system in systems:
                with self._step(f"{system}, loading"):
                    targets[system] = servers.enter_context(self._loaded(system))
            for workload in filter(workloads.__contains__, WORKLOADS):
                runs = self.samples[workload] = self._alternate(workload, targets, rounds)
                name = workload if workload == "verify" else workload.upper()
                for figure in WORKLOADS[workload]:
                    rows.append([f"`{name}`: {figure.title}", *(_cell(figure, runs[system]) for system in targets)])
        columns = [f"{system} {target.facts.get('version', '')}".strip() for system, target in targets.items()]
        title = f"{self.sizes.strings:,} strings and {self.sizes.hashes:,} hashes of 1 kB, uncached; {rounds} rounds"
        return markdown(title, ["", *columns], rows)

    @contextmanager
    def _step(self, title: str) -> Iterator[None]:
        self.bench.progress(title)
        try:
            yield
        except (PeerError, ServerError, DriverError, OSError) as error:
            self.problems.add(f"{title}: {error}")

    @contextmanager
    def _loaded(self, system: str) -> Iterator[Target]:
        """Loads the data, and restarts the server to empty its write buffers."""
        start, directory = SYSTEMS[system], self.bench.directory / system
        directory.mkdir(parents=True)
        options = {"sync": False} if system == "kvrocks" else {}  # it would sync each command of a pipeline
        with start(directory, **options) as target:
            fill(self.bench, target, "SET %n %u", self.sizes.strings, VALUE_BYTES)
            fill(self.bench, target, "HSET hash:%n body %u visits 1", self.sizes.hashes, VALUE_BYTES)
        with start(directory) as target:
            self._settle(system, target)
            yield target

    def _settle(self, system: str, target: Target) -> None:
        wait_for_idle_disk(target.processes, JOB_S)
        evict(self.bench.directory / system, sync=True)

    def _alternate(self, workload: str, targets: dict[str, Target], rounds: int) -> dict[str, list[dict[str, float]]]:
        runs = defaultdict(list)
        systems = [system for system in targets if workload != "verify" or system in ENGINES]
        for number in range(rounds):
            seed = random.Random(f"{workload} {number}").getrandbits(32)  # other keys than in the runs before
            for system in reversed(systems) if number % 2 else systems:
                with self._step(f"{system}, {workload}, round {number + 1}"):
                    runs[system].append(self._run_once(workload, system, targets[system], seed))
        return runs

    def _run_once(self, workload: str, system: str, target: Target, seed: int) -> dict[str, float]:
        directory = self.bench.directory / system
        evict(directory, sync=True)
        before = disk_counts(directory)
        with ThreadPoolExecutor(1) as pool:
            is_done = False
            pings = pool.submit(ping, target.port, lambda: is_done, JOB_S, gap_s=PING_GAP_S, poll_s=0)
            try:
                count, seconds, max_ms = self._send(workload, target, seed)
            finally:
                is_done = True
        reads = disk_counts(directory).reads - before.reads
        if workload in ("hincrby", "set"):
            self._settle(system, target)
        return {
            "per_s": count / seconds,
            "max_ms": max_ms,
            "ping_p50_ms": pings.result().p50_ms,
            "ping_max_ms": pings.result().max_ms,
            "disk_reads": reads / count,
            "written_kb": (disk_counts(directory).written_bytes - before.written_bytes) / count / 1000,
        }

    def _send(self, workload: str, target: Target, seed: int) -> tuple[float, float, float]:
        """Runs a workload. Returns its keys or megabytes, its duration in seconds, and its highest latency in ms."""
        sizes, began = self.sizes, time.monotonic()
        if workload == "verify":
            verify(target.port)
            count = (sizes.strings + sizes.hashes) * VALUE_BYTES / 1e6
        elif workload == "mget":
            count = min(sizes.mget_keys, sizes.strings)
            keys = [f"key:{number:012}" for number in random.Random(seed).sample(range(sizes.strings), count)]
            began = time.monotonic()
            if None in ask(target.port, "MGET", *keys, timeout_s=JOB_S):
                raise ServerError("MGET did not find every key")
        else:
            command, keyspace, count = {
                "get": ("GET %k", sizes.strings, sizes.lookups),
                "hgetall": ("HGETALL hash:%k", sizes.hashes, sizes.lookups),
                "hincrby": ("HINCRBY hash:%k visits 1", sizes.hashes, sizes.lookups),
                "set": ("SET %k %u", sizes.strings, sizes.sets),
            }[workload]
            load = Load(command, 1, keyspace=keyspace, value_bytes=SET_BYTES, seconds=JOB_S, requests=count, seed=seed)
            sample = self.bench.run(target, load)
            if problems := sample.problems():
                raise DriverError(problems[0])
            return sample.commands, sample.elapsed_s, sample.max_ms
        seconds = time.monotonic() - began
        return count, seconds, seconds * 1000


def _cell(figure: Figure, runs: list[dict[str, float]]) -> str:
    if not runs:
        return ""
    value = figure.combine([run[figure.name] for run in runs])
    return "unknown" if isnan(value) else f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
