"""The standby benchmark: the lag and the resources of `respkv restore --follow`, and the cost of its start.

The archiver and the follower have their default options. The standby is one respkv node, or Redis. The end-to-end lag
is the age of a probe key at the standby, which overstates the lag by up to `PROBE_EVERY_S`. The time to resume
runs from a restart after SIGKILL until the standby is current.
"""

import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from http.client import HTTPConnection
from itertools import product
from pathlib import Path
from statistics import median

from tests.bench import peers
from tests.bench.backup import _RESPKV, MIB, WAIT_S, BackupBench, Workload, _url
from tests.bench.driver import Load
from tests.bench.peers import Target
from tests.bench.processes import cpu_seconds, memory_bytes, running, wait_until_ready
from tests.bench.sharding import markdown
from tests.bench.wire import HOST, ask, ask_info
from tests.support.cluster import environment, free_ports

PROBE_EVERY_S = 0.1
PERIODS = 5
STANDBYS = {"respkv": peers.start_respkv_single, "Redis": peers.start_redis}
# The size of every value is bounded, so that any growth is the follower's.
_MIXED = (
    "SET %k %u ; HSET hash %r %u ; ZADD zset %r %r ; SADD set %r ; SREM set %r ; "
    "RPUSH list %u ; LTRIM list -10000 -1 ; XADD stream MAXLEN 10000 * field %u"
)
WORKLOADS = Workload("`SET`, pipeline 16", "SET %k %u", 16), Workload("Six types, pipeline 16", _MIXED, 16)


@dataclass(frozen=True)
class _Follower:
    """A follower's process. `directory` has its log and its temporary files."""

    process: subprocess.Popen[bytes]
    directory: Path
    metrics_port: int
    source: Target
    standby: Target

    def catch_up(self) -> None:
        """Waits until a new write has reached the standby."""
        began = time.monotonic()

        def not_ready_reason() -> str | None:
            return None if self.probe() >= began else "the standby is behind"

        wait_until_ready(self.process, self.directory / "log", not_ready_reason, WAIT_S)

    def probe(self) -> float:
        """Writes the time to the source, and returns the newest time that has reached the standby."""
        ask(self.source.port, "SET", "probe", str(time.monotonic()), timeout_s=WAIT_S)
        return float(str(ask(self.standby.port, "GET", "probe", timeout_s=WAIT_S) or 0))

    def reported_lag_s(self) -> float:
        with closing(HTTPConnection(HOST, self.metrics_port, timeout=WAIT_S)) as connection:
            connection.request("GET", "/metrics")
            return float(re.findall(rb"(?m)^\w*standby_lag_seconds (\S+)", connection.getresponse().read())[0])

    def disk_bytes(self) -> int:
        total = 0
        for path in self.directory.glob("*/**/*"):
            with suppress(FileNotFoundError):  # a merge has deleted it
                total += 512 * path.stat().st_blocks
        return total

    def bytes_sent_for(self, *command: str) -> int:
        """Returns all that the standby receives until it has the effect of `command`, including positions and polls."""
        self.catch_up()
        before = self._received_bytes()
        ask(self.source.port, *command)
        self.catch_up()
        return self._received_bytes() - before

    def _received_bytes(self) -> int:
        time.sleep(1)  # respkv refreshes the count once a second
        return int(ask_info(self.standby.port, "stats")["total_net_input_bytes"])


class StandbyBench(BackupBench):
    """Measures the tables with a source of 1 or 3 `nodes`. The methods raise PeerError, ServerError or DriverError."""

    @contextmanager
    def _following(self, archive: Path, source: Target, standby: Target) -> Iterator[_Follower]:
        """Runs a follower, which has caught up when the block begins, and is killed at its end."""
        self.bench.progress("starting the follower")
        port = free_ports(1)
        command = [*_RESPKV, "restore", str(archive), "--follow", "--url", _url(standby), "--metrics-port", str(port)]
        with self._scratch() as directory:
            variables = environment({}) | {"TMPDIR": str(directory)}
            with running(command, peers.REPOSITORY, directory / "log", signal.SIGKILL, variables) as process:
                follower = _Follower(process, directory, port, source, standby)
                follower.catch_up()
                yield follower

    def _start_s(self, archive: Path, source: Target, standby: Target) -> float:
        """Returns how long a new follower takes to catch up, including its startup."""
        began = time.monotonic()
        with self._following(archive, source, standby):
            return time.monotonic() - began

    def lag_tables(self, seconds: float, workloads: Sequence[Workload] = WORKLOADS) -> list[str]:
        """Measures the peak rate of each workload without an archiver, and follows a third of it for `seconds`."""
        lag_rows, usage_rows = [], []
        for workload, (name, start) in product(workloads, STANDBYS.items()):
            load = replace(self.bench.load, command=workload.command, pipeline=workload.pipeline)
            steps = workload.command.count(" ; ") + 1
            with self._scratch() as directory, self._started() as source, start(directory) as standby:
                peak = self.bench.run(source, load)
                with self._archiving(source, directory) as archiver:
                    with self._following(archiver.path, source, standby) as follower:
                        self.bench.progress(f"{workload.title}, into {name}")
                        follower.catch_up()  # again, so that the lag of the first copy is not measured
                        paced = replace(load, rate=peak.rps / 3, seconds=seconds + WAIT_S, requests=0, seed=2)
                        with self.bench.driver.running(source.port, paced) as samples:
                            lag_cells, usage_cells = _watch(follower, seconds)
                        follower.catch_up()
                    resume_s = self._start_s(archiver.path, source, standby)
            # Misses are no problem here: HSET and SADD answer 0 for an existing item.
            self.problems.update(f"{workload.title}: {each.first_error}" for each in (peak, *samples) if each.errors)
            rates = [f"{steps * each.rps:,.0f}" for each in (peak, *samples)]
            lag_rows.append([workload.title, name, *rates, *lag_cells, f"{resume_s:.1f}"])
            usage_rows.append([workload.title, name, *usage_cells])
        lag = ["Peak writes/s", "Writes/s", "Reported lag: median, s", "Maximum", "Probed lag: median, s", "Maximum"]
        lag += ["Follower's CPU, cores", "Resuming, s"]
        usage = [f"Until {seconds * (number + 1) / PERIODS:g} s" for number in range(PERIODS)]
        return [
            markdown(f"A third of the peak rate for {seconds:g} s", ["Workload", "Standby", *lag], lag_rows),
            markdown("The follower's greatest RSS / temporary files, MiB", ["Workload", "Standby", *usage], usage_rows),
        ]

    def copy_table(self, keys: int, entries: int) -> str:
        """Measures the first copy of `keys` keys, resuming, and then one XADD to a stream of `entries` entries."""
        rows = []
        for name, start in STANDBYS.items():
            with self._scratch() as directory, self._started() as source, start(directory) as standby:
                self._fill(source, keys, self.bench.load.value_bytes)
                with self._archiving(source, directory) as archiver:
                    copy_s = self._start_s(archiver.path, source, standby)
                    began = time.monotonic()
                    with self._following(archiver.path, source, standby) as follower:
                        resume_s = time.monotonic() - began
                        self.bench.progress(f"adding {entries:,} entries")
                        self._run(source, Load("XADD stream * field %u", 100, 8, seconds=WAIT_S, requests=entries))
                        commands = ("PING",), ("XADD", "stream", "*", "field", "value")
                        sent = [f"{follower.bytes_sent_for(*command):,}" for command in commands]
            rows.append([name, f"{copy_s:.1f}", f"{keys / copy_s:,.0f}", f"{resume_s:.1f}", *sent])
        columns = ["Standby", "First copy, s", "Keys/s", "Resuming, s", "Bytes sent: no write", "One `XADD`"]
        return markdown(f"{keys:,} keys, and then a stream of {entries:,} entries", columns, rows)


def _watch(follower: _Follower, seconds: float) -> tuple[list[str], list[str]]:
    """Returns the cells of the lag and the CPU time, and those of the memory and the disk space in each period."""
    pid, reported, probed, usage = follower.process.pid, [], [], []
    began, cpu_before = time.monotonic(), cpu_seconds([pid])
    for number in range(1, PERIODS + 1):
        memory = disk = 0
        while not memory or time.monotonic() < began + seconds * number / PERIODS:
            time.sleep(PROBE_EVERY_S)
            if follower.process.poll() is not None:
                follower.catch_up()  # raises an error that quotes the log
            written_at = follower.probe()
            probed.append(time.monotonic() - written_at)
            reported.append(follower.reported_lag_s())
            memory, disk = max(memory, memory_bytes(pid, "VmRSS")), max(disk, follower.disk_bytes())
        usage.append(f"{memory / MIB:,.0f} / {disk / MIB:,.0f}")
    cores = (cpu_seconds([pid]) - cpu_before) / (time.monotonic() - began)
    return [f"{each:.2f}" for each in (median(reported), max(reported), median(probed), max(probed), cores)], usage
