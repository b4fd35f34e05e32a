"""The backup benchmark: what archiving costs a leader, how fast an archive is restored, and the archiver's memory.

The archiver is `respkv backup run` with its default options and a directory as its destination. Values are random and
all differ, so that the archiver cannot compress them away. `docs/internals/benchmarks.md` describes the method.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import count, pairwise
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from respkv.admin.backup import flushes, points
from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import Archive, ArchiveError
from respkv.admin.backup.opening import open_destination
from respkv.admin.backup.replay import Replay
from tests.bench import peers
from tests.bench.driver import Load, Sample
from tests.bench.peers import Target
from tests.bench.plan import COMMANDS
from tests.bench.processes import PeerError, cpu_seconds, last_line, memory_bytes, running, wait_until_ready
from tests.bench.runs import Bench
from tests.bench.sharding import format_spread, hash_tags, markdown, ratios
from tests.bench.wire import HOST, ask
from tests.support.cluster import environment
from tests.support.synthetic_archive import DAY_S, END_US, SECOND, synthetic_archive

SIZE_FACTOR = 10
LARGE_VALUE_BYTES = 1000
FOLLOWED_RATE = 5000.0  # SETs per second while the memory is measured
WAIT_S = 900.0
MIB = 1 << 20
LATENCY_S = 0.03  # of a request to S3
_RESPKV = (sys.executable, "-m", "respkv")


class Workload(NamedTuple):
    """A write command, in which `{0}`, `{1}` and so on are hash tags of the shards."""

    title: str
    command: str
    pipeline: int = 1
    shards: int = 1


WORKLOADS = (
    Workload("`SET`, pipeline 16", "SET %k %u", pipeline=16),
    Workload("`INCR`", COMMANDS["incr"]),
    Workload("`MSET`, two of three shards", "MSET {1}%k %u {2}%k %u", shards=3),
)


@dataclass(frozen=True)
class _Archiver:
    """An archiver's process, and its destination."""

    process: subprocess.Popen[bytes]
    log: Path
    path: Path

    @property
    def archive(self) -> Archive:
        return Archive(open_destination(str(self.path)))

    def catch_up(self) -> None:
        """Waits until the present time can be restored."""
        now_us = time.time_ns() // 1000

        def not_ready_reason() -> str | None:
            try:
                periods = Catalog.read(self.archive).periods()
            except (ArchiveError, DestinationError) as error:
                return str(error)
            return None if any(period.until_us >= now_us for period in periods) else "the archiver is behind"

        wait_until_ready(self.process, self.log, not_ready_reason, WAIT_S)

    def period(self) -> Period:
        """Returns the only restorable period. Raises PeerError after a gap, because the archiver then skipped work."""
        catalog = Catalog.read(self.archive)
        if catalog.listing.last_timeline != 1 or catalog.bad:
            raise PeerError(f"the archive has a gap; the archiver's log ends: {last_line(self.log)}")
        return catalog.periods()[0]

    def lag_s(self) -> float:
        """Returns the greatest age of the newest restorable time, which it has just before a log object is stored."""
        return max(
            (self.path / log.name).stat().st_ctime - header.until_us / 1e6
            for (_, header), (log, _) in pairwise(self.period().logs)
            if log.first == log.last  # a merged object was stored later than its parts
        )


@contextmanager
def archiving(target: Target, directory: Path, code: Path = peers.REPOSITORY) -> Iterator[_Archiver]:
    """Runs an archiver. It has a base copy when the block begins, and every write when the block has ended."""
    path, log = directory / "archive", directory / "archiver.log"
    command = [*_RESPKV, "backup", "run", str(path), "--url", _url(target)]
    with running(command, code, log, signal.SIGTERM, environment({})) as process:
        archiver = _Archiver(process, log, path)
        archiver.catch_up()
        yield archiver
        archiver.catch_up()


@dataclass
class _Rounds:
    """The measurements of one workload.

    Attributes:
        plain, archived: the samples of the clusters without and with an archiver, by round.
        archiver_cpu: the cores that the archiver used, by round.
        writes: the number of commands in the archive, which include those of the warm-ups.
    """

    plain: list[Sample] = field(default_factory=list)
    archived: list[Sample] = field(default_factory=list)
    archiver_cpu: list[float] = field(default_factory=list)
    writes: int = 0


@dataclass(frozen=True)
class BackupBench:
    """Measures the tables on clusters of 1 or 3 `nodes`. The methods raise PeerError, ServerError or DriverError.

    Attributes:
        problems: the reasons why figures are unreliable, such as error replies.
    """

    bench: Bench
    nodes: int
    problems: set[str] = field(default_factory=set)

    @contextmanager
    def _scratch(self) -> Iterator[Path]:
        with TemporaryDirectory(dir=self.bench.directory.parent) as name:
            yield Path(name)

    @contextmanager
    def _started(self, shards: int = 1) -> Iterator[Target]:
        """Starts a cluster. The target's only process is the clients' node, which leads shard 0."""
        self.bench.progress("starting servers")
        start = peers.start_respkv_single if self.nodes == 1 else peers.start_respkv_cluster
        with self._scratch() as directory, start(directory, shards, "always", CLUSTER_FOLLOW_CLIENTS="no") as target:
            yield replace(target, processes=target.processes[:1])
            self.problems.update(target.problems())

    @contextmanager
    def _archiving(self, target: Target, directory: Path) -> Iterator[_Archiver]:
        self.bench.progress("taking a base copy")
        with archiving(target, directory) as archiver:
            yield archiver

    def _run(self, target: Target, load: Load) -> Sample:
        sample = self.bench.run(target, load)
        self.problems.update(f"{load.command}: {problem}" for problem in sample.problems())
        return sample

    def _fill(self, target: Target, keys: int, value_bytes: int) -> None:
        self.bench.progress(f"writing {keys:,} keys")
        self._run(target, Load("SET %n %u", 100, connections=8, value_bytes=value_bytes, seconds=WAIT_S, requests=keys))

    # -- the log

    def log_tables(self, rounds: int, workloads: Sequence[Workload] = WORKLOADS) -> list[str]:
        """Measures the cost of archiving each workload, and then the replay of its archive."""
        cost_rows, archiver_rows, replay_rows = [], [], []
        for workload in workloads:
            with self._scratch() as directory:
                with (
                    self._started(workload.shards) as plain,
                    self._started(workload.shards) as archived,
                    self._archiving(archived, directory) as archiver,
                ):
                    found = self._alternate(workload, rounds, plain, archived, archiver)
                cost_rows.append([workload.title, *_cost_cells(found)])
                archiver_rows.append([workload.title, *_archiver_cells(found, archiver)])
                replay_rows.append([workload.title, *self._replay_cells(found, archiver)])
        cost = ["Writes/s without", "With", "Ratio (quartiles)"]
        cost += ["Leader's CPU us without", "With", "Ratio (quartiles)"]
        usage = ["CPU, cores", "Greatest lag, s", "Archive bytes per write"]
        replay = ["Writes", "Fetch, s", "Apply, s", "Replayed/s", "Ratio to written/s"]
        setup = f"{self.bench.load.connections} clients and {'one node' if self.nodes == 1 else 'three nodes'}"
        return [
            markdown(f"Without and with an archiver, {setup}", ["Workload", *cost], cost_rows),
            markdown("The archiver", ["Workload", *usage], archiver_rows),
            markdown("Replaying the log", ["Workload", *replay], replay_rows),
        ]

    def _alternate(
        self, workload: Workload, rounds: int, plain: Target, archived: Target, archiver: _Archiver
    ) -> _Rounds:
        """Loads each cluster once per round, in reverse order in every second round."""
        command, found, seeds = workload.command.format(*hash_tags(plain.port)), _Rounds(), count(1)
        load = replace(self.bench.load, command=command, pipeline=workload.pipeline)
        # The archiver reads once a second. Without a warm-up, its first read of a run would find too few writes.
        warm_up = replace(load, seconds=min(1.0, load.seconds))
        for number in range(1, rounds + 1):
            self.bench.progress(f"round {number}: {workload.title}")
            for target in (plain, archived)[:: 1 if number % 2 else -1]:
                earlier = self._run(target, replace(warm_up, seed=next(seeds)))
                cpu_before = cpu_seconds([archiver.process.pid])
                sample = self._run(target, replace(load, seed=next(seeds)))
                if target is plain:
                    found.plain.append(sample)
                else:
                    found.archived.append(sample)
                    found.archiver_cpu.append((cpu_seconds([archiver.process.pid]) - cpu_before) / sample.elapsed_s)
                    found.writes += earlier.commands + sample.commands
                    archiver.catch_up()  # or its last read would slow down the other cluster
        return found

    def _replay_cells(self, found: _Rounds, archiver: _Archiver) -> list[str]:
        self.bench.progress("replaying the log")
        period = archiver.period()
        period = replace(period, bases=period.bases[:1])  # a later base copy would hold some of the writes
        with self._scratch() as directory:
            replay, began = Replay(archiver.archive, period, period.until_us, directory), time.monotonic()
            replay.fetch()
            fetch_s = time.monotonic() - began
            for _ in replay.shards():
                pass
            total_s = time.monotonic() - began
        rate = found.writes / total_s
        ratio = rate / median(sample.rps for sample in found.plain)
        return [f"{found.writes:,}", f"{fetch_s:.2f}", f"{total_s - fetch_s:.2f}", f"{rate:,.0f}", f"{ratio:.1f}"]

    # -- a whole restore

    def restore_table(self, keys: int) -> str:
        """Restores a base copy of `keys` keys to a file, and to an empty cluster."""
        value_bytes = self.bench.load.value_bytes
        with self._scratch() as directory:
            with self._started() as source:
                self._fill(source, keys, value_bytes)
                expected = ask(source.port, "DBSIZE")
                with self._archiving(source, directory) as archiver:
                    pass
            seconds = {"`--to`": self._restore(archiver, "--to", str(directory / "dump.rdb"))}
            with self._started() as target:
                seconds["`--url`"] = self._restore(archiver, "--url", _url(target))
                if (restored := ask(target.port, "DBSIZE")) != expected:
                    self.problems.add(f"the restored cluster has {restored} keys instead of {expected}")
        rows = [[option, f"{each:.1f}", f"{keys / each:,.0f}"] for option, each in seconds.items()]
        title = f"`respkv restore` of {keys:,} keys with values of {value_bytes} bytes"
        return markdown(title, ["Target", "Seconds", "Keys/s"], rows)

    def _restore(self, archiver: _Archiver, *options: str) -> float:
        """Returns how many seconds `respkv restore` takes, including its startup."""
        self.bench.progress(f"respkv restore {options[0]}")
        command, log = [*_RESPKV, "restore", str(archiver.path), *options], archiver.log.with_name("restore.log")
        began = time.monotonic()
        with running(command, peers.REPOSITORY, log, signal.SIGTERM, environment({})) as process:
            if process.wait() != 0:
                raise PeerError(f"respkv restore ended with status {process.returncode}: {last_line(log)}")
            return time.monotonic() - began

    # -- memory

    def memory_table(self, mib: float) -> str:
        """Measures the archiver with `mib` of values, and with `SIZE_FACTOR` times less."""
        rows = []
        load = replace(self.bench.load, command="SET hot:%k %u", rate=FOLLOWED_RATE)
        for size_mib in (mib / SIZE_FACTOR, mib):
            with self._scratch() as directory, self._started() as target:
                self._fill(target, max(1, int(size_mib * MIB / LARGE_VALUE_BYTES)), LARGE_VALUE_BYTES)
                began = time.monotonic()
                with self._archiving(target, directory) as archiver:
                    base_s = time.monotonic() - began
                    self._run(target, load)
                    archiver.catch_up()
                    peak_mib = memory_bytes(archiver.process.pid, "VmHWM") / MIB
                stored_mib = archiver.period().bases[0].contents.stored_bytes / MIB
            rows.append([f"{size_mib:,.0f}", f"{stored_mib:,.0f}", f"{base_s:.1f}", f"{peak_mib:.0f}"])
        columns = ["Values, MiB", "Base copy, MiB", "Restorable after, s", "Peak RSS, MiB"]
        title = f"The archiver's memory through a base copy and {FOLLOWED_RATE:,.0f} `SET`s per second after it"
        return markdown(title, columns, rows)


def choosing_table(latency_s: float = LATENCY_S) -> str:
    """Measures the choice of a point in the synthetic archives of a busy day and week."""
    choices: dict[str, Callable[[Archive], object]] = {
        "The listing alone": Listing.of,
        "The newest point": lambda archive: points.newest_point(Catalog(archive), None, print),
        "`--at` 12 hours ago": lambda archive: points.point_at(Catalog(archive), END_US - DAY_S * SECOND // 2, None),
        "The flush of an hour ago": lambda archive: flushes.last_archived_burst(Catalog(archive), None, None),
        "All headers, as `list` does": Catalog.read,
    }
    rows = {title: [title] for title in choices}
    for days in (1, 7):
        destination = synthetic_archive(days)
        destination.latency_s = latency_s
        for title, choose in choices.items():
            destination.requests.clear()
            began = time.monotonic()
            choose(Archive(destination))
            rows[title] += [f"{len(destination.requests):,}", f"{time.monotonic() - began:.2f}"]
    columns = ["Choice", "A day: requests", "Seconds", "A week: requests", "Seconds"]
    return markdown(f"Choosing a point, with {1000 * latency_s:g} ms per request", columns, list(rows.values()))


def _url(target: Target) -> str:
    return f"redis://{HOST}:{target.port}"


def _cost_cells(found: _Rounds) -> list[str]:
    sides = found.plain, found.archived
    return [
        *(f"{median(sample.rps for sample in side):,.0f}" for side in sides),
        format_spread(ratios(found.archived, found.plain, "rps")),
        *(f"{median(sample.server_cpu_us for sample in side):.1f}" for side in sides),
        format_spread(ratios(found.archived, found.plain, "server_cpu_us")),
    ]


def _archiver_cells(found: _Rounds, archiver: _Archiver) -> list[str]:
    log_bytes = sum(log.size for log in archiver.period().log_objects)
    return [f"{median(found.archiver_cpu):.2f}", f"{archiver.lag_s():.1f}", f"{log_bytes / found.writes:.0f}"]
