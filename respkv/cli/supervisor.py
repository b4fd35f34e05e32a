"""Runs the nodes of a local cluster as child processes and reports their state.

The supervisor starts each node once, polls it with INFO twice a second, and prints every change of state. It stops the
nodes that it started when it receives a termination signal, when its terminal closes, and when it fails itself. It
never restarts a node, and neither starts nor stops a node that is already running. A node that was removed from the
cluster is reported once, and is not started again. Cluster members that have no subdirectory in the directory given to
`respkv cluster` are not supervised, but are reported if they lead a shard.

Each node runs in its own session, so a Ctrl-C reaches it only as a SIGTERM from the supervisor. If the supervisor is
killed, the nodes keep running and the next `respkv cluster` leaves them alone.

`respkv.cli.machine_supervisor` extends this supervisor with restarts, for `respkv cluster --processes`.
"""

from __future__ import annotations

import errno
import os
import queue
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Final, Protocol

from respkv import health
from respkv.admin.client import Address, Client, ClientError, parse_info, parse_shards
from respkv.admin.overview import NodeStatus, find_leaders
from respkv.cli import banner
from respkv.cli.output import Fitted, console, message
from respkv.cli.process import running_pid
from respkv.cluster.map import ClusterMap
from respkv.config import Cluster, Config, ConfigError, options
from respkv.config.environment import CONFIG_VARIABLE, variables
from respkv.config.tree import ENVIRONMENT_PREFIX
from respkv.constants.tunables import Tunables
from respkv.control.status import ClusterStatus
from respkv.node.startup import changed_map
from respkv.reporting.log import FILE_MODE
from respkv.system import launch, signals
from respkv.system.clock import SYSTEM_CLOCK, Clock
from respkv.text.printable import counted, printable

POLL_S: Final = 0.5
READY_WARNING_S: Final = 15.0
LOG_FILE: Final = "respkv.log"
_LOG_TAIL_BYTES: Final = 64 << 10


class Child(Protocol):
    """The part of `subprocess.Popen` with which the supervisor controls a node's process."""

    pid: int

    def poll(self) -> int | None: ...

    def send_signal(self, number: int, /) -> None: ...

    def wait(self) -> int: ...


@dataclass
class Process:
    """The supervisor's view of one node."""

    directory: Path
    config: Config
    cluster_id: str
    child: Child | None = None
    client: Client | None = None
    up: bool = False
    ever_up: bool = False
    other_server: str = ""  # describes a different server that responds at the node's address
    passed_probe: bool = False  # it rejects INFO, and has answered `/readyz` with success
    status: NodeStatus = field(init=False)

    def __post_init__(self) -> None:
        self.status = NodeStatus(str(self.address), self.name)

    @property
    def name(self) -> str:
        return self.config.node

    @cached_property
    def address(self) -> Address:
        node = self.config.self_node
        return Address(node.host, node.port, self.config.requirepass).of_node(self.config)

    @property
    def log(self) -> Path:
        return self.directory / LOG_FILE

    @property
    def running_config(self) -> Config:
        """`config` with the metrics port that the node reports, which differs if it was not started here."""
        return replace(self.config, metrics_port=int(self.status.info.get("metrics_port", self.config.metrics_port)))

    def poll(self) -> bool:
        """Requests the node's state and returns whether it responded. Sets `other_server` if a different server did."""
        self.status = NodeStatus(str(self.address), self.name)
        self.other_server = ""
        try:
            if self.client is None:
                self.client = Client(self.address, timeout_s=1.0, is_admin=True)
                self.client.identify()
            info = parse_info(self.client.text("INFO", "raft", "respkv", "membership"))
        except ClientError as error:
            self._disconnect()
            if not error.code or error.code in ("LOADING", "CLUSTERDOWN"):
                self.passed_probe = False
                return False
            # A server that rejects INFO is running, but only the pid file can tell whether it is this node.
            if not self.runs:
                self.other_server = f"it replies only with {error.code}"
            elif not self.passed_probe:
                self._probe()
            return self.runs
        self.other_server = self._other_server(info)
        if self.other_server:
            self._disconnect()
            return False
        self.status = NodeStatus(str(self.address), self.name, info=info, shards=parse_shards(info))
        return True

    def _probe(self) -> None:
        """Asks for the node's readiness over HTTP, which needs no login."""
        problem = health.problem(self.config, self.address.host)
        self.passed_probe = problem is None
        self.status.info["not_ready_reason"] = problem.reason if problem else ""

    @property
    def runs(self) -> bool:
        """Whether this node has a running process, whoever started it."""
        return self.child is not None or running_pid(self.directory) is not None

    def _disconnect(self) -> None:
        if self.client is not None:
            self.client.close()
        self.client = None

    def _other_server(self, info: dict[str, str]) -> str:
        """Describes the server that sent `info`, or returns "" if it is this node."""
        if "node" not in info or "cluster_id" not in info:
            return "not a respkv node"
        is_id_known = self.cluster_id or not self.config.join  # a joining node's configuration need not have it
        if is_id_known and info["cluster_id"] != self.cluster_id:
            return f"node {info['node']} of another cluster"
        return f"node {info['node']} of this cluster" if info["node"] != self.name else ""


def newest_changed_map(configs: Iterable[Config]) -> ClusterMap | None:
    """Returns the newest cluster map in the nodes' directories; None if membership never changed."""
    maps = filter(None, (changed_map(config.dir) for config in configs))
    return max(maps, key=lambda each: each.revision, default=None)


def node_command(directory: Path) -> list[str]:
    """Returns the command line that starts the node in `directory`."""
    return launch.command("respkv", "server", "--config", str(directory / "respkv.toml"))


def node_environment() -> dict[str, str]:
    """Returns this process's environment without the options that each node must take from its own respkv.toml.

    These are the options that differ between nodes, such as ports, and all `cluster.*` options.
    """
    return {key: value for key, value in os.environ.items() if key not in _own_variables()}


def ignored_variables() -> list[str]:
    """Returns the names of the variables that are set, but that `node_environment` omits."""
    return list(variables(os.environ, _own_variables())[0])


@cache
def _own_variables() -> frozenset[str]:
    own = [option.variable for name, option in options().items() if option.own or name.startswith("cluster.")]
    return frozenset((*own, ENVIRONMENT_PREFIX + "CLUSTER_NODES", CONFIG_VARIABLE))


class Supervisor:
    """Starts, monitors and stops the nodes in the given directories, except those whose ids are `removed`.

    `environ` is the nodes' environment.
    """

    def __init__(
        self,
        configs: dict[Path, Config],
        cluster: Cluster,
        removed: Iterable[str],
        environ: Mapping[str, str],
        tunables: Tunables,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._environ = environ
        self._stop_s = tunables.supervisor_stop_s
        self._now = clock.now
        self._processes = [Process(directory.resolve(), config, cluster.id) for directory, config in configs.items()]
        self._cluster = cluster
        self._removed = set(removed)
        self._leaders: dict[int, str | None] = {}
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()  # unlike an event, safe in a signal handler
        self._signals: list[int] = []
        self._ready = False
        self._warned = False
        self._started = self._now()

    def run(self) -> int:
        """Starts the nodes, monitors them until a signal arrives, and then stops them.

        Returns 1 if a node had to be killed or every node that is still a member has exited, otherwise 0.
        """
        stopping = (*signals.SHUTDOWN, signal.SIGQUIT, *signals.unless_ignored(signal.SIGHUP))
        with signals.handle(signals.WITHOUT_EFFECT, None), signals.handle(stopping, self._on_signal):
            try:
                return self._supervise()
            except BaseException:
                self._shut_down()
                raise

    def _supervise(self) -> int:
        self._forget_removed()
        for process in self._processes:
            if process.name not in self._removed:
                self._start(process)
        if self._watch():
            return self._shut_down()
        say("no node is running" if self._processes else "all nodes in this directory were removed from the cluster")
        return 1 if self._processes else 0

    def _watch(self) -> bool:
        """Polls the nodes until a signal arrives. Returns False if every node has exited."""
        while not self._signals:
            self._poll_nodes()
            if not self._has_nodes():
                return False
            with suppress(queue.Empty):
                self._wake.get(timeout=POLL_S)
        return True

    def _has_nodes(self) -> bool:
        """Whether any node is left to supervise."""
        return any(_alive(process) for process in self._processes)

    def _on_signal(self, number: int) -> None:
        self._signals.append(number)
        self._wake.put(None)

    def _start(self, process: Process) -> None:
        pid = running_pid(process.directory)
        if pid:
            say(f"{process.name} is already running as process {pid}: left alone")
            return
        if is_port_in_use(process.address):
            say(f"{process.name}: port {process.address} is already in use: not started")
            return
        if process.config.metrics_port and is_port_in_use(
            dashboard := Address(*banner.dashboard_address(process.config))
        ):
            say(f"{process.name}: metrics port {dashboard} is already in use: started without its dashboard")
            process.config = replace(process.config, metrics_port=0)
        if error := self._spawn(process):
            raise error

    def _spawn(self, process: Process) -> ConfigError | None:
        """Starts the node's process. Returns the error if that fails."""
        metrics_port = {
            options()["metrics-port"].variable: str(process.config.metrics_port)
        }  # may differ from its file
        try:
            process.log.touch(FILE_MODE)
            with process.log.open("ab") as log:
                process.child = subprocess.Popen(
                    node_command(process.directory),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                    env={**self._environ, **metrics_port},
                )
        except OSError as error:
            if error.errno == errno.EAGAIN:
                reason = "cannot start another process: raise this limit or the container's pids limit"
                return ConfigError("ulimit -u", reason)
            return ConfigError(str(process.log), error.strerror or str(error))
        return None

    def _forget_removed(self) -> None:
        """Stops supervising the nodes that were removed from the cluster, once they have exited."""
        for process in list(self._processes):
            if process.name in self._removed and not process.runs:
                say(
                    f"{process.name} was removed from the cluster and stays stopped; {process.directory} can be deleted"
                )
                self._processes.remove(process)

    def _report_exit(self, process: Process, status: int) -> None:
        if (stored := newest_changed_map([process.config])) is not None:
            self._removed.update(stored.removed)
        if process.name not in self._removed:
            self._report_down(process, status)
        process.child = None
        process.up = False
        process.status = NodeStatus(str(process.address), process.name)

    def _report_down(self, process: Process, status: int) -> None:
        """Reports the exit of a node that is still a member."""
        say(f"{process.name} down: {_describe_exit(status)}; see {process.log}")
        if not process.ever_up:
            say(f"{process.name} last log line: {last_line(process.log)}")

    def _poll_nodes(self) -> None:
        """Polls each node once and reports exits, removals, changes in availability and leader changes."""
        for process in self._processes:
            if process.child is not None and (status := process.child.poll()) is not None:
                self._report_exit(process, status)
                continue
            before = process.other_server
            answers = process.poll()
            if process.status.membership is not None:
                self._removed.update(process.status.membership.removed)
            if answers and not process.up:
                self._report_up(process)
            elif process.other_server not in ("", before):
                say(f"{process.name}: another server responds at {process.address}: {process.other_server}")
            elif process.up and not answers and process.name not in self._removed:
                say(f"{process.name} is not responding")
            process.up = answers
        self._forget_removed()
        self._poll_leaders()
        if not self._ready and self._is_ready():
            self._ready = True
            self._report_ready()
        elif not self._ready and not self._warned and self._now() > self._started + READY_WARNING_S:
            self._warned = True
            say(f"not ready yet: waiting for {' and '.join(self._waiting_for())}")

    def _waiting_for(self) -> list[str]:
        """Describes what keeps the cluster from being ready."""
        unresponsive = [process.name for process in self._processes if not process.up]
        missing = [f"{', '.join(unresponsive)} to respond"] if unresponsive else []
        if leaderless := self._leaderless_shards():
            missing.append(f"a leader of shard {', '.join(map(str, leaderless))}")
        return missing

    def _membership(self) -> ClusterStatus | None:
        """Returns the newest membership that a node reports. It outdates the files if nodes or shards have changed."""
        views = filter(None, (process.status.membership for process in self._processes))
        return max(views, key=lambda view: view.epoch, default=None)

    def _shard_ids(self) -> list[int]:
        """Returns the numbers of the cluster's shards. While no node reports them, the last known ones."""
        view = self._membership()
        return list(self._leaders or range(self._cluster.shards)) if view is None else [each.id for each in view.shards]

    def _leaderless_shards(self) -> list[int]:
        if any(process.passed_probe for process in self._processes):  # a ready node knows a leader of every shard
            return []
        return [shard for shard in self._shard_ids() if not self._leaders.get(shard)]

    def _describe_cluster(self) -> str:
        view = self._membership()
        if view is None:
            return describe_cluster(self._cluster)
        return _describe_counts(len(view.nodes), len(view.shards), min(len(shard.replicas) for shard in view.shards))

    def _report_ready(self) -> None:
        say(f"ready: {self._describe_cluster()}")
        text = banner.for_cluster([each.running_config for each in self._processes if each.up], len(self._shard_ids()))
        print_block(self._processes, f"{text}\n\n{_stop_hint(self._processes)}")

    def _report_up(self, process: Process) -> None:
        if process.child is not None:
            who = f"process {process.child.pid}"
        else:
            who = f"process {running_pid(process.directory) or 'unknown'}, not started here"
        say(f"{process.name} up at {process.address} ({who})")
        process.ever_up = True

    def _poll_leaders(self) -> None:
        claimed = find_leaders(process.status for process in self._processes)
        leaders = claimed | {shard: node for shard, node in self._external_leaders().items() if not claimed.get(shard)}
        leaders = {shard: leaders[shard] for shard in self._shard_ids() if shard in leaders}  # without removed shards
        for shard, leader in leaders.items():
            before = self._leaders.get(shard)
            if leader != before and self._ready:
                text = f"leader {before} -> {leader}" if before and leader else f"leader {leader}"
                say(f"shard {shard}: {text if leader else 'no leader'}")
        self._leaders = {shard: self._leaders.get(shard) for shard in self._shard_ids()}
        for shard, before in self._leaders.items():
            if shard not in leaders and before is not None and self._ready:
                say(f"shard {shard}: no replica responds")
                leaders[shard] = None
        self._leaders |= leaders

    def _external_leaders(self) -> dict[int, str]:
        """Returns, by shard, each leader that is not supervised here, as the supervised nodes report it."""
        supervised = {process.name for process in self._processes}
        views = filter(None, (process.status.membership for process in self._processes))
        shards = (shard for view in views for shard in view.shards)
        return {shard.id: shard.leader for shard in shards if shard.leader and shard.leader not in supervised}

    def _is_ready(self) -> bool:
        """Whether every running node responds and every shard has a leader."""
        running = [process for process in self._processes if _alive(process)]
        return bool(running) and all(process.up for process in running) and not self._leaderless_shards()

    def _shut_down(self) -> int:
        """Sends SIGTERM to the nodes started here, then SIGKILL after `supervisor_stop_s` or on another signal.

        A repeated SIGTERM has no effect: a parent such as make passes on the one that its process group has received.
        """
        children = [(process, process.child) for process in self._processes if process.child is not None]
        for process in self._processes:
            if process.child is None and process.up:
                say(f"{process.name} was not started here: left running")
        if children:
            say(f"stopping {', '.join(process.name for process, _ in children)}")
        for _, child in children:
            child.send_signal(signal.SIGTERM)
        deadline = self._now() + self._stop_s
        before = len(self._signals)
        while self._now() < deadline and set(self._signals[before:]) <= {signal.SIGTERM}:
            if all(child.poll() is not None for _, child in children):
                break
            time.sleep(0.05)
        killed = [(process, child) for process, child in children if child.poll() is None]
        for process, child in killed:
            child.send_signal(signal.SIGKILL)
            child.wait()
            say(f"{process.name} did not stop in time: killed")
        for process, child in children:
            # A node that SIGTERM ended before it had installed its handler also counts as stopped cleanly.
            if (process, child) not in killed and (status := child.wait()) not in (0, -signal.SIGTERM):
                say(f"{process.name} exited: {_describe_exit(status)}; see {process.log}")
        if not killed:
            say("stopped")
        return 1 if killed else 0


def print_block(processes: list[Process], text: str) -> None:
    """Prints a table of the nodes' addresses and process ids, their directory, and `text`."""
    from rich.table import Table

    table = Table("node", "standalone view", "cluster view", "process", box=None, pad_edge=False)
    for process in processes:
        node = process.config.self_node
        pid = process.child.pid if process.child else running_pid(process.directory)
        state = str(pid or "?") if process.up else "down"
        table.add_row(process.name, f"{node.host}:{node.port}", f"{node.host}:{node.cluster_port}", state)
    with _output():
        print()
        console().print(Fitted(table))
        print(f"\nData, configuration and logs are in {printable(processes[0].directory.parent)}.\n\n{text}\n")


def _stop_hint(processes: list[Process]) -> str:
    started = [process.child is not None for process in processes]
    if not any(started):
        return "None of the nodes was started here: Ctrl-C leaves them running."
    return "Ctrl-C stops the nodes." if all(started) else "Ctrl-C stops the nodes that were started here."


def describe_cluster(cluster: Cluster) -> str:
    return _describe_counts(len(cluster.nodes), cluster.shards, cluster.replicas)


def _describe_counts(nodes: int, shards: int, replicas: int) -> str:
    counts = (nodes, "node"), (shards, "shard"), (replicas, "replica")
    return ", ".join(counted(*count) for count in counts) + " of each"


def say(text: str) -> None:
    with _output():
        print(f"{time.strftime('%H:%M:%S')} {message(text)}")


@contextmanager
def _output() -> Iterator[None]:
    """Discards further output once the terminal or pipe is closed, so that supervision continues."""
    try:
        yield
        sys.stdout.flush()
    except (OSError, SystemExit):  # `rich` turns a broken pipe into SystemExit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _alive(process: Process) -> bool:
    return process.up or process.runs


def is_port_in_use(address: Address) -> bool:
    """Whether a server accepts connections at `address`."""
    try:
        Client(Address(address.host, address.port), timeout_s=1.0).close()
    except ClientError:
        return False
    return True


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"exit status {status}"
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:  # most real-time signals have no name
        return f"killed by signal {-status}"


def last_line(log: Path) -> str:
    """Returns the last line of a node's log that is not blank."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - _LOG_TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return "nothing"
    return next((line for line in reversed(lines) if line.strip()), "nothing")
