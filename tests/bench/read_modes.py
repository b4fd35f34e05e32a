"""Compares the two values of `read-mode` with redis-benchmark. The modes alternate, so a ratio is of adjacent runs."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.bench.application_report import format_rate, format_spread
from tests.bench.driver import Load, run_redis_benchmark
from tests.bench.peers import FIXED_LEADERS, Target, start_respkv_cluster, start_respkv_single
from tests.bench.processes import cpu_seconds
from tests.bench.redis_benchmark import TIMEOUT_S, find_program
from tests.bench.requests import line
from tests.bench.wire import ask

MODES = ("readindex", "lease")
COMMANDS = ("GET string", "HGETALL hash")
WARM_UP_REQUESTS = 40  # per client and command of its pipeline


class Situation(NamedTuple):
    title: str
    nodes: int = 3
    delay_ms: float = 0  # in each direction
    node: int = 0  # to which the clients connect; 0 leads
    clients: int = 50
    pipeline: int = 1


SITUATIONS = (
    Situation("Leader, 50 clients"),
    Situation("Leader, `-P 16`", pipeline=16),
    Situation("Leader, one client", clients=1),
    Situation("Follower", node=1),
    Situation("Leader, 1 ms links", delay_ms=1),
    Situation("Follower, 1 ms links", delay_ms=1, node=1),
    Situation("Single node", nodes=1),
)


def table(directory: Path, only: str, rounds: int, seconds: float) -> Iterator[str]:
    """Yields the lines of a Markdown table of the situations whose titles contain `only`."""
    yield line("Clients of", ["Command", "`readindex`, ops/s", "`lease`, ops/s", "Ratio (range)", "CPU time, ratio"])
    yield line("---", ["---"] * 5)
    chosen = [each for each in SITUATIONS if only.lower() in each.title.lower()]
    for number, (servers, situations) in enumerate(groupby(chosen, attrgetter("nodes", "delay_ms"))):
        with ExitStack() as running:
            targets = [running.enter_context(_start(directory / f"{mode}-{number}", mode, *servers)) for mode in MODES]
            for target in targets:
                ask(target.port, "SET", "string", "v" * 64)
                ask(target.port, "HSET", "hash", *(word for field in range(10) for word in (f"field{field}", "v" * 10)))
            for situation in situations:
                for command in COMMANDS:
                    yield line(situation.title, _compare(targets, situation, command, rounds, seconds))


def _start(directory: Path, mode: str, nodes: int, delay_ms: float) -> AbstractContextManager[Target]:
    directory.mkdir()
    if nodes == 1:
        return start_respkv_single(directory, READ_MODE=mode)
    return start_respkv_cluster(directory, 1, "always", delay_ms=delay_ms, READ_MODE=mode, **FIXED_LEADERS)


def _compare(targets: list[Target], situation: Situation, command: str, rounds: int, seconds: float) -> list[str]:
    least = WARM_UP_REQUESTS * situation.clients * situation.pipeline
    counts = [max(least, int(seconds * _measure(target, situation, command, least)[0])) for target in targets]
    samples = [
        [_measure(target, situation, command, count) for target, count in zip(targets, counts, strict=True)]
        for _ in range(rounds)
    ]
    rates = [format_rate(median(rate for rate, _ in each)) for each in zip(*samples, strict=True)]
    ratios = [format_spread([first[figure] / second[figure] for first, second in samples]) for figure in (0, 1)]
    return [f"`{command.split(maxsplit=1)[0]}`", *rates, *ratios]


def _measure(target: Target, situation: Situation, command: str, requests: int) -> tuple[float, float]:
    """Returns the commands per second, and the CPU time of all nodes per command."""
    load = Load(command, situation.pipeline, situation.clients, requests=requests)
    cpu_s = cpu_seconds(target.processes)
    sample = run_redis_benchmark(find_program(), target.port + situation.node, load, command.split(), TIMEOUT_S)
    return sample.rps, (cpu_seconds(target.processes) - cpu_s) / requests
