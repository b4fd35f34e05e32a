"""Measures the cost of `ordered-pipelines`: one client sends pipelines to three shards, with the option on and off."""

import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from statistics import median

import redis

from tests.bench.peers import Target, start_respkv_single
from tests.bench.processes import cpu_seconds
from tests.bench.requests import line
from tests.bench.wire import HOST

SHARDS = 3
_PAIR = ("HSET job{n} f 1", "RPUSH q {n}")
_PIPELINES = {  # the commands, their repetitions in a pipeline, and the pipelines of a measurement
    "`HSET` and `RPUSH`": (_PAIR, 1, 300),
    "500 such pairs": (_PAIR, 500, 10),
    "1,000 `SET`s": (("SET k{n} " + "v" * 64,), 1000, 10),
}


def table(directory: Path, rounds: int) -> Iterator[str]:
    """Yields the lines of a Markdown table. Each figure is the median with the option divided by that without it."""
    yield line("Pipeline", ["Server CPU time", "Time until the last reply"])
    yield line("---", ["---", "---"])
    with start_respkv_single(directory, SHARDS) as target, redis.Redis(HOST, target.port) as client:
        for name, load in _PIPELINES.items():
            samples: dict[str, list[tuple[float, float]]] = {"no": [], "yes": []}
            for _ in range(rounds):
                for setting, found in samples.items():
                    client.config_set("ordered-pipelines", setting)
                    found.append(_measure(target, client, *load))
            off, on = (map(median, zip(*found, strict=True)) for found in samples.values())
            yield line(name, [f"{a / b:.1f} times" for a, b in zip(on, off, strict=True)])


def _measure(
    target: Target, client: redis.Redis, commands: tuple[str, ...], repetitions: int, pipelines: int
) -> tuple[float, float]:
    """Returns the server's CPU time and the elapsed time, in seconds."""
    numbers, cpu_s, began_at = count(), cpu_seconds(target.processes), time.perf_counter()
    for _ in range(pipelines):
        pipeline = client.pipeline(transaction=False)
        for _, number in zip(range(repetitions), numbers, strict=False):
            for command in commands:
                pipeline.execute_command(*command.format(n=number).split())
        pipeline.execute()
    return cpu_seconds(target.processes) - cpu_s, time.perf_counter() - began_at
