"""Runs real clusters for tests: `python -m respkv` processes on free loopback ports, each with its own directory.

A `TestCluster` writes its configuration as `respkv cluster --init-only` does, starts each node as a separate process,
and finds leaders through INFO. It can kill, stop, freeze and restart nodes. `running_cluster` cleans up the processes
even if the test fails. Every wait polls and has a deadline.
"""

from __future__ import annotations

import io
import itertools
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

import msgspec
import redis

from respkv.admin.client import Address, Client, ClientError, parse_info, parse_shards
from respkv.cli import cluster as cluster_command
from respkv.constants.tunables import DEFAULT_TUNABLES, TUNABLES_VARIABLE, Tunables
from respkv.keyspace.hash_slot import slot_of
from tests.support.engines import ENGINE
from tests.support.fork_server import FORK_SERVERS

POLL_S = 0.02
POLL_MAX_S = 0.2
START_S = 120.0  # generous, for a heavily loaded machine
STOP_S = 40.0
REPLY_S = 30.0
CLUSTER_PORT_OFFSET = 1_000
PEER_PORT_OFFSET = 10_000
TLS_PORT_OFFSET = 500
ROOT = Path(__file__).parents[2]

_LOWEST_PORT = 11_000
_WORKER_RANGES = 5  # as many as fit below the peer ports of the first range
# Starts at a random value, independent of any test's seed, so that separate pytest runs rarely meet.
_port_counter = itertools.count(random.SystemRandom().randrange(TLS_PORT_OFFSET))

# Segments are small so that even a short test seals, trims and merges them.
SMALL_FILES = {"JOURNAL_SEGMENT_BYTES": "4mb", "SEGMENT_BYTES": "16mb"}
# On a loaded machine, a stall followed by an election can exceed the default cluster-timeout-ms of 4 s. A test that
# expects a command to time out sets its own value.
DEFAULT_OPTIONS = SMALL_FILES | {"CLUSTER_TIMEOUT_MS": "15000"}
# For tests that expect each leader to stay where it is. By default, leadership follows busy clients and takes 10 s to
# return, and a stall of half a second on a loaded machine causes an election.
STABLE_LEADERS = {"CLUSTER_FOLLOW_CLIENTS": "no", "ELECTION_TIMEOUT_MS": "2000", "CLUSTER_TIMEOUT_MS": "20000"}
# A reply within `REPLY_S` has not waited for an election timeout.
NO_ELECTION_TIMEOUT = {"CLUSTER_FOLLOW_CLIENTS": "no", "ELECTION_TIMEOUT_MS": "60000", "CLUSTER_TIMEOUT_MS": "120000"}
# Tunables for tests that restart nodes and then wait for leadership to return to them.
SHORT_TRANSFER_BACKOFF = {"placement_backoff_s": 1.0, "placement_lasting_s": 1.0}
# Tunables for tests in which no link may break. By default, a stall of 4 s closes a node's links.
STABLE_LINKS = {"link_dead_after_s": 12.0}
# Tunables for the first start of a cluster. No node has lost its data or had a leader, so none needs to wait, and the
# preferred replicas win the first elections.
_FOUNDING = {"wait_for_members_s": 0.0, "first_election_s": 0.1}


def wait_until(condition: Callable[[], Any], what: str = "the condition holds", timeout_s: float = START_S) -> Any:
    """Polls until `condition()` is truthy and returns its value. Connection and server errors are retried.

    An expensive condition is polled less often as the wait goes on, so that polling leaves CPU time for the nodes.
    """
    began = time.monotonic()
    last: Exception | None = None
    while True:
        polled_at = time.monotonic()
        try:
            value = condition()
            if value:
                return value
        except (redis.RedisError, ClientError, OSError) as error:
            last = error
        now = time.monotonic()
        assert now - began < timeout_s, f"timed out after {timeout_s} s: {what}" + (f" ({last})" if last else "")
        time.sleep(max(POLL_S, min(20 * (now - polled_at), (now - began) / 5, POLL_MAX_S)))


def environment(options: Mapping[str, str], tunables: Tunables = DEFAULT_TUNABLES) -> dict[str, str]:
    """Returns this process's environment with `options` (named without RESPKV_) and `tunables` as respkv's settings."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("RESPKV_")}
    path = os.pathsep.join(filter(None, [str(ROOT), kept.get("PYTHONPATH")]))
    settings = {f"RESPKV_{name}": value for name, value in options.items()}
    return kept | settings | {"PYTHONPATH": path, TUNABLES_VARIABLE: msgspec.json.encode(tunables).decode()}


def with_defaults(tunables: Tunables, defaults: Mapping[str, float]) -> Tunables:
    """Takes from `defaults` the fields that have their shipped values in `tunables`."""
    return Tunables(**{**defaults, **msgspec.to_builtins(tunables)})


def free_ports(count: int) -> int:
    """Returns the first of `count` consecutive free ports whose cluster, peer and TLS ports are also free.

    Use this for every port that is chosen before it is bound. All ports lie below the kernel's ephemeral range, so no
    outgoing connection takes one. Each pytest worker cycles through a range of its own, so a port is not returned again
    while its server is starting or restarting.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    lowest = _LOWEST_PORT + worker % _WORKER_RANGES * 2 * CLUSTER_PORT_OFFSET
    offsets = [plain + tls for plain in (0, CLUSTER_PORT_OFFSET, PEER_PORT_OFFSET) for tls in (0, TLS_PORT_OFFSET)]
    for _ in range(TLS_PORT_OFFSET):
        ports = [lowest + next(_port_counter) % TLS_PORT_OFFSET for _ in range(count)]
        if ports == sorted(ports) and all(_is_free(port + offset) for port in ports for offset in offsets):
            return ports[0]
    raise AssertionError(f"no {count} consecutive free ports from {lowest} to {lowest + TLS_PORT_OFFSET - 1}")


def _is_free(port: int) -> bool:
    """Whether any server can bind `port`. The probe omits SO_REUSEADDR, so that it fails on a port in TIME_WAIT."""
    with socket.socket() as probe:
        try:
            probe.bind(("", port))
        except OSError:
            return False
    return True


class NodeProcess:
    """One node of a test cluster: its directory, its ports and, while it runs, its process.

    A test may set these attributes before a start. `arguments` are those of `respkv server`. `prefix` is prepended to
    the command line, to run the node through a wrapper. `launcher` is the module to run. `variables` are added to the
    environment, and so are `options` and `tunables`. A prefix, variables or another launcher prevent forking.
    """

    def __init__(
        self, directory: Path, name: str, port: int, options: Mapping[str, str], host: str = "127.0.0.1"
    ) -> None:
        self.directory = directory
        self.host = host
        self.arguments = ["--config", str(directory / "respkv.toml"), "--enable-debug-command", "yes"]
        self.prefix: list[str] = []
        self.variables: dict[str, str] = {}
        self.tunables = DEFAULT_TUNABLES
        self.launcher = "respkv"
        self.name = name
        self.port = port
        self.cluster_port = port + CLUSTER_PORT_OFFSET
        self.peer_port = port + PEER_PORT_OFFSET
        self.options = dict(options)
        self.process: subprocess.Popen[bytes] | None = None

    # -- process control

    def start(self, *, founds_cluster: bool = False) -> None:
        """Starts the node without waiting for it to accept connections."""
        assert not self.running
        arguments = ["server", *self.arguments]
        tunables = with_defaults(self.tunables, _FOUNDING if founds_cluster else {})
        if self.host != "127.0.0.1":
            arguments += ["--protected-mode", "no"]
        env = environment(self.options, tunables) | self.variables
        if FORK_SERVERS.can_fork() and not self.prefix and not self.variables and self.launcher == "respkv":
            self.process = FORK_SERVERS.fork(arguments, env, self.log_file)
            return
        command = [*self.prefix, sys.executable, "-m", self.launcher, *arguments]
        with self.log_file.open("ab") as log:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=ROOT, env=env
            )

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Sends SIGKILL, so the node neither notifies its peers nor flushes its files."""
        if self.process is not None:
            self.process.kill()
            self.process.wait(STOP_S)

    def stop(self, timeout_s: float = STOP_S) -> int:
        """Sends SIGTERM and returns the exit status."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(timeout_s)

    def startup_error(self) -> str:
        """Starts a node that must exit with status 1, and returns what it logged."""
        logged = len(self.log()) if self.log_file.exists() else 0
        self.start()
        assert self.process is not None
        assert self.process.wait(START_S) == 1
        output = self.log()[logged:]
        assert "node_cannot_start" in output
        assert "Traceback" not in output
        return output

    def freeze(self) -> None:
        """Sends SIGSTOP and waits until all threads have stopped. The node's sockets stay open."""
        self.signal(signal.SIGSTOP)
        if self.running:
            os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self) -> None:
        self.signal(signal.SIGCONT)

    @property
    def log_file(self) -> Path:
        return self.directory / "respkv.log"

    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    def memory_bytes(self) -> int:
        """Returns the process's resident memory, excluding file-backed pages."""
        fields = Path(f"/proc/{self.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) * 1024 for line in fields if line.startswith("RssAnon:"))

    # -- client access

    def client(self, **options: Any) -> redis.Redis:
        """Returns a client for the standalone port. Retries are disabled so that they cannot hide a failure."""
        settings: dict[str, Any] = {"socket_timeout": REPLY_S, "protocol": 2, "retry": None} | options
        return redis.Redis(self.host, self.port, **settings)

    def connect(self, timeout_s: float = REPLY_S, *, cluster_view: bool = False) -> socket.socket:
        """Opens a plain socket to the node."""
        port = self.cluster_port if cluster_view else self.port
        return socket.create_connection((self.host, port), timeout_s)

    def call(self, *args: str | bytes, timeout_s: float = REPLY_S) -> Any:
        """Runs one command on a new connection and returns the undecoded reply: bytes, int, None or a list."""
        assert self.running, f"{self.name} ended:\n{self.log()[-3000:]}"
        with Client(Address(self.host, self.port, self.options.get("REQUIREPASS", "")), timeout_s) as client:
            if args[0] == "CLUSTER":
                client.identify()  # the standalone port answers only respkv's tools
            return client.call(*args)

    def operate(self, *words: str, tunables: Tunables = DEFAULT_TUNABLES) -> subprocess.CompletedProcess[str]:
        """Runs `respkv WORDS --url ...` against this node. `tunables` apply to the command line."""
        password = self.options.get("REQUIREPASS")
        url = f"redis://{f':{password}@' if password else ''}{self.host}:{self.port}"
        return subprocess.run(
            [sys.executable, "-m", "respkv", *words, "--url", url],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * START_S,
            cwd=ROOT,
            env=environment({}, tunables),
            check=False,
        )

    def info(self) -> dict[str, str]:
        return parse_info(self.call("INFO", "everything").decode())

    def shards(self) -> dict[int, dict[str, str]]:
        """Returns INFO raft as a mapping of shard -> field -> value."""
        return parse_shards(parse_info(self.call("INFO", "raft").decode()))

    def answers(self) -> bool:
        """Whether the node serves on all its ports but the shared one. It opens them one by one while it starts."""
        return self.call("PING") == b"PONG" and b"not_ready_reason:starting" not in self.call("INFO", "respkv")

    def is_connected_to(self, name: str) -> bool:
        """Whether this node considers member `name` alive. It refuses to assign replicas to any other."""
        nodes = json.loads(self.call("CLUSTER", "CHANGE", "STATUS"))["nodes"]
        return any(node["id"] == name and node["is_alive"] for node in nodes)

    def is_log_trimmed(self, shard: int) -> bool:
        """Whether the shard's Raft log has lost its first entries, so that a new replica needs a snapshot."""
        fields = self.shards()[shard]
        return int(fields["last"]) - int(fields["log_entries"]) > 1


class TestCluster:
    """A cluster of nodes n1, n2, ... with their data in `node-1`, `node-2`, ... under one directory.

    `tunables` apply to every node, including those that join later. `shard_ids` are the
    numbers of the shards; call `refresh_shards` after adding or removing one.
    """

    __test__ = False  # stops pytest from collecting this class

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        shards: int = 3,
        replicas: int = 3,
        hosts: Sequence[str] = (),
        port: int = 0,
        tunables: Tunables = DEFAULT_TUNABLES,
        **options: str,
    ) -> None:
        self.directory = directory
        self.shard_ids = list(range(shards))
        self.options = DEFAULT_OPTIONS | options
        self.tunables = tunables
        self.port = port or free_ports(nodes)
        addresses = ",".join(hosts or ["127.0.0.1"])
        flags = cluster_command.ClusterFlags(nodes, shards, min(replicas, nodes), self.port, addresses, engine=ENGINE)
        with redirect_stdout(io.StringIO()):
            cluster_command.run(directory, flags, init_only=True)
        self.secret = tomllib.loads((directory / "node-1" / "respkv.toml").read_text())["cluster"]["secret"]
        self.nodes = [
            NodeProcess(directory / f"node-{i + 1}", f"n{i + 1}", self.port + i, self.options, *hosts[i : i + 1])
            for i in range(nodes)
        ]
        for node in self.nodes:
            node.tunables = self.tunables

    def __getitem__(self, name: str) -> NodeProcess:
        return next(node for node in self.nodes if node.name == name)

    @property
    def running(self) -> list[NodeProcess]:
        return [node for node in self.nodes if node.running]

    @property
    def ports(self) -> list[int]:
        return [node.port for node in self.nodes]

    @property
    def shard_count(self) -> int:
        return len(self.shard_ids)

    def refresh_shards(self) -> None:
        """Waits until all running nodes have a cluster map without a running change, and takes `shard_ids` from it."""

        def agreed_shards() -> list[int] | None:
            seen = [json.loads(node.call("CLUSTER", "CHANGE", "STATUS")) for node in self.running]
            is_agreed = seen[0]["change"] is None and len({each["revision"] for each in seen}) == 1
            return [shard["id"] for shard in seen[0]["shards"]] if is_agreed else None

        self.shard_ids = wait_until(agreed_shards, "all nodes have seen the change end")

    # -- lifecycle

    def start(self, timeout_s: float = START_S) -> None:
        """Starts every stopped node and waits until the cluster is ready and, if it is new, has raised its version."""
        is_new = not any((node.directory / "journal").exists() for node in self.nodes)
        for node in self.nodes:
            if not node.running:
                node.start(founds_cluster=is_new)
        self.wait_ready(timeout_s)
        if is_new:
            wait_until(self._has_final_version, "the new cluster has raised its version", timeout_s)

    def _has_final_version(self) -> bool:
        """Whether all nodes have raised the cluster version, or one runs a release that has no cluster versions."""
        infos = [parse_info(node.call("INFO", "membership").decode()) for node in self.nodes]
        versions = {info.get("cluster_version") for info in infos}
        return (len(versions) == 1 and versions != {"1"}) or None in versions

    def add_node(self, name: str, through: NodeProcess | None = None, **options: str) -> NodeProcess:
        """Configures a node that joins through a member when it is started, and adds it to `nodes`."""
        member = through or self.running[0]
        node = NodeProcess(self.directory / f"joined-{name}", name, free_ports(1), self.options | options)
        node.tunables = self.tunables
        node.directory.mkdir()
        settings = f'node = "{name}"\ndir = "."\nport = {node.port}\njoin = "{member.host}:{member.port}"\n'
        settings += f'engine = "{ENGINE}"\n' if ENGINE else ""
        (node.directory / "respkv.toml").write_text(f'{settings}[cluster]\nsecret = "{self.secret}"\n')
        self.nodes.append(node)
        return node

    def join(self, name: str, through: NodeProcess | None = None, **options: str) -> NodeProcess:
        """Starts a new node that joins through a member, and waits until it responds and that member sees it."""
        member = through or self.running[0]
        node = self.add_node(name, member, **options)
        node.start()
        wait_until(node.answers, f"{name} has joined")
        wait_until(lambda: member.is_connected_to(name), f"{member.name} is connected to {name}")
        return node

    def restart_with_join(self) -> None:
        """Restarts the first node of a grown cluster with the option `join`, without which no replica is added."""
        first, *others = self.nodes
        first.options["JOIN"] = first.info()["missing_join"]
        assert first.stop() == 0
        first.start()
        self.wait_ready()
        wait_until(lambda: all(first.is_connected_to(node.name) for node in others), f"{first.name} has its links")

    def operate(self, *words: str, through: NodeProcess | None = None) -> subprocess.CompletedProcess[str]:
        """Runs `respkv WORDS --url ...` against a member, by default the first that is running."""
        return (through or self.running[0]).operate(*words)

    def change(self, *words: str, through: NodeProcess | None = None) -> str:
        """Runs a membership change such as `shard replicas 3` to its end, and returns its output."""
        patient = Tunables(change_query_timeout_s=REPLY_S)  # a stalled node must not fail the first query
        done = (through or self.running[0]).operate(*words, "--yes", tunables=patient)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def wait_ready(self, timeout_s: float = START_S) -> None:
        """Waits until every running node responds and the replicas of each shard agree on its leader."""
        for node in self.running:
            wait_until(node.answers, f"{node.name} answers", timeout_s)
        wait_until(self._has_leaders, "every node knows every leader", timeout_s)

    def _has_leaders(self) -> bool:
        seen = [node.shards() for node in self.running]
        names = {node.name for node in self.running}
        for shard in self.shard_ids:
            leaders = {shards[shard]["leader"] for shards in seen if shard in shards}
            if len(leaders) != 1 or not leaders <= names:
                return False
        return True

    def wait_preferred_leaders(self, timeout_s: float = START_S) -> None:
        """Waits until each shard is led by its preferred replica, and all replicas know it.

        Before that, leadership can move at any moment.
        """
        preferred = {shard: self.nodes[shard % len(self.nodes)].name for shard in range(self.shard_count)}
        wait_until(
            lambda: self.leaders() == preferred and self._has_leaders(), "the preferred replicas lead", timeout_s
        )

    def wait_settled(self, timeout_s: float = 0.75 * START_S) -> list[int]:
        """Waits until every running replica has applied the whole log. Returns the last index of each shard."""
        try:
            return wait_until(self._settled_indexes, "all replicas have applied the whole log", timeout_s)
        except AssertionError as error:
            for node in self.running:
                error.add_note(f"{node.name}: {node.shards()}\n{node.log()[-3000:]}")
            raise

    def _settled_indexes(self) -> list[int] | None:
        if not self._has_leaders():
            return None
        seen = [node.shards() for node in self.running]
        found = [
            {int(shards[shard][field]) for shards in seen if shard in shards for field in ("applied", "last")}
            for shard in self.shard_ids
        ]
        return [min(indexes) for indexes in found] if all(len(indexes) == 1 for indexes in found) else None

    def stop(self) -> None:
        """Sends SIGTERM to every node and asserts that each exits with status 0."""
        nodes = self.running
        for node in nodes:
            node.signal(signal.SIGTERM)
        for node in nodes:
            assert node.process is not None
            assert node.process.wait(STOP_S) == 0, node.log()[-3000:]

    def kill_all(self) -> None:
        """Sends SIGKILL to every node before waiting for any of them."""
        nodes = self.running
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            assert node.process is not None
            node.process.wait(STOP_S)

    # -- inspection

    def leaders(self) -> dict[int, str]:
        """Maps each shard to the id of the node that claims leadership in the highest term."""
        found: dict[int, tuple[int, str]] = {}
        for node in self.running:
            for shard, fields in node.shards().items():
                if fields["role"] == "leader":
                    found[shard] = max(found.get(shard, (-1, "")), (int(fields["term"]), node.name))
        return {shard: name for shard, (_, name) in sorted(found.items())}

    def leader(self, shard: int) -> NodeProcess:
        name = wait_until(lambda: self.leaders().get(shard), f"a leader of shard {shard}")
        return self[name]

    def transfer_leadership(self, target: NodeProcess) -> None:
        """Makes `target` the leader of all shards."""

        def leads_all() -> bool:
            leaders = self.leaders()
            for name in set(leaders.values()) - {target.name}:
                self[name].call("FAILOVER", "TO", target.host, str(target.port))
            return list(leaders.values()) == [target.name] * self.shard_count

        wait_until(leads_all, f"{target.name} leads all shards")

    def followers(self, shard: int) -> list[NodeProcess]:
        leader = self.leader(shard)
        return [node for node in self.running if node is not leader]

    def digests(self) -> dict[int, dict[str, str]]:
        """Returns the DEBUG DIGEST of every running replica as a mapping of shard -> node id -> digest."""
        found: dict[int, dict[str, str]] = {shard: {} for shard in self.shard_ids}
        for node in self.running:
            for shard in node.shards():
                digest = node.call("DEBUG", "DIGEST", "SHARD", str(shard), timeout_s=30)
                found[shard][node.name] = digest.decode()
        return found

    def assert_replicas_equal(self) -> None:
        """Waits for replication to finish and asserts that all replicas of each shard hold the same data."""
        while True:
            indexes = self.wait_settled()
            differing = {shard: each for shard, each in self.digests().items() if len(set(each.values())) != 1}
            if not differing:
                return
            # Digests are comparable only at one index. An expiry or a timed-out write can add an entry between them.
            assert self.wait_settled() != indexes, differing

    def shards_of(self, keys: Iterable[bytes]) -> list[int]:
        """Returns the shard that owns each key according to CLUSTER SHARDS."""
        owners: dict[int, int] = {}
        for number, shard in zip(self.shard_ids, self.running[0].call("CLUSTER", "SHARDS"), strict=True):
            ranges = dict(zip(shard[::2], shard[1::2], strict=True))[b"slots"]
            for first, last in zip(ranges[::2], ranges[1::2], strict=True):
                owners |= dict.fromkeys(range(first, last + 1), number)
        return [owners[slot_of(key)] for key in keys]

    def shard_of(self, key: bytes | str) -> int:
        return self.shards_of([key.encode() if isinstance(key, str) else key])[0]

    def keys_of_shard(self, shard: int, count: int, prefix: str = "k") -> list[str]:
        """Returns `count` keys that belong to `shard`."""
        tags = self._tags()
        return [f"{prefix}{{{tags[shard]}}}{i}" for i in range(count)]

    def _tags(self) -> dict[int, str]:
        found: dict[int, str] = {}
        number = 0
        while len(found) < self.shard_count:
            found.setdefault(self.shard_of(f"t{number}"), f"t{number}")
            number += 1
        return found


@contextmanager
def running_cluster(
    directory: Path,
    nodes: int = 3,
    shards: int = 3,
    *,
    start: bool = True,
    replicas: int = 3,
    port: int = 0,
    tunables: Tunables = DEFAULT_TUNABLES,
    **options: str,
) -> Iterator[TestCluster]:
    """Yields a cluster, running with its preferred leaders unless `start` is false. Kills its nodes on exit.

    `options` are environment settings without the RESPKV_ prefix, such as `CLUSTER_TIMEOUT_MS="1000"`.
    """
    cluster = TestCluster(directory, nodes, shards, replicas, port=port, tunables=tunables, **options)
    try:
        if start:
            cluster.start()
            cluster.wait_preferred_leaders()  # another node may have won the first election
        yield cluster
    finally:
        for node in cluster.running:
            node.kill()


@contextmanager
def running_redis(directory: Path, *options: str, port: int = 0, config: Path | None = None) -> Iterator[int]:
    """Runs a real redis-server for comparison and yields its port."""
    port = port or free_ports(1)
    command = ["redis-server", *([str(config)] if config else [])]
    command += ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
    command += ["--dir", str(directory), "--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0", *options]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: socket.create_connection(("127.0.0.1", port)).close() is None, "redis-server answers")
        yield port
    finally:
        process.kill()
        process.wait(10)
