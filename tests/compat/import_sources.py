"""Runs real source servers for the import tests, and `respkv import` as a subprocess."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

import hiredis
import pytest

from respkv.admin.client import Address, parse_info
from respkv.admin.transfer.pipeline import Pipeline
from tests.support.cluster import ROOT, free_ports, wait_until

WAIT_S = 120
PROGRAMS = {
    "redis": "redis-server",
    "redis-8": str(ROOT / ".redis-8/bin/redis-server"),
    "valkey": str(ROOT / ".valkey/bin/valkey-server"),
}


class Connection(Pipeline):
    """Calling it sends one command and returns the raw reply; an error reply raises ClientError."""

    def __init__(self, port: int) -> None:
        super().__init__(Address("127.0.0.1", port))
        self.port = port
        self.url = f"127.0.0.1:{port}"

    def __call__(self, *command: Any) -> Any:
        return self.checked([command])[0]

    def info(self, section: str) -> dict[str, str]:
        return parse_info(self.text("INFO", section))


class Sources(ExitStack):
    """Starts servers and importers, and kills them on exit."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def __enter__(self) -> Self:
        return self

    def _start(self, command: Sequence[object], output: Any) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(list(map(str, command)), cwd=ROOT, stdout=output, stderr=output)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def server(self, *options: object, program: str = "redis") -> Connection:
        if not shutil.which(PROGRAMS[program]):
            pytest.skip(f"{program} is not installed; run .ci/redis")
        port, directory = free_ports(1), tempfile.mkdtemp(dir=self._directory)
        defaults = "--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", 0, "--dir", directory
        self._start([PROGRAMS[program], "--port", port, *defaults, *options], subprocess.DEVNULL)
        return self.enter_context(wait_until(lambda: Connection(port), "the server's listener", WAIT_S))

    def replica(self, master: Connection, program: str = "redis") -> Connection:
        """A replica of a standalone server or of one master of a cluster."""
        replica = self.server("--replicaof", "127.0.0.1", master.port, program=program)
        wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "a full sync", WAIT_S)
        return replica

    def sentinel(self, *lines: str, program: str = "redis", password: str = "") -> Connection:
        """A Sentinel whose configuration file has these lines."""
        if not shutil.which(PROGRAMS[program]):
            pytest.skip(f"{program} is not installed; run .ci/redis")
        port, file = free_ports(1), Path(tempfile.mkdtemp(dir=self._directory), "sentinel.conf")
        login = [f"requirepass {password}"] if password else []
        file.write_text("\n".join([f"port {port}", "bind 127.0.0.1", f"dir {file.parent}", *login, *lines, ""]))
        self._start([PROGRAMS[program], file, "--sentinel"], subprocess.DEVNULL)
        sentinel = self.enter_context(wait_until(lambda: Connection(port), "the Sentinel's listener", WAIT_S))
        if password:
            sentinel("AUTH", password)
        return sentinel

    def cluster(self, count: int, program: str = "redis") -> list[Connection]:
        """Masters with equal shares of the slots."""
        masters: list[Connection] = []
        for number in range(count):
            slots = number * 16384 // count, (number + 1) * 16384 // count - 1
            self.join(masters, slots, program)
        wait_for_cluster(masters)
        return masters

    def join(self, masters: list[Connection], slots: Sequence[int] = (), program: str = "redis") -> Connection:
        """Adds a master to the cluster and to the list."""
        bus = free_ports(1)
        options = "--cluster-enabled", "yes", "--cluster-port", bus, "--cluster-allow-replica-migration", "no"
        new = self.server(*options, "--cluster-node-timeout", 120_000, program=program)
        new("CLUSTER", "SET-CONFIG-EPOCH", len(masters) + 1)
        if slots:
            new("CLUSTER", "ADDSLOTSRANGE", *slots)
        for master in masters:
            master("CLUSTER", "MEET", "127.0.0.1", new.port, bus)
        masters.append(new)
        ids = [master.text("CLUSTER", "MYID") for master in masters]
        for master in masters:
            wait_until(lambda each=master: all(map(each.text("CLUSTER", "NODES").count, ids)), "all nodes", WAIT_S)
        return new

    def importer(self, source: str, target: str, *options: str) -> Importer:
        log = Path(tempfile.mkdtemp(dir=self._directory), "import.log")
        with log.open("wb") as output:
            command = [sys.executable, "-m", "respkv", "import", source, "--url", target, *options]
            return Importer(self._start(command, output), log)


class Importer:
    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def following(self) -> Self:
        """Waits until the snapshots are copied."""
        wait_until(lambda: "following" in self.output or self.process.poll() is not None, "the copy", WAIT_S)
        assert self.process.poll() is None, self.output
        return self

    @contextmanager
    def paused(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def ended(self, status: int = 0) -> str:
        assert self.process.wait(WAIT_S) == status, self.output
        return self.output

    def finish(self, status: int = 0) -> str:
        """Ends the import with Ctrl-C and returns its output."""
        self.process.send_signal(signal.SIGINT)
        return self.ended(status)


def compare(source: str, target: str) -> str:
    command = [sys.executable, "-m", "respkv", "compare", source, "--url", target]
    done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, timeout=WAIT_S, check=False)
    return done.stdout + done.stderr


def wait_for_cluster(masters: Sequence[Connection]) -> None:
    for master in masters:
        wait_until(lambda each=master: "cluster_state:ok" in each.text("CLUSTER", "INFO"), "all slots", WAIT_S)


def begin_migration(slot: int, old: Connection, new: Connection) -> None:
    wait_for_cluster([new])
    new("CLUSTER", "SETSLOT", slot, "IMPORTING", old("CLUSTER", "MYID"))
    old("CLUSTER", "SETSLOT", slot, "MIGRATING", new("CLUSTER", "MYID"))


def migrate_keys(slot: int, old: Connection, new: Connection, count: int) -> bool:
    """Moves up to `count` keys of the slot; returns whether there were any."""
    keys = old("CLUSTER", "GETKEYSINSLOT", slot, count)
    if keys:
        old("MIGRATE", "127.0.0.1", new.port, "", 0, WAIT_S * 1000, "REPLACE", "KEYS", *keys)
    return bool(keys)


def end_migration(slot: int, old: Connection, new: Connection, masters: Sequence[Connection]) -> None:
    while migrate_keys(slot, old, new, 100):
        pass
    new("CLUSTER", "SETSLOT", slot, "NODE", new("CLUSTER", "MYID"))
    new("CLUSTER", "BUMPEPOCH")
    for master in masters:
        master("CLUSTER", "SETSLOT", slot, "NODE", new("CLUSTER", "MYID"))


def is_error(reply: Any) -> bool:
    return isinstance(reply, hiredis.ReplyError)
