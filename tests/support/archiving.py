"""Runs archivers against real nodes, injects faults into their destination, and reads what can be restored."""

from __future__ import annotations

import itertools
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import respkv.commands  # noqa: F401 - fills the table
from respkv.admin.backup.archiver import Archiver
from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.destination import Destination, DestinationError, Refused
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import Archive, ArchiveError
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.run import Schedule
from respkv.admin.client import Address, parse_info
from respkv.admin.transfer.dumping import live_keys
from respkv.keyspace import rdb
from respkv.shard.state.machine import Machine
from tests.support.cluster import ROOT, STOP_S, NodeProcess, environment, wait_until

QUICK = Schedule(interval_s=0.1, stop_s=3)
_numbers = itertools.count()


def now_us() -> int:
    return time.time_ns() // 1000


def periods(destination: Destination) -> list[Period]:
    try:
        return Catalog.read(Archive(destination)).periods()
    except (ArchiveError, DestinationError):  # it is not created yet, or the archiver has merged the listed objects
        return []


def wait_restorable(destination: Destination, check: Callable[[], None] = lambda: None) -> list[Period]:
    """Waits until the present moment can be restored, and returns the periods. `check` raises if that is in vain."""
    time_us = now_us()

    def covering() -> list[Period]:
        check()
        found = periods(destination)
        return found if found and found[-1].until_us > time_us else []

    return wait_until(covering, "the present can be restored")


def restored(destination: Destination, period: Period, time_us: int | None = None) -> dict[bytes, Any]:
    """Returns the keys and values as of a time, by default the end of `period`."""
    with tempfile.TemporaryDirectory() as directory:
        replay = Replay(Archive(destination), period, time_us or period.until_us, Path(directory))
        replay.fetch()
        keys = [key for _, engine in replay.shards() for key in live_keys(Machine(engine).db, 0)]
    found = {key.name: rdb.load(key.payload, 1 << 30).content for key in keys}
    assert len(found) == len(keys), "a key is on two shards"
    return found


def write(node: NodeProcess, count: int = 10, value: bytes = b"value") -> dict[bytes, bytes]:
    """Writes and returns `count` new keys."""
    data = {b"key %d" % next(_numbers): value for _ in range(count)}
    for key in data:
        wait_until(lambda key=key: node.call("SET", key, value), "the key is written")
    return data


def backup_field(node: NodeProcess, name: str) -> str | None:
    return parse_info(node.call("INFO", "persistence").decode()).get(f"backup_{name}")


class FaultyDirectory(DirectoryDestination):
    """Calls `before_create` with the name of each new object. That may raise `DestinationError` or block."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, creates=True)
        self.root = root
        self.refuses_deletes = False
        self._fault: Callable[[str], object] | None = None

    def delete(self, name: str) -> None:
        if self.refuses_deletes:
            raise Refused(f"cannot delete {name}: AccessDenied")
        super().delete(name)

    def create(self, name: str, data: bytes) -> None:
        if (fault := self._fault) is not None:
            fault(name)
        super().create(name, data)

    @contextmanager
    def failing(self, before_create: Callable[[str], object]) -> Iterator[None]:
        self._fault = before_create
        try:
            yield
        finally:
            self._fault = None


def no_space(name: str) -> None:
    raise DestinationError(f"cannot write {name}: No space left on device")


class RunningArchiver:
    """An archiver in a thread of the test. `outcome` is that of `Archiver.run`."""

    def __init__(self, destination: Destination, outcome: Future[None]) -> None:
        self.destination = destination
        self.outcome = outcome

    def check_running(self) -> None:
        assert not self.outcome.done(), repr(self.outcome.exception())

    def wait(self) -> list[Period]:
        return wait_restorable(self.destination, self.check_running)

    def assert_holds(self, data: Mapping[bytes, bytes], *, gaps: int = 0) -> list[Period]:
        """Waits until the present can be restored, and compares it with `data`."""
        found = self.wait()
        assert len(found) == 1 + gaps
        assert restored(self.destination, found[-1]) == data
        return found


@contextmanager
def archiving(
    destination: Destination, first: NodeProcess | Address, schedule: Schedule = QUICK
) -> Iterator[RunningArchiver]:
    address = first if isinstance(first, Address) else Address(first.host, first.port)
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        try:
            yield RunningArchiver(destination, pool.submit(Archiver(destination, address, schedule, stop).run))
        finally:
            stop.set()


class ArchiverProcess:
    """`respkv backup run DESTINATION FLAGS`, which logs to `log_file`. `variables` are added to its environment.

    `root` is the source tree to run.
    """

    def __init__(
        self, destination: str, log_file: Path, *flags: str, variables: Mapping[str, str] = {}, root: Path = ROOT
    ) -> None:
        self._root = root
        self._command = [sys.executable, "-m", "respkv", "backup", "run", destination, *flags]
        self._environment = environment({}) | dict(variables)
        self._log_file = log_file
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def start(self, node: NodeProcess | str) -> None:
        url = node if isinstance(node, str) else f"redis://{node.host}:{node.port}"
        with self._log_file.open("ab") as log:
            self._process = subprocess.Popen(
                [*self._command, "--url", url],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._root,
                env=self._environment,
            )

    def log(self) -> str:
        return self._log_file.read_text()

    def check_running(self) -> None:
        assert self._process is not None
        assert self._process.poll() is None, self.log()[-3000:]

    def exit_status(self) -> int:
        assert self._process is not None
        return self._process.wait(STOP_S)

    def signal(self, number: int) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        if self._process is not None:
            self.signal(signal.SIGKILL)
            self.exit_status()
