"""Runs Redis's Tcl test suite against respkv: `python -m tests.compat.suites.tcl --checkout DIRECTORY [FILE ...]`.

This repository contains no Redis code. DIRECTORY holds a checkout of tag 7.0.15, whose harness runs in external mode as
set up by `external.tcl`. Each file gets a fresh respkv. With `--nodes 3` that is the standalone view of a three-node
cluster with the default single shard, and the tests connect to a follower. `--own-servers` also runs the tests that
Redis skips in external mode, each block on a fresh server with the settings it requests.

A test that hangs is disconnected and fails. If that does not help, the file resumes after that test with a new client.
Requires tclsh and, for some files, redis-cli.
"""

from __future__ import annotations

import argparse
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from respkv.admin.client import Address, Client, ClientError, parse_info
from respkv.config.tree import options
from tests.compat.suites.report import Outcome, missing, save, scripts, show
from tests.support.cluster import NodeProcess, running_cluster, running_redis

FILES = [
    "unit/type/string", "unit/type/incr", "unit/type/list", "unit/type/list-2", "unit/type/list-3", "unit/type/hash",
    "unit/type/set", "unit/type/zset", "unit/type/stream", "unit/type/stream-cgroups", "unit/keyspace", "unit/scan",
    "unit/expire", "unit/protocol", "unit/info", "unit/info-command", "unit/multi", "unit/auth", "unit/acl",
    "unit/acl-v2", "unit/querybuf", "unit/limits", "unit/introspection", "unit/introspection-2", "unit/slowlog",
    "unit/latency-monitor", "unit/quit", "unit/other", "unit/dump", "unit/tracking", "unit/pause", "unit/pubsub",
    "unit/pubsubshard", "unit/bitops", "unit/bitfield", "unit/geo", "unit/hyperloglog", "unit/sort", "unit/lazyfree",
    "unit/scripting", "unit/functions", "unit/violations", "integration/redis-cli",
]  # fmt: skip
# Tests of Redis's own replication stream, its files, and its developer commands.
DENIED_TAGS = "-needs:repl -needs:save"
# The tests send thousands of sequential writes and do not test syncing, so fsync is off. They also use DEBUG.
FAST = {"APPENDFSYNC": "no", "ENABLE_DEBUG_COMMAND": "yes"}
# Leaders must not move, so that commands sent to a follower are always forwarded.
STAY = {"CLUSTER_FOLLOW_CLIENTS": "no"}
TOOLS = ("redis-cli", "redis-server", "redis-benchmark")
DRIVER = Path(__file__).with_name("external.tcl")
HANG_S = 120.0
ALIVE_S = 5.0  # a test that sends many commands within this time is not hanging,
ALIVE_COMMANDS = 50
LONGEST_S = 1200.0  # up to this overall limit
RESUMES_MAX = 20


class Ended(Exception):
    """The Tcl client exited or hangs permanently."""


@dataclass
class TclClient:
    """One Tcl process that runs test files and reports their progress."""

    process: subprocess.Popen[bytes]
    connection: socket.socket
    buffer: bytes = b""

    def send_message(self, payload: str) -> None:
        self.connection.sendall(f"{len(payload)}\n{payload}".encode())

    def message(self, timeout_s: float) -> tuple[str, str]:
        """Returns the next status and its data. Raises TimeoutError or Ended."""
        self.connection.settimeout(timeout_s)
        while b"\n" not in self.buffer:
            self._receive()
        line, _, self.buffer = self.buffer.partition(b"\n")
        status, size, _ = line.split()
        while len(self.buffer) < int(size):
            self._receive()
        data, self.buffer = self.buffer[: int(size)], self.buffer[int(size) :]
        return status.decode(), data.decode(errors="replace")

    def _receive(self) -> None:
        try:
            data = self.connection.recv(1 << 16)
        except ConnectionError:
            data = b""
        if not data:
            raise Ended
        self.buffer += data

    def close(self) -> None:
        self.connection.close()
        self.process.kill()
        self.process.wait(10)


@contextmanager
def harness(checkout: Path) -> Iterator[Path]:
    """Yields the harness's working directory: a copy of `tests`, and Redis's programs in `src`."""
    with tempfile.TemporaryDirectory(prefix="respkv-tcl-") as name:
        directory = Path(name)
        shutil.copytree(checkout / "tests", directory / "tests", symlinks=True)
        (directory / "tests" / "tmp").mkdir(exist_ok=True)
        (directory / "src").mkdir()
        for tool in TOOLS:
            if found := shutil.which(tool):
                (directory / "src" / tool).symlink_to(found)
        yield directory


@contextmanager
def running_client(directory: Path, ports: list[int], leave_out: list[str], options: list[str]) -> Iterator[TclClient]:
    """Starts a Tcl client.

    `ports` lists the server under test, then the other nodes of its cluster. `options` is "shared" or "own", followed
    by further harness options.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        skips = directory / "skip.txt"
        skips.write_text("\n".join(leave_out))
        runner, tested = str(listener.getsockname()[1]), ",".join(map(str, ports))
        command = ["tclsh", str(DRIVER), runner, tested, str(skips), *options, "--tags", DENIED_TAGS]
        process = subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        listener.settimeout(20)
        connection, _ = listener.accept()
    with closing(TclClient(process, connection)) as client:
        yield client


class OwnServers:
    """Starts the dedicated servers that tests request, with those of their settings that respkv supports."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._running: dict[int, ExitStack] = {}

    @property
    def ports(self) -> list[int]:
        return list(self._running)

    def start(self, settings: str) -> int:
        """Starts a server and returns its port. `settings` has alternating names and values, one per line."""
        words = settings.split("\n") if settings else []
        asked = dict(zip(words[::2], words[1::2], strict=True))
        if "aclfile" in asked:
            asked["aclfile"] = str(self.directory / asked.get("dir", "") / asked["aclfile"])
        ours = set(options()) - {"dir", "port", "bind"}
        kept = {name: value for name, value in asked.items() if name in ours}
        with ExitStack() as stack:
            place = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="respkv-own-")))
            variables = {options()[name].variable.removeprefix("RESPKV_"): value for name, value in kept.items()}
            cluster = stack.enter_context(running_cluster(place, nodes=1, shards=1, **FAST | variables))
            self._running[cluster.port] = stack.pop_all()
            return cluster.port

    def stop(self, port: int) -> None:
        self._running.pop(port).close()

    def close(self) -> None:
        for port in self.ports:
            self.stop(port)


@dataclass
class FileRun:
    """Runs the tests of one file, starting new Tcl clients as needed."""

    directory: Path
    path: str
    ports: list[int]  # the server under test, then the other nodes of its cluster
    known: frozenset[str]
    options: list[str]
    verbose: bool
    outcomes: list[Outcome] = field(default_factory=list)
    seen: list[str] = field(default_factory=list)  # finished tests
    current: str = ""

    def run(self) -> list[Outcome]:
        for _ in range(RESUMES_MAX):
            with (
                running_client(self.directory, self.ports, self.seen, self.options) as client,
                closing(OwnServers(self.directory)) as servers,
            ):
                client.send_message(f"run {self.path}")
                try:
                    self._follow(client, servers)
                    return self.outcomes
                except (Ended, TimeoutError) as error:
                    reason = "the test's process ended" if isinstance(error, Ended) else "hangs"
                    if not self.current:
                        self._add("(between tests)", "failed", reason)
                        return self.outcomes
                    self._add(self.current, "failed", reason)
        return self.outcomes

    def _message(self, client: TclClient, servers: OwnServers) -> tuple[str, str]:
        """Returns the next message. Raises TimeoutError if the test hangs."""
        deadline = time.monotonic() + LONGEST_S
        while True:
            try:
                return client.message(HANG_S)
            except TimeoutError:
                ports = [self.ports[0], *servers.ports]
                before = commands_run(ports)
                time.sleep(ALIVE_S)
                if commands_run(ports) - before < ALIVE_COMMANDS or time.monotonic() > deadline:
                    raise

    def _follow(self, client: TclClient, servers: OwnServers) -> None:
        self.current = ""
        while True:
            try:
                status, data = self._message(client, servers)
            except TimeoutError:
                for port in [self.ports[0], *servers.ports]:
                    disconnect_all(port)
                status, data = client.message(HANG_S)
            if status == "done":
                return
            if status == "server-wanted":
                client.send_message(str(servers.start(data)))
            elif status == "server-unwanted":
                servers.stop(int(data))
            else:
                self._on_status(status, data)

    def _on_status(self, status: str, data: str) -> None:
        if status == "testing":
            self.current = data
        elif status == "ok":
            self._add(data, "passed")
        elif status == "err":
            title, _, message = data.partition("\n")
            self._add(title.removesuffix(f" in tests/{self.path}.tcl"), "failed", message)
        elif status == "ignore" or (status == "skip" and data not in self.seen):
            self._add(data, "skipped")
        elif status == "sent" and self.outcomes:
            sent = data.split()
            self.outcomes[-1] = replace(self.outcomes[-1], missing=missing(sent, self.known), scripts=scripts(sent))
        elif status == "exception":
            self._add(self.current or "(between tests)", "failed", data)
        elif status == "passed-over" and self.verbose:
            print(f"passed over in {self.path}: {data}", file=sys.stderr)

    def _add(self, name: str, status: str, message: str = "") -> None:
        self.current = ""
        self.seen.append(name)
        self.outcomes.append(Outcome(self.path, name, status, message))
        if self.verbose:
            print(f"{status:8} {self.path}: {name}", file=sys.stderr)


def disconnect_all(port: int) -> None:
    """Disconnects every client of a server, which releases a test that is stuck waiting for a reply."""
    with suppress(ClientError, OSError), Client(Address("127.0.0.1", port), 5.0) as client:
        for kind in ("normal", "pubsub"):
            client.call("CLIENT", "KILL", "TYPE", kind)


def commands_run(ports: list[int]) -> int:
    count = 0
    for port in ports:
        with suppress(ClientError, OSError), Client(Address("127.0.0.1", port), 5.0) as client:
            count += int(parse_info(client.call("INFO", "stats").decode())["total_commands_processed"])
    return count


def known_commands(port: int) -> frozenset[str]:
    with Client(Address("127.0.0.1", port), 5.0) as client:
        return frozenset(name.decode().lower() for name in client.call("COMMAND", "LIST"))


@contextmanager
def server(kind: str, settings: dict[str, str]) -> Iterator[tuple[list[int], list[NodeProcess]]]:
    """Starts a server and yields its ports and nodes.

    `kind` is "redis" or a number of respkv nodes. The last node is the one under test, and its port comes first.
    """
    with tempfile.TemporaryDirectory(prefix="respkv-suite-") as name:
        if kind == "redis":
            with running_redis(Path(name)) as port:
                yield [port], []
            return
        shards = int(settings.pop("SHARDS", "1"))
        with running_cluster(Path(name), nodes=int(kind), shards=shards, **FAST | STAY | settings) as cluster:
            cluster.wait_preferred_leaders()
            yield [node.port for node in reversed(cluster.nodes)], cluster.nodes


def run_file(directory: Path, path: str, asked: argparse.Namespace) -> list[Outcome]:
    settings = dict(option.split("=", 1) for option in asked.set)
    harness_options = ["own" if asked.own_servers else "shared", *asked.tcl]
    with server(asked.nodes, settings) as (ports, nodes):
        outcomes = FileRun(directory, path, ports, known_commands(ports[0]), harness_options, asked.verbose).run()
        for node in nodes:
            log = node.log()
            if not node.running:
                outcomes.append(Outcome(path, f"({node.name} ended)", "failed", log[-1500:]))
            elif "Traceback" in log:
                start = max(0, log.index("Traceback") - 500)
                outcomes.append(Outcome(path, f"(the log of {node.name})", "failed", log[start:][:2500]))
    return outcomes


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--checkout", type=Path, required=True, help="checkout of Redis at tag 7.0.15")
    parser.add_argument("--nodes", default="1", help="1, 3, or redis for a real redis-server as a baseline")
    parser.add_argument(
        "--set", action="append", default=[], metavar="NAME=VALUE", help="respkv option to set, such as SHARDS=n"
    )
    parser.add_argument("--tcl", action="append", default=[], help="option for the harness, such as --cluster-mode")
    parser.add_argument("--own-servers", action="store_true", help="also run tests that need a dedicated server")
    parser.add_argument("--output", type=Path, help="write all outcomes to this file as JSON")
    parser.add_argument("--verbose", action="store_true")
    parser.add_argument("files", nargs="*", default=FILES, metavar="FILE", help="test files, such as unit/type/string")
    asked = parser.parse_args()
    if shutil.which("tclsh") is None:
        sys.exit("tclsh is not in PATH: install tcl")
    outcomes: list[Outcome] = []
    with harness(asked.checkout) as directory:
        for path in asked.files:
            try:
                outcomes += run_file(directory, path, asked)
            except AssertionError as error:  # the server failed to start
                outcomes.append(Outcome(path, "(all tests)", "failed", str(error)))
            if asked.output:
                save(outcomes, asked.output)
    show(outcomes, f"Redis's suite against {asked.nodes}", messages=True)


if __name__ == "__main__":
    main()
