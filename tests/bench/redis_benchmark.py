"""Compares one node with redis-server on the default tests of redis-benchmark, without and with pipelining.

The servers alternate after each test, so that a ratio compares two consecutive runs. The tests keep their usual order,
because some use the data of earlier ones, and every pass over them has new servers.
"""

import math
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import geometric_mean, median

from tests.bench.application_report import format_rate, format_spread, format_table
from tests.bench.driver import Driver, DriverError, Load, Sample, run_redis_benchmark
from tests.bench.peers import REDIS_8, Target
from tests.bench.plan import Cell, Row, RowGroup, side_by_side
from tests.bench.runs import Bench, Results

TESTS = (
    *("PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "LPUSH", "RPUSH", "LPOP", "RPOP", "SADD", "HSET", "SPOP"),
    *("ZADD", "ZPOPMIN", "LRANGE_100", "LRANGE_300", "LRANGE_500", "LRANGE_600", "MSET", "XADD"),
)
# One pipeline for each of the 50 clients. It also fills the list of LRANGE_600, which gets one element per request.
REQUESTS_MIN = 800
TIMEOUT_S = 600.0


def find_program() -> str:
    """Prefers the redis-benchmark that .ci/redis installs. Raises DriverError."""
    binary = shutil.which(REDIS_8.with_name("redis-benchmark")) or shutil.which("redis-benchmark")
    if binary is None:
        raise DriverError("redis-benchmark was not found; install it, for example with .ci/redis")
    return str(binary)


def request_count(cell: Cell, requests: int) -> int:
    """Scales `requests` so that the runs have similar durations."""
    if cell.command.startswith("LRANGE"):
        return max(requests // 4, REQUESTS_MIN)
    return requests * 4 if cell.pipeline > 1 else requests


class _DefaultTestsBench(Bench):
    def prepare(self, *_arguments: object) -> None:
        """The tests start without keys."""

    def sample(self, results: Results, row: Row, cell: Cell, round_number: int, target: Target) -> Sample:
        requests = request_count(cell, self.load.requests)
        sample = self.driver.run(target.port, Load(cell.command, cell.pipeline, requests=requests))
        if math.isinf(sample.rps):
            raise DriverError(f"{cell.name} ended within a millisecond; raise --requests")
        return sample


def measure(
    directory: Path,
    tests: Sequence[str],
    pipelines: Sequence[int],
    rounds: int,
    load: Load,
    progress: Callable[[str], None],
) -> list[Results]:
    """Returns the results for each of `pipelines`. `load.keyspace` is 0 to omit -r. Raises DriverError."""
    program, keys = find_program(), ["-r", str(load.keyspace)] if load.keyspace else []

    def run(port: int, load: Load) -> Sample:
        return run_redis_benchmark(program, port, load, ["-t", load.command, *keys], TIMEOUT_S)

    driver = Driver("redis-benchmark", run, lambda _: True)
    bench, rows = _DefaultTestsBench(driver, load, directory, progress), side_by_side(1, against=None)
    measured = [
        Results(rows, [Cell(test, test, pipeline) for test in TESTS if test in tests], rounds, load, driver.name)
        for pipeline in pipelines
    ]
    for number in range(1, rounds + 1):
        for results in measured:
            bench.measure([RowGroup(rows, [number])], results)
            if results.failed:
                raise DriverError("; ".join(results.notes))
    return measured


def table(measured: Sequence[Results]) -> str:
    """Formats the medians of the rounds. The last row has the median and the range of the rounds' geometric means."""
    header = ["Test"]
    rows, means = [[f"`{cell.title}`"] for cell in measured[0].cells], ["**Geometric mean**"]
    for results in measured:
        pipeline = results.cells[0].pipeline
        header += [f"With `-P {pipeline}`: ops/s" if pipeline > 1 else "ops/s", "Redis, ops/s", "Ratio (range)"]
        ratios = [results.ratios("respkv", "redis", cell) for cell in results.cells]
        for row, cell, rounds in zip(rows, results.cells, ratios, strict=True):
            row.extend(format_rate(median(results.values(name, cell))) for name in ("respkv", "redis"))
            row.append(format_spread(rounds))
        means += ["", "", format_spread([geometric_mean(each) for each in zip(*ratios, strict=True)])]
    return format_table(header, [*rows, means])
