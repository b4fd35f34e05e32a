"""Measures the cost of the requests in `tests.bench.request_table`: in server CPU time, or in bytecode instructions.

The clients act in *turns*: each sends one request for a key of its own, and then all read their replies. load.c cannot
pipeline different commands, and the client's speed hardly matters to the server's CPU time, so they are Python's.
"""

import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from math import ceil
from pathlib import Path
from random import Random
from statistics import geometric_mean, median

from tests.bench import peers
from tests.bench.peers import Target
from tests.bench.plan import CREATE_USER, Profile, Row, in_order
from tests.bench.processes import cpu_seconds
from tests.bench.request_table import SCRIPTS, Pipeline, Request, expand
from tests.bench.wire import HOST, ServerError, check
from tests.support.wire import Wire

TIMEOUT_S = 60.0

Turn = list[list[Pipeline]]  # the request of each client
Figures = list[tuple[float, float]]  # each system's cost, and its ratio to the first system's


@dataclass(frozen=True)
class Setup:
    """What all requests of a run share. With `follower`, the clients use the second of three nodes."""

    profile: Profile
    follower: bool = False
    clients: int = 50
    keys: int = 500


class Traffic:
    """Generates the turns of one request. They are the same in every run, and visit all keys equally often."""

    def __init__(self, request: Request, setup: Setup) -> None:
        self._request, self._clients, self._rng = request, setup.clients, Random(1)
        self._keys = self._rng.sample(range(setup.keys), setup.keys)
        self._sent = 0

    def preparation(self) -> list[Turn]:
        """Returns turns that fill every key, and then send the request for it to warm the caches."""
        fills = [expand(self._request.fill, key, 0, self._rng) for key in self._keys]
        turns = [fills[start : start + self._clients] for start in range(0, len(fills), self._clients)]
        return turns + self.turns(ceil(len(self._keys) / self._clients))

    def turns(self, count: int) -> list[Turn]:
        return [[self._next_request() for _ in range(self._clients)] for _ in range(count)]

    def _next_request(self) -> list[Pipeline]:
        passes, position = divmod(self._sent, len(self._keys))
        self._sent += 1
        return expand(self._request.template, self._keys[position], passes + 1, self._rng)


class Clients(AbstractContextManager["Clients"]):
    """The connections of one request to one server. Their methods raise ServerError for an error reply."""

    def __init__(self, connect: Callable[[], Wire], request: Request, setup: Setup) -> None:
        self._connect, self._setup, self._reconnects = connect, setup, request.reconnects
        self._wires: list[Wire] = []
        with connect() as wire:
            scripts = [["SCRIPT", "LOAD", script] for script in SCRIPTS.values()]
            check(wire.pipeline("FLUSHALL", f"{CREATE_USER} &app:*", *scripts))
        self._open()

    def __exit__(self, *_error: object) -> None:
        self._close()

    def run(self, turns: Sequence[Turn]) -> None:
        for turn in turns:
            if self._reconnects:
                self._close()
                self._open()
            for pipelines in zip(*turn, strict=True):
                for wire, pipeline in zip(self._wires, pipelines, strict=False):
                    if pipeline.count:
                        wire.socket.sendall(pipeline.data)
                for wire, pipeline in zip(self._wires, pipelines, strict=False):
                    check(wire.replies(pipeline.count))

    def _open(self) -> None:
        self._wires = [self._connect() for _ in range(self._setup.clients)]
        for command in self._setup.profile.setup:
            for wire in self._wires:
                wire.send(command)
            check([wire.reply() for wire in self._wires])

    def _close(self) -> None:
        for wire in self._wires:
            wire.socket.close()


def choose_rows(setup: Setup, shards: Sequence[int], against: Path | None) -> list[Row]:
    """Returns Redis, and then for each number of shards the version in `against`, if any, and this version."""
    if setup.follower:
        redis, respkv = peers.start_redis_replicated, partial(peers.start_respkv_at, node=1)
    else:
        redis, respkv = peers.start_redis, peers.start_respkv_single
    redis, respkv = (partial(start, tls=setup.profile.tls) for start in (redis, respkv))
    versions = ({"other": against} if against else {}) | {"respkv": peers.REPOSITORY}
    return [Row("redis", "Redis", redis)] + [
        Row(f"{name}-{count}", f"{name}, {shard_title(count)}", partial(respkv, shards=count, code=code))
        for count in shards
        for name, code in versions.items()
    ]


def shard_title(count: int) -> str:
    return "1 shard" if count == 1 else f"{count} shards"


def connect(port: int, tls: ssl.SSLContext | None = None) -> Wire:
    sock = socket.create_connection((HOST, port), TIMEOUT_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return Wire(tls.wrap_socket(sock) if tls else sock)


@dataclass(frozen=True)
class CpuBench:
    """Running systems, by row. The first row is the one with which the others are compared."""

    rows: Sequence[Row]
    targets: dict[str, Target]
    setup: Setup

    @classmethod
    @contextmanager
    def started(cls, directory: Path, rows: Sequence[Row], setup: Setup) -> Iterator["CpuBench"]:
        with ExitStack() as servers:
            targets = {}
            for row in rows:
                (directory / row.name).mkdir()
                targets[row.name] = servers.enter_context(row.start(directory / row.name))
            yield cls(rows, targets, setup)

    def measure(self, request: Request, rounds: int, turns: int) -> Figures:
        """Returns for each row the medians of its CPU time per request, in µs, and of its ratio to the first row's."""
        traffic, samples = Traffic(request, self.setup), {row.name: list[float]() for row in self.rows}
        with ExitStack() as stack:
            clients = {name: stack.enter_context(self._clients(name, request)) for name in samples}
            preparation = traffic.preparation()
            for each in clients.values():
                each.run(preparation)
            for number in range(1, rounds + 1):
                load = traffic.turns(turns)
                for row in in_order(self.rows, number):
                    processes = self.targets[row.name].processes
                    before = cpu_seconds(processes)
                    clients[row.name].run(load)
                    samples[row.name].append((cpu_seconds(processes) - before) * 1e6 / (turns * self.setup.clients))
        return compared(list(samples.values()))

    def table(self, requests: Sequence[Request], rounds: int, turns: int) -> Iterator[str]:
        """Yields the lines of a Markdown table as they are measured. Raises ServerError."""
        return ratio_table(
            self.rows, [(each.name, "µs", partial(self.measure, each, rounds, turns)) for each in requests]
        )

    def problems(self) -> set[str]:
        return {f"{name}: {problem}" for name, target in self.targets.items() for problem in target.problems()}

    def _clients(self, name: str, request: Request) -> Clients:
        target, tls = self.targets[name], None
        if self.setup.profile.tls:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE  # the benchmark has just issued the certificate
        return Clients(partial(connect, target.tls_port if tls else target.port, tls), request, self.setup)


def compared(samples: Sequence[Sequence[float]]) -> Figures:
    """Returns the medians of the rounds, given each system's cost in each round."""
    return [(median(own), median(a / b for a, b in zip(own, samples[0], strict=True))) for own in samples]


def ratio_table(rows: Sequence[Row], measurements: Sequence[tuple[str, str, Callable[[], Figures]]]) -> Iterator[str]:
    """Yields a Markdown table line by line. A measurement has a name, a unit and a function. Raises ServerError."""
    yield from header([row.title for row in rows])
    ratios = []
    for name, unit, measure in measurements:
        try:
            (base, _), *others = measure()
        except (ServerError, OSError, EOFError) as error:
            raise ServerError(f"{name}: {error}") from error
        ratios.append([ratio for _, ratio in others])
        cells = [f"{ratio:.1f} ({_rounded(cost)} {unit})" for cost, ratio in others]
        yield line(name, [f"{_rounded(base)} {unit}", *cells])
    columns = list(zip(*ratios, strict=True))
    yield line("Geometric mean", ["", *(f"{geometric_mean(column):.2f}" for column in columns)])
    yield line("Highest", ["", *(f"{max(column):.1f}" for column in columns)])


def _rounded(cost: float) -> str:
    return f"{cost:.1f}" if cost < 10 else f"{cost:.0f}"


def header(columns: Sequence[str]) -> list[str]:
    return [line("Request", columns), line("---", ["---"] * len(columns))]


def line(name: str, cells: Sequence[str]) -> str:
    return f"| {name:24} | {' | '.join(f'{cell:>16}' for cell in cells)} |"
