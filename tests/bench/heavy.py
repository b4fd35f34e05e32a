"""Measures the work that `tests.bench.requests` leaves out, because it needs much data, many clients or a tool.

Each *case* gets new servers, so that its figure does not depend on the other cases.
"""

import resource
import shutil
import subprocess
import sys
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, islice
from math import ceil
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import ClassVar, Literal, Protocol

from tests.bench import peers
from tests.bench.backup import archiving
from tests.bench.documents import wait_until_indexed
from tests.bench.peers import Target
from tests.bench.plan import PROFILES, in_order
from tests.bench.probes import private_bytes
from tests.bench.processes import cpu_seconds
from tests.bench.request_table import Pipeline, Request, expand
from tests.bench.requests import Clients, CpuBench, Figures, Setup, choose_rows, compared, connect, ratio_table
from tests.bench.wire import HOST, ServerError, ask, check
from tests.support.cluster import environment

_SETUP = Setup(PROFILES["default"])
_FILLED_TOGETHER = 200
_SLOW_COMMAND_S = 600.0

Costs = Generator[float, None, None]


@dataclass(frozen=True)
class System:
    """A running server with its own directory. `code` is the checkout of respkv, and None for Redis."""

    target: Target
    directory: Path
    code: Path | None
    scale: float

    def scaled(self, number: int) -> int:
        return ceil(number * self.scale)

    def cpu_us(self) -> float:
        """The CPU time of the server, and of the tools that have ended."""
        tools = resource.getrusage(resource.RUSAGE_CHILDREN)
        return (cpu_seconds(self.target.processes) + tools.ru_utime + tools.ru_stime) * 1e6

    def run_tool(self, command: str, *arguments: str, stdin: bytes = b"") -> None:
        """Runs a command of respkv, or on Redis redis-cli in place of `shell`. Raises ServerError."""
        if self.code is None:
            line = [str(Path(peers.find_redis()).with_name("redis-cli")), "-h", HOST, "-p", str(self.target.port)]
        else:
            line = [sys.executable, "-m", "respkv", command, "--url", f"{HOST}:{self.target.port}"]
        done = subprocess.run(
            [*line, *arguments], cwd=self.code, env=environment({}), input=stdin, capture_output=True, check=False
        )
        if done.returncode:
            raise ServerError(f"{command} ended with status {done.returncode}: {done.stderr.decode()[-300:]}")


class Case(Protocol):
    unit: ClassVar[str]
    rounds: ClassVar[int]

    def costs(self, system: System) -> Costs:
        """Prepares a new server, and yields the cost of each round."""


@dataclass(frozen=True)
class Keys:
    """The data of a case: `index` runs once, and `fill` for each of `count` keys."""

    fill: str = ""
    count: int = 1
    index: str = ""

    def commands(self, system: System) -> Iterator[Pipeline]:
        rng = Random(1)
        return (each for key in range(system.scaled(self.count)) for each in expand(self.fill, key, 0, rng))

    def load(self, system: System) -> None:
        rest = self.commands(system)
        with connect(system.target.port) as wire:
            if self.index:
                check(wire(self.index))
            while batch := list(islice(rest, _FILLED_TOGETHER)):
                wire.socket.sendall(b"".join(each.data for each in batch))
                check(wire.replies(sum(each.count for each in batch)))
        if self.index:
            wait_until_indexed(system.target)


@dataclass(frozen=True)
class Requests:
    """The server's CPU time per request. A round has `count` of them, which take the keys in turn.

    Attributes:
        bystanders: the number of further clients, each of which sends a PING before each round.
        stand_in: the template and the keys for Redis, if it lacks the command.
    """

    template: str
    keys: Keys = Keys()
    count: int = 200
    clients: int = 50
    bystanders: int = 0
    stand_in: "Requests | None" = None
    unit: ClassVar = "µs"
    rounds: ClassVar = 3

    def costs(self, system: System) -> Costs:
        case = self.stand_in if self.stand_in and system.code is None else self
        requests = min(self.count, system.scaled(self.count))  # fewer keys must not be used more often
        width, keys, rng, sent = min(self.clients, requests), system.scaled(case.keys.count), Random(1), count()
        to_server = partial(connect, system.target.port)
        with ExitStack() as stack:
            clients = stack.enter_context(Clients(to_server, Request("", ""), replace(_SETUP, clients=width)))
            bystanders = [stack.enter_context(to_server()) for _ in range(system.scaled(self.bystanders))]
            case.keys.load(system)

            def turn() -> list[list[Pipeline]]:
                return [expand(case.template, number % keys, 0, rng) for number in islice(sent, width)]

            clients.run([turn()])  # the first request may import modules
            while True:
                turns = [turn() for _ in range(requests // width)]
                check([wire("PING") for wire in bystanders])
                before = system.cpu_us()
                clients.run(turns)
                yield (system.cpu_us() - before) / (len(turns) * width)


@dataclass(frozen=True)
class Transfer:
    """The CPU time per key of a tool and its server. Redis runs redis-cli --pipe, loads an RDB file, or saves one."""

    tool: Literal["pipe", "import", "restore", "export"]
    keys: Keys
    unit: ClassVar = "µs"
    rounds: ClassVar = 1

    def costs(self, system: System) -> Costs:
        port, keys = system.target.port, system.scaled(self.keys.count)
        run = self._prepare(system)
        before = system.cpu_us()
        run()
        cost_us = system.cpu_us() - before
        if (found := ask(port, "DBSIZE")) != keys:
            raise ServerError(f"the server has {found} keys instead of {keys}")
        yield cost_us / keys

    def _prepare(self, system: System) -> partial[object]:
        ask_server = partial(ask, system.target.port, timeout_s=_SLOW_COMMAND_S)
        if self.tool == "pipe":
            commands = b"".join(each.data for each in self.keys.commands(system))
            return partial(system.run_tool, "shell", "--pipe", stdin=commands)
        self.keys.load(system)
        file = str(system.directory / "export.rdb")
        export = partial(ask_server, "SAVE") if system.code is None else partial(system.run_tool, "export", file)
        if self.tool == "export":
            return export
        if system.code is None:
            export()
            return partial(_start_redis_from, system.directory / "redis/dump.rdb", system.directory / "second")
        if self.tool == "import":
            export()
        else:
            with archiving(system.target, system.directory, system.code) as archiver:
                file = str(archiver.path)
        ask_server("FLUSHALL")
        return partial(system.run_tool, self.tool, file)


def _start_redis_from(rdb: Path, directory: Path) -> None:
    """Starts and stops another Redis. It reads only an append-only file, which may be in the RDB format."""
    (directory / "redis").mkdir(parents=True)
    shutil.move(rdb, directory / "redis/appendonly.aof")
    with peers.start_redis(directory) as target:
        if not ask(target.port, "DBSIZE"):
            raise ServerError("Redis has not loaded its RDB file")


@dataclass(frozen=True)
class Memory:
    """The growth of the server's resident memory per key."""

    keys: Keys
    unit: ClassVar = "B"
    rounds: ClassVar = 1

    def costs(self, system: System) -> Costs:
        before = private_bytes(system.target)
        self.keys.load(system)
        yield max(1, private_bytes(system.target) - before) / system.scaled(self.keys.count)


class Shell:
    """The CPU time of one PING from the command line, which is nearly all that of the program's start."""

    unit: ClassVar = "ms"
    rounds: ClassVar = 3

    def costs(self, system: System) -> Costs:
        while True:
            before = system.cpu_us()
            system.run_tool("shell", "PING")
            yield (system.cpu_us() - before) / 1000


@dataclass(frozen=True)
class HeavyBench:
    """Compares Redis with one node of the version in `against`, if any, and of this version."""

    directory: Path
    against: Path | None
    scale: float
    problems: set[str] = field(default_factory=set)

    def table(self, cases: Mapping[str, Case]) -> Iterator[str]:
        """Yields the lines of a Markdown table as they are measured. Raises ServerError or PeerError."""
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # for the bystanders
        measurements = [(name, case.unit, partial(self._measure, case)) for name, case in cases.items()]
        return ratio_table(choose_rows(_SETUP, [1], self.against), measurements)

    def _measure(self, case: Case) -> Figures:
        rows = choose_rows(_SETUP, [1], self.against)
        codes = [None, *filter(None, [self.against]), peers.REPOSITORY]
        samples = {row.name: list[float]() for row in rows}
        with ExitStack() as stack:
            directory = Path(stack.enter_context(TemporaryDirectory(dir=self.directory)))
            bench, costs = stack.enter_context(CpuBench.started(directory, rows, _SETUP)), {}
            for row, code in zip(rows, codes, strict=True):
                system = System(bench.targets[row.name], directory / row.name, code, self.scale)
                costs[row.name] = stack.enter_context(closing(case.costs(system)))
            for number in range(1, case.rounds + 1):
                for row in in_order(rows, number):
                    samples[row.name].append(next(costs[row.name]))
            self.problems.update(bench.problems())
        return compared(list(samples.values()))
