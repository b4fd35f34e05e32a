"""Measures what blocked workers cost while they are idle, and for each job."""

import selectors
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import hiredis

from tests.bench.peers import Target, start_respkv_cluster, start_respkv_single
from tests.bench.processes import cpu_seconds
from tests.bench.wire import HOST, ServerError, log_entries

QUEUES = ("queue:critical", "queue:default", "queue:low")  # one on each of three shards
IDLE_WORKERS = 200
JOB_WORKERS = 500
JOB_INTERVAL_S = 0.05
TIMEOUT_S = 30.0
HEADINGS = ("Nodes", "Shards", f"{IDLE_WORKERS} idle workers", "A job in queue 1", "In queue 2", "In queue 3")


class Cost(NamedTuple):
    wall_s: float
    cpu_s: float
    entries: int


class Workers:
    """Connections that each repeat BRPOP. `stack` closes them."""

    def __init__(self, stack: ExitStack, timeout_s: int) -> None:
        self.jobs = 0
        self._stack = stack
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._command = hiredis.pack_command(("BRPOP", *QUEUES, timeout_s))

    def add(self, port: int) -> None:
        sock = self._stack.enter_context(socket.create_connection((HOST, port), TIMEOUT_S))
        self._selector.register(sock, selectors.EVENT_READ, (sock, hiredis.Reader()))
        sock.sendall(self._command)

    def run(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left_s := end - time.monotonic()) > 0:
            for ready, _ in self._selector.select(left_s):
                sock, reader = ready.data
                reader.feed(data := sock.recv(4096))
                reply = reader.gets()
                if not data or isinstance(reply, Exception):
                    raise ServerError(f"BRPOP failed: {reply or 'the connection was closed'}")
                if reply is not False:
                    self.jobs += reply is not None
                    sock.sendall(self._command)


@contextmanager
def _blocked(ports: range, count: int, timeout_s: int) -> Iterator[Workers]:
    """Starts workers at even intervals over one second."""
    with ExitStack() as stack:
        workers, began = Workers(stack, timeout_s), time.monotonic()
        for number in range(count):
            workers.run(began + number / count - time.monotonic())
            workers.add(ports[number % len(ports)])
        workers.run(2)
        yield workers


def _cost(target: Target, work: Callable[[], None]) -> Cost:
    first, began, cpu_s = log_entries(target.port), time.monotonic(), cpu_seconds(target.processes)
    work()
    return Cost(time.monotonic() - began, cpu_seconds(target.processes) - cpu_s, log_entries(target.port) - first)


def _push_jobs(port: int, workers: Workers, queue: str, count: int) -> None:
    with socket.create_connection((HOST, port), TIMEOUT_S) as sock, sock.makefile("rb") as replies:
        for _ in range(count):
            taken, deadline = workers.jobs, time.monotonic() + TIMEOUT_S
            sock.sendall(hiredis.pack_command(("LPUSH", queue, "job")))
            if (reply := replies.readline()) != b":1\r\n":
                raise ServerError(f"LPUSH replied {reply!r}")
            while workers.jobs == taken:
                if time.monotonic() > deadline:
                    raise ServerError(f"no worker took a job within {TIMEOUT_S:.0f} s")
                workers.run(JOB_INTERVAL_S)


def measure(directory: Path, code: Path, nodes: int, shards: int, seconds: float) -> list[str]:
    """Returns one row for `HEADINGS`. Raises PeerError and ServerError."""
    start = start_respkv_single if nodes == 1 else start_respkv_cluster
    row, jobs = [str(nodes), str(shards)], max(1, round(seconds / JOB_INTERVAL_S))
    directory.mkdir()
    with start(directory, shards, "always", code) as target:
        ports = range(target.port, target.port + nodes)
        with _blocked(ports, IDLE_WORKERS, timeout_s=1) as workers:
            idle = _cost(target, partial(workers.run, seconds))
        row.append(f"{idle.cpu_s / idle.wall_s:.1%} of a core, {idle.entries / idle.wall_s:.0f} entries/s")
        with _blocked(ports, JOB_WORKERS, timeout_s=0) as workers:
            rest = _cost(target, partial(workers.run, seconds))
            for queue in QUEUES:
                cost = _cost(target, partial(_push_jobs, target.port, workers, queue, jobs))
                cpu_s = cost.cpu_s - rest.cpu_s / rest.wall_s * cost.wall_s
                row.append(f"{1000 * cpu_s / jobs:.1f} ms, {cost.entries / jobs:.1f} entries")
    return row
