"""Starts a job queue workload against a port, and returns each of its runs as a `Sample`."""

import json
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.bench.driver import GRACE_S, DriverError, Sample
from tests.bench.processes import cpu_seconds, last_line

HERE = Path(__file__).parent


class RunningProgram:
    """The producers and workers of one library. They are idle between runs. Its methods raise DriverError."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self._process = process
        self._log = log
        self.version = self._read_line(GRACE_S).strip()

    def run(self, seconds: float, servers: Sequence[int]) -> Sample:
        """Submits jobs for `seconds` and waits for the last. The sample includes the CPU time of `servers`."""
        assert self._process.stdin is not None
        began, client_began, server_began = time.monotonic(), cpu_seconds([self._process.pid]), cpu_seconds(servers)
        with suppress(BrokenPipeError):  # _read_line reports why the program has exited
            os.write(self._process.stdin.fileno(), f"{seconds}\n".encode())
        line = self._read_line(seconds + GRACE_S)
        elapsed_s = time.monotonic() - began
        latencies_ms = sorted(json.loads(line))
        jobs = len(latencies_ms)
        return Sample(
            rps=jobs / elapsed_s,
            p50_ms=latencies_ms[jobs // 2],
            p99_ms=latencies_ms[jobs * 99 // 100],
            max_ms=latencies_ms[-1],
            commands=jobs,
            elapsed_s=elapsed_s,
            client_cpu=(cpu_seconds([self._process.pid]) - client_began) / elapsed_s,
            server_cpu_us=(cpu_seconds(servers) - server_began) / jobs * 1e6,
        )

    def fill(self) -> None:
        """Makes BullMQ queue a backlog. Its next run then only works that off, however long it takes."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), b"fill\n")
        self._read_line(GRACE_S)

    def _read_line(self, timeout_s: float) -> str:
        assert self._process.stdout is not None
        watchdog = threading.Timer(timeout_s, _kill_group, [self._process])
        watchdog.start()
        try:
            line = self._process.stdout.readline()
        finally:
            watchdog.cancel()
        if line.endswith("\n"):
            return line
        if self._process.wait() == -signal.SIGKILL:
            raise DriverError(f"the job queue was killed, or did not respond within {timeout_s:.0f} s")
        raise DriverError(f"the job queue exited with status {self._process.returncode}: {last_line(self._log)}")


@dataclass(frozen=True)
class Program:
    """The command that runs a library's workload, without its last two arguments, and its environment variables."""

    command: Sequence[str]
    variables: dict[str, str]

    @contextmanager
    def started(self, port: int, clients: int, log: Path) -> Iterator[RunningProgram]:
        """Runs the program in its own process group, and kills the group at the end of the block."""
        with (
            log.open("w") as errors,
            subprocess.Popen(
                [*self.command, str(port), str(clients)],
                env=os.environ | self.variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                start_new_session=True,
            ) as process,
        ):
            try:
                yield RunningProgram(process, log)
            finally:
                _kill_group(process)


def find_program(library: str, tools: Path) -> Program:
    """Returns the program for bullmq, rq or celery. Raises DriverError if the library is not installed in `tools`."""
    modules, python = tools / "node/node_modules", tools / "python/bin/python"
    if not (modules / library if library == "bullmq" else python.with_name(library)).exists():
        raise DriverError(f"{library} was not found; install it with: .ci/bench python3 {tools}")
    if library != "bullmq":
        return Program([str(python), str(HERE / "python_queues.py"), library], {})
    node = shutil.which("node")
    if node is None:
        raise DriverError("node was not found; install Node.js")
    return Program([node, str(HERE / "bullmq.cjs")], {"NODE_PATH": str(modules)})


def _kill_group(process: subprocess.Popen[str]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
