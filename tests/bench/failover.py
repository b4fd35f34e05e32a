"""Compares how long writes pause when the leader of three nodes crashes or freezes.

Each sample has a new cluster, in which every system suspects a silent leader after `SUSPECT_MS`. The pause lasts from
the signal until a write succeeds. respkv's client sends one write to a follower, and waits. Those of etcd and Redis
must retry: through a follower, or at the master that a Sentinel names.
"""

import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from respkv.config import Config
from tests.bench import etcd, peers
from tests.bench.application_report import format_table
from tests.bench.processes import PeerError, running, wait_until_ready
from tests.bench.wire import HOST, ServerError, ask, ask_info, fields
from tests.support.cluster import free_ports

SUSPECT_MS = Config().election_timeout_ms
ATTEMPT_S = 0.1  # the timeout of the clients that retry
RETRY_S = 0.005
PAUSE_MAX_S = 30.0
EVENTS = {"The leader's process dies.": signal.SIGKILL, "Its machine freezes or fails.": signal.SIGSTOP}


class Subject(NamedTuple):
    leader_pid: int
    write: Callable[[], object]  # raises ServerError
    may_fail: bool = True


Start = Callable[[Path], AbstractContextManager[Subject]]


@contextmanager
def _start_respkv(directory: Path) -> Iterator[Subject]:
    with peers.start_respkv_cluster(directory, 1, "always") as target:
        yield Subject(target.processes[0], partial(ask, target.port + 1, "SET", "key", "value"), may_fail=False)


@contextmanager
def _start_etcd(tools: Path, directory: Path) -> Iterator[Subject]:
    with etcd.start_cluster(directory, tools, "follower", flags=[f"--election-timeout={SUSPECT_MS}"]) as target:
        yield Subject(target.processes[0], partial(etcd.put, target.port, ATTEMPT_S))


@contextmanager
def _start_redis(directory: Path) -> Iterator[Subject]:
    with peers.start_redis_replicated(directory) as target, ExitStack() as sentinels:
        first = free_ports(peers.NODES)
        waits = [_start_sentinel(sentinels, directory, first + i, target.port) for i in range(peers.NODES)]
        for wait in waits:
            wait()

        def write() -> None:
            _, port = ask(first, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "bench")
            ask(int(port), "SET", "key", "value", timeout_s=ATTEMPT_S)

        yield Subject(target.processes[0], write)


def _start_sentinel(servers: ExitStack, directory: Path, port: int, master: int) -> Callable[[], None]:
    """Returns a function that waits until the Sentinel knows the replicas and the other Sentinels."""
    file, log = directory / f"sentinel-{port}.conf", directory / f"sentinel-{port}.log"
    settings = [f"monitor bench {HOST} {master} 2", f"down-after-milliseconds bench {SUSPECT_MS}"]
    settings += ["failover-timeout bench 3000"]  # by default, a split vote is repeated only after six minutes
    file.write_text(f"port {port}\nbind {HOST}\n" + "".join(f"sentinel {line}\n" for line in settings))
    command = [peers.find_redis(), str(file), "--sentinel"]
    process = servers.enter_context(running(command, directory, log, signal.SIGKILL))

    def not_ready() -> str | None:
        known = fields(ask_info(port, "sentinel")["master0"])
        return None if (known["slaves"], known["sentinels"]) == ("2", "3") else "it has not met all servers"

    return partial(wait_until_ready, process, log, not_ready)


def choose_systems(tools: Path) -> dict[str, Start]:
    systems: dict[str, Start] = {"respkv": _start_respkv, "Redis with Sentinel": _start_redis}
    return systems | ({"etcd": partial(_start_etcd, tools)} if etcd.find_binary(tools) else {})


def _write_until_it_succeeds(subject: Subject) -> None:
    end = time.monotonic() + PAUSE_MAX_S
    while time.monotonic() < end:
        with suppress(ServerError) if subject.may_fail else ExitStack():
            subject.write()
            return
        time.sleep(RETRY_S)
    raise PeerError(f"no write has succeeded for {PAUSE_MAX_S:.0f} s")


def _pause_ms(subject: Subject, event: signal.Signals) -> float:
    load_ends_at = time.monotonic() + 0.5 + random.random()  # at any phase of the heartbeats
    while time.monotonic() < load_ends_at:
        _write_until_it_succeeds(subject)
        time.sleep(RETRY_S)
    os.kill(subject.leader_pid, event)
    failed_at = time.monotonic()
    try:
        _write_until_it_succeeds(subject)
        return 1000 * (time.monotonic() - failed_at)
    finally:
        if event == signal.SIGSTOP:
            os.kill(subject.leader_pid, signal.SIGKILL)


def measure(directory: Path, systems: dict[str, Start], rounds: int) -> str:
    """Returns a table of the median and the longest pause, in ms. The systems take turns."""
    lines = []
    for title, event in EVENTS.items():
        pauses: dict[str, list[float]] = {name: [] for name in systems}
        for _ in range(rounds):
            for name, start in systems.items():
                with TemporaryDirectory(dir=directory) as place, start(Path(place)) as subject:
                    pauses[name].append(_pause_ms(subject, event))
        lines.append([title, *(f"{median(each):,.0f} / {max(each):,.0f}" for each in pauses.values())])
    return format_table(["Event: median / longest pause, ms", *systems], lines)
