"""Python wrapper for the load generator: compiles load.c, runs it and returns its results as a `Sample`.

Without a C compiler, redis-benchmark is the fallback. It sends only single commands with random keys and no WAIT, so
other cells are skipped. It does not count misses, and it has no time limit, so a short calibration run determines the
number of requests.
"""

import csv
import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from tests.bench import wire

SOURCES = [Path(__file__).with_name(name) for name in ("load.c", "grpc.c")]
CALIBRATION_BATCHES = 500
GRACE_S = 60.0


class DriverError(Exception):
    """The load could not be run to completion. The message gives the reason."""


@dataclass(frozen=True)
class Load:
    """A workload: a command with load.c's placeholders, limited by `seconds` or `requests` (0 means no limit).

    With a `rate` in commands per second, the load is open-loop. With `wait_aof`, WAITAOF replaces WAIT. With `etcd`,
    the command is a gRPC call. Each connection sends the `setup` commands before the run.
    """

    command: str
    pipeline: int
    connections: int = 50
    keyspace: int = 100_000
    first: int = 0
    value_bytes: int = 64
    seconds: float = 4.0
    requests: int = 0
    wait_replicas: int = 0
    seed: int = 1
    rate: float = 0.0
    wait_aof: bool = False
    etcd: bool = False
    tls: bool = False
    setup: tuple[str, ...] = ()
    server_pid: int = 0


@dataclass(frozen=True)
class Sample:
    """The results of one run.

    Latencies are per batch. A `client_cpu` near 1 means that the client was the bottleneck. `server_cpu_us` is the CPU
    time per command of all the target's processes. It leaves out `setup_cpu_s`, which the load's `server_pid` spent on
    accepting the connections, their TLS handshakes and their setup commands.
    """

    rps: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    commands: int
    elapsed_s: float
    client_cpu: float
    server_cpu_us: float = 0.0
    errors: int = 0
    first_error: str = ""
    misses: int = 0
    short_waits: int = 0
    setup_cpu_s: float = 0.0
    log_entries: int = 0

    def problems(self) -> list[str]:
        """Returns the reasons why the sample is unreliable; empty for a clean run."""
        found = []
        if self.errors:
            found.append(f"{self.errors} errors, the first: {self.first_error}")
        if self.misses:
            found.append(f"{self.misses} of {self.commands} commands found nothing (nil, 0 or empty)")
        if self.short_waits:
            found.append(f"{self.short_waits} WAITs timed out")
        return found


@dataclass(frozen=True)
class Driver:
    """A load generator: its `name` in the report, `run` against a loopback port, and which loads it supports.

    `binary` is the compiled load.c, which `running` needs.
    """

    name: str
    run: Callable[[int, Load], Sample]
    can_send: Callable[[Load], bool]
    binary: Path | None = None

    @contextmanager
    def running(self, port: int, load: Load) -> Iterator[list[Sample]]:
        """Runs `load` until the block ends, and then appends its sample to the yielded list."""
        if self.binary is None:
            raise DriverError("a load in the background needs a C compiler")
        samples: list[Sample] = []
        command = [str(self.binary), *_arguments(port, load)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            try:
                yield samples
            finally:
                process.terminate()
            output, errors = process.communicate()
        if process.returncode != 0:
            raise DriverError(errors.strip() or f"exit status {process.returncode}")
        samples.append(Sample(**json.loads(output)))


def find_driver(build_dir: Path) -> Driver:
    """Compiles load.c into `build_dir`, or falls back to redis-benchmark. Raises DriverError if neither works."""
    compiler = next((path for name in ("cc", "gcc", "clang") if (path := shutil.which(name))), None)
    if compiler is not None:
        return _compiled_driver(compiler, build_dir / "load")
    benchmark = shutil.which("redis-benchmark")
    if benchmark is not None:
        return _benchmark_driver(benchmark)
    raise DriverError("neither a C compiler nor redis-benchmark was found")


def _compiled_driver(compiler: str, binary: Path) -> Driver:
    command = [compiler, "-O2", "-o", str(binary), *map(str, SOURCES)]
    try:
        _output([*command, "-DWITH_TLS", "-lssl"], timeout_s=GRACE_S)
    except DriverError:  # without OpenSSL, only the loads with TLS fail
        _output(command, timeout_s=GRACE_S)

    def run(port: int, load: Load) -> Sample:
        return Sample(**json.loads(_output([str(binary), *_arguments(port, load)], timeout_s=load.seconds + GRACE_S)))

    return Driver("load.c", run, can_send=lambda load: True, binary=binary)


def _arguments(port: int, load: Load) -> list[str]:
    options = {
        "port": port,
        "pipeline": load.pipeline,
        "connections": load.connections,
        "keyspace": load.keyspace,
        "first": load.first,
        "value-bytes": load.value_bytes,
        "total": load.requests,
        "seconds": load.seconds,
        "wait-replicas": load.wait_replicas,
        "seed": load.seed,
        "rate": load.rate,
        "server-pid": load.server_pid,
    }
    switches = {"--wait-aof": load.wait_aof, "--etcd": load.etcd, "--tls": load.tls}
    flags = [flag for flag, is_set in switches.items() if is_set] + [f"--setup={command}" for command in load.setup]
    return [*(f"--{name}={value}" for name, value in options.items()), *flags, *shlex.split(load.command)]


def _benchmark_driver(benchmark: str) -> Driver:
    def run_requests(port: int, load: Load, requests: int) -> Sample:
        marks = {"%k": "key:__rand_int__", "%v": "x" * load.value_bytes}
        words = [re.sub("%[kv]", lambda mark: marks[mark[0]], word) for word in shlex.split(load.command)]
        arguments, timeout_s = ["-r", str(load.keyspace), *words], load.seconds * 10 + GRACE_S
        return run_redis_benchmark(benchmark, port, replace(load, requests=requests), arguments, timeout_s)

    def run(port: int, load: Load) -> Sample:
        requests = load.requests
        if not requests:
            calibration = run_requests(port, load, CALIBRATION_BATCHES * load.pipeline)
            requests = max(1, int(calibration.rps * load.seconds))
        return run_requests(port, load, requests)

    def can_send(load: Load) -> bool:
        return not (load.wait_replicas or load.rate or load.etcd or re.search("%[ncrux]| ; ", load.command))

    return Driver("redis-benchmark", run, can_send)


def run_redis_benchmark(program: str, port: int, load: Load, arguments: list[str], timeout_s: float) -> Sample:
    """Returns the figures of the last test that `arguments` select; LRANGE's tests run an LPUSH test first."""
    command = [program, "-h", wire.HOST, "-p", str(port), "-c", str(load.connections), "--csv"]
    text = _output([*command, "-P", str(load.pipeline), "-n", str(load.requests), *arguments], timeout_s)
    rows = list(csv.DictReader(line for line in text.splitlines() if line.startswith('"')))
    if not rows:
        raise DriverError(f"redis-benchmark printed no figures for {load.command}: {text.strip()[:200]}")
    row = {name: float(value) for name, value in rows[-1].items() if name != "test"}
    return Sample(
        rps=row["rps"],
        p50_ms=row["p50_latency_ms"],
        p99_ms=row["p99_latency_ms"],
        max_ms=row["max_latency_ms"],
        commands=load.requests,
        elapsed_s=load.requests / row["rps"],
        client_cpu=0.0,
    )


def _output(command: list[str], timeout_s: float) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired as error:
        raise DriverError(f"{Path(command[0]).name} did not end within {timeout_s:.0f} s") from error
    if done.returncode != 0:
        raise DriverError((done.stderr.strip() or done.stdout.strip() or f"exit status {done.returncode}")[:300])
    return done.stdout
