"""Overloads three nodes with clients that time out and reconnect, and measures what other clients notice.

A *bystander* is a client that sends an occasional GET or SET. docs/internals/benchmarks.md defines the columns.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

import hiredis
import uvloop

from tests.bench.peers import NODES, start_respkv_cluster
from tests.bench.wire import HOST, READ_BYTES, Command, ServerError, ask, fields, fill_keys, pipeline

TIMEOUT_S = 2.0
BACKOFF_S = 0.1
BYSTANDER_PAUSE_S = 0.02
CAPACITY_S = 2.0
OVERLOAD_FACTOR = 3
CLIENTS_MAX = 2000
RECOVERED_S = 0.2
RECOVERY_S_MAX = 30.0
HEADER = (
    "| Load | Clients | Capacity, requests/s | Useful work | Bystanders' p99, ms | Their failures | Elections "
    "| Recovery, s |\n| --- |" + " ---: |" * 7
)


class Request(NamedTuple):
    """Commands that are sent together."""

    data: bytes
    replies: int


def request_of(*commands: Command) -> Request:
    return Request(b"".join(hiredis.pack_command(tuple(each)) for each in commands), len(commands))


@dataclass(frozen=True)
class Row:
    """`capacity_clients` saturate the cluster. Unless `clients` is set, it follows from the capacity.

    Each new connection first sends `greeting`, and awaits its replies.
    """

    title: str
    request: Request
    capacity_clients: int = 1
    clients: int = 0
    greeting: Request | None = None


ROWS = {
    "zrange": Row("`ZRANGE` of 10,000 members", request_of(("ZRANGE", "scores", 0, -1, "WITHSCORES"))),
    "hgetall": Row("`HGETALL` of 10,000 fields", request_of(("HGETALL", "table"))),
    "keys": Row("`KEYS` among 40,000", request_of(("KEYS", "missing*"))),
    "script": Row(
        "A script of 1,000 calls",
        request_of(("EVAL", "for _ = 1, ARGV[1] do redis.call('INCR', KEYS[1]) end", 1, "counter", 1000)),
    ),
    "lrem": Row("`LREM` among 50,000 elements", request_of(("RPUSH", "jobs", "last"), ("LREM", "jobs", 0, "last"))),
    "transaction": Row("A transaction of 500 `INCR`s", request_of(["MULTI"], *[("INCR", "counter")] * 500, ["EXEC"])),
    "pipeline": Row("A pipeline of 500 `INCR`s", request_of(*[("INCR", "counter")] * 500), capacity_clients=4),
    "login": Row(
        "The same after a login",
        request_of(*[("INCR", "counter")] * 500),
        capacity_clients=4,
        greeting=request_of(("HELLO", 2, "AUTH", "default", "any"), ("CLIENT", "SETINFO", "lib-name", "bench")),
    ),
    "spread": Row(
        "A pipeline of `INCR`s on 500 keys",
        request_of(*[("INCR", f"counter:{i}") for i in range(500)]),
        capacity_clients=4,
    ),
    "short": Row(
        "A pipeline of 60 `INCR`s", request_of(*[("INCR", "counter")] * 60), capacity_clients=30, clients=4000
    ),
    "scripts": Row(
        "A pipeline of 100 short scripts",
        request_of(*[("EVAL", "return redis.call('INCR', KEYS[1])", 1, "counter")] * 100),
        capacity_clients=4,
    ),
    "clients": Row("`INCR` from many clients", request_of(("INCR", "counter")), capacity_clients=50, clients=5000),
}
READ, WRITE = request_of(("GET", "bystander")), request_of(("SET", "bystander", "value"))
PROBE = request_of(("INCR", "counter"), ("INCR", "counter:0"))


class Outcome(NamedTuple):
    is_ok: bool
    seconds: float


class Client:
    """Connects on demand, and closes its connection when a request times out."""

    def __init__(self, port: int, greeting: Request | None = None) -> None:
        self._port = port
        self._greeting = greeting
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def run(self, requests: Sequence[Request], seconds: float, pause_s: float = 0.0) -> list[Outcome]:
        """Sends `requests` in rotation for `seconds`, but at least one."""
        outcomes, ends_at = [], time.monotonic() + seconds
        for request in cycle(requests):
            sent_at = time.monotonic()
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    is_ok = await self._exchange(request)
            except OSError:  # includes the timeout
                is_ok = False
                self._close()
            outcomes.append(Outcome(is_ok, time.monotonic() - sent_at))
            await asyncio.sleep(pause_s if is_ok else BACKOFF_S)
            if time.monotonic() >= ends_at:
                break
        self._close()
        return outcomes

    async def _exchange(self, request: Request) -> bool:
        if self._streams is None:
            self._streams = await asyncio.open_connection(HOST, self._port)
            if self._greeting is not None and not await self._exchange(self._greeting):
                raise ServerError("the login has failed")
        reader, writer = self._streams
        writer.write(request.data)
        parser, replies = hiredis.Reader(), []
        while len(replies) < request.replies:
            if (reply := parser.gets()) is not False:
                replies.append(reply)
            elif reader.at_eof():
                raise ConnectionResetError
            else:
                parser.feed(await reader.read(READ_BYTES))
        return not any(isinstance(each, hiredis.ReplyError) for each in replies)

    def _close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


async def _run_clients(
    ports: Sequence[int],
    count: int,
    requests: Sequence[Request],
    seconds: float,
    pause_s: float = 0.0,
    greeting: Request | None = None,
) -> list[Outcome]:
    runs = [Client(ports[i % len(ports)], greeting).run(requests, seconds, pause_s) for i in range(count)]
    return [outcome for outcomes in await asyncio.gather(*runs) for outcome in outcomes]


async def _successes_per_s(ports: Sequence[int], count: int, row: Row, seconds: float) -> float:
    began_at = time.monotonic()
    outcomes = await _run_clients(ports, count, [row.request], seconds, greeting=row.greeting)
    return sum(each.is_ok for each in outcomes) / (time.monotonic() - began_at)


async def _recovery_s(ports: Sequence[int]) -> float:
    """Returns the time until each node promptly writes the keys that most loads write."""
    began_at = time.monotonic()
    while (waited_s := time.monotonic() - began_at) < RECOVERY_S_MAX:
        if all(each.is_ok and each.seconds < RECOVERED_S for each in await _run_clients(ports, len(ports), [PROBE], 0)):
            return waited_s
    return RECOVERY_S_MAX


def bystander_cells(outcomes: Sequence[Outcome]) -> list[str]:
    """Returns the p99, in which a failure counts as a timeout, and the share of failures."""
    seconds = sorted(each.seconds if each.is_ok else TIMEOUT_S for each in outcomes)
    failures = sum(not each.is_ok for each in outcomes)
    return [f"{seconds[int(0.99 * len(seconds))] * 1000:,.0f}", f"{failures / len(outcomes):.1%}"]


def _sum_of_terms(port: int) -> int:
    lines = str(ask(port, "INFO", "raft", timeout_s=120)).splitlines()  # the node may not have recovered
    return sum(int(fields(line).get("term", 0)) for line in lines)


def _run_bystanders(ports: Sequence[int], seconds: float) -> list[Outcome]:
    return uvloop.run(_run_clients(ports, len(ports), [READ, WRITE], seconds, BYSTANDER_PAUSE_S))


def _cells(ports: Sequence[int], row: Row, seconds: float) -> list[str]:
    capacity = uvloop.run(_successes_per_s(ports[:1], row.capacity_clients, row, CAPACITY_S))
    if not capacity:
        raise ServerError(f"{row.title} fails even without overload")
    clients = row.clients or min(CLIENTS_MAX, round(OVERLOAD_FACTOR * TIMEOUT_S * capacity))
    terms = max(map(_sum_of_terms, ports))
    with ProcessPoolExecutor(1) as pool:  # or the bystanders would also wait for the load's event loop
        bystanders = pool.submit(_run_bystanders, ports, seconds)
        rate = uvloop.run(_successes_per_s(ports, clients, row, seconds))
        recovery_s = uvloop.run(_recovery_s(ports))
    elections = max(map(_sum_of_terms, ports)) - terms
    load = [row.title, f"{clients:,}", f"{capacity:,.0f}", f"{rate / capacity:.2f}"]
    return [*load, *bystander_cells(bystanders.result()), str(elections), f"{recovery_s:.1f}"]


def _big_keys() -> Iterator[Command]:
    for first in range(0, 10_000, 100):
        yield "ZADD", "scores", *(word for i in range(first, first + 100) for word in (i / 8, f"player:{i}"))
        yield "HSET", "table", *(word for i in range(first, first + 100) for word in (f"field:{i}", i))
    for first in range(0, 50_000, 100):
        yield "RPUSH", "jobs", *(f"{i:064}" for i in range(first, first + 100))


def measure(directory: Path, row: Row, *, shards: int, seconds: float, code: Path) -> str:
    """Measures `row` on a new cluster of the checkout `code`, and returns its line of the table."""
    with start_respkv_cluster(directory, shards, "always", code) as target:
        fill_keys(target.port, range(40_000), 1)
        pipeline(target.port, _big_keys())
        cells = _cells(range(target.port, target.port + NODES), row, seconds)
    return f"| {' | '.join(cells)} |"
