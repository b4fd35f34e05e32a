"""The systems under comparison: redis-server and respkv, each alone and replicated, Kvrocks and the floor.

Each `start_*` is a context manager that takes an empty directory, waits until the servers are ready and yields the
`Target` for the load. Only the `start_*` functions for respkv depend on its command line. The nodes of
every replicated system store their files in `data/node-1`, `data/node-2` and `data/node-3`.
"""

import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from tests.bench.delayed_links import DELAYED_HOST, delaying
from tests.bench.processes import PeerError, running, wait_until_ready
from tests.bench.wire import HOST, ServerError, ask, ask_info, fields
from tests.support.certificates import Authority
from tests.support.cluster import (
    CLUSTER_PORT_OFFSET,
    PEER_PORT_OFFSET,
    TLS_PORT_OFFSET,
    environment,
    free_ports,
    wait_until,
)

REPOSITORY = Path(__file__).resolve().parents[2]
REDIS_8 = REPOSITORY / ".redis-8/bin/redis-server"
NODES = 3
REDIS_REPLICAS = 2
# Leadership returns to the preferred node after three seconds elsewhere. A run begins once no leader has moved for this
# long.
STEADY_S = 4.5
# Leaders neither move to their clients, nor are replaced while their nodes wait for a core.
FIXED_LEADERS = {"CLUSTER_FOLLOW_CLIENTS": "no", "ELECTION_TIMEOUT_MS": "2000"}


@dataclass(frozen=True)
class Target:
    """A running system: its address, processes and properties. `problems` is rechecked after the load."""

    port: int
    processes: list[int]
    facts: dict[str, str]
    problems: Callable[[], list[str]]
    tls_port: int = 0
    shared_port: int = 0
    leader_ports: Sequence[int] = ()  # by shard


def _tls_options(directory: Path, port: int) -> dict[str, str]:
    """Returns the options, named as environment variables, that open a TLS port without client certificates."""
    return Authority(directory).node_options() | {"TLS_PORT": str(port), "TLS_AUTH_CLIENTS": "no"}


@contextmanager
def start_on_volumes(
    start: Callable[[Path], AbstractContextManager[Target]], replica_volumes: Sequence[Path], directory: Path
) -> Iterator[Target]:
    """Starts a replicated system with its second node on the first of `replica_volumes`, and so on."""
    with ExitStack() as cleanup:
        (directory / "data").mkdir()
        for number, volume in enumerate(replica_volumes, start=2):
            place = cleanup.enter_context(TemporaryDirectory(prefix="bench-", dir=volume))
            (directory / f"data/node-{number}").symlink_to(place)
        yield cleanup.enter_context(start(directory))


# ---- redis-server ----


@contextmanager
def start_redis(directory: Path, tls: bool = False) -> Iterator[Target]:
    """Starts one redis-server that calls fdatasync before it replies."""
    with ExitStack() as servers:
        port = _start_redis_server(servers, directory / "redis")
        tls_port = _open_redis_tls_port(directory, port) if tls else 0
        problems = partial(_wrong_appendfsync, [port], "always")
        yield Target(port, _processes([port]), _redis_facts(port), problems, tls_port)


@contextmanager
def start_redis_replicated(directory: Path, tls: bool = False, delay_ms: float = 0) -> Iterator[Target]:
    """Starts a redis-server with two replicas, all with fdatasync enabled."""
    with ExitStack() as servers:
        start = partial(_start_redis_server, servers)
        master = start(directory / "data/node-1")
        address = f"{servers.enter_context(delaying(directory, delay_ms, [master]))} {master}"
        replicas = [start(directory / f"data/node-{i + 2}", address) for i in range(REDIS_REPLICAS)]

        def problems() -> list[str]:
            online = _online_replicas(master)
            found = [] if online == REDIS_REPLICAS else [f"{online} replicas online at the end, not {REDIS_REPLICAS}"]
            return found + _wrong_appendfsync([master, *replicas], "always")

        tls_port = _open_redis_tls_port(directory, master) if tls else 0
        yield Target(master, _processes([master, *replicas]), _redis_facts(master), problems, tls_port)


def _open_redis_tls_port(directory: Path, port: int) -> int:
    tls_port = free_ports(1)
    options = _tls_options(directory, tls_port).items()
    ask(port, "CONFIG", "SET", *(word for name, value in options for word in (name.replace("_", "-"), value)))
    return tls_port


@contextmanager
def start_redis_with_waitaof(directory: Path) -> Iterator[Target]:
    """Starts replicated Redis, and checks that it is version 7.2 or newer."""
    with start_redis_replicated(directory) as target:
        if ask(target.port, "COMMAND", "INFO", "WAITAOF") == [None]:
            raise PeerError(
                f"redis-server {target.facts['version']} has no WAITAOF; put Redis 7.2 or newer on PATH, "
                "or install micromamba and run .ci/redis"
            )
        yield target


def find_redis() -> str:
    """Returns the redis-server of every comparison: the Redis 8 that .ci/redis installs, or else the one on PATH."""
    binary = shutil.which(REDIS_8) or shutil.which("redis-server")
    if binary is None:
        raise PeerError("redis-server was not found; install it, for example with .ci/redis")
    return str(binary)


def _start_redis_server(servers: ExitStack, directory: Path, master: str | None = None) -> int:
    directory.mkdir(parents=True, exist_ok=True)
    port = free_ports(1)
    command = [find_redis(), "--port", str(port), "--bind", "127.0.0.1", "--dir", str(directory), "--daemonize", "no"]
    command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    # Start the initial sync immediately instead of after 5 s. The load comes later and is not affected.
    command += ["--repl-diskless-sync-delay", "0"]
    if master is not None:
        command += ["--replicaof", master]
    log = directory.with_suffix(".log")
    process = servers.enter_context(running(command, directory, log, signal.SIGTERM))
    wait_until_ready(process, log, lambda: _redis_not_ready(port, master), timeout_s=300)  # it may load its AOF
    return port


def _redis_not_ready(port: int, master: str | None) -> str | None:
    ask(port, "PING")
    if master is None:
        return None
    if ask_info(port, "replication").get("master_link_status") != "up":
        return "the replica's link is not up"
    # A replica rewrites its AOF after the initial sync, and does not answer the master's WAIT in the meantime.
    persistence = ask_info(port, "persistence")
    if persistence.get("aof_rewrite_in_progress") != "0" or persistence.get("aof_rewrite_scheduled") != "0":
        return "the replica rewrites its AOF"
    return None


def _online_replicas(master: int) -> int:
    info = ask_info(master, "replication")
    return sum(name.startswith("slave") and "state=online" in value for name, value in info.items())


def _redis_facts(port: int) -> dict[str, str]:
    return {"version": ask_info(port, "server").get("redis_version", "unknown")}


# ---- Kvrocks ----


@contextmanager
def start_kvrocks(directory: Path, sync: bool = True) -> Iterator[Target]:
    """Starts Kvrocks without compression, and with the smallest block cache of respkv's RocksDB engine."""
    binary = shutil.which("kvrocks")
    if binary is None:
        raise PeerError("kvrocks is not on PATH; install it, for example from conda-forge")
    port, log = free_ports(1), directory / "kvrocks.log"
    command = [binary, "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), "--log-dir", "stdout"]
    command += ["--rocksdb.write_options.sync", "yes" if sync else "no"]
    command += ["--rocksdb.block_cache_size", "32", "--rocksdb.compression", "no"]
    with running(command, directory, log, signal.SIGTERM) as process:
        wait_until_ready(process, log, lambda: None if ask(port, "PING") == "PONG" else "no PONG", timeout_s=300)
        yield Target(port, [process.pid], {"version": ask_info(port, "server").get("kvrocks_version", "")}, list)


# ---- the floor ----


@contextmanager
def start_floor(directory: Path) -> Iterator[Target]:
    port, log = free_ports(1), directory / "floor.log"
    command = [sys.executable, "-m", "tests.bench.floor", str(port), str(directory / "data")]
    with running(command, REPOSITORY, log, signal.SIGTERM) as process:
        wait_until_ready(process, log, lambda: None if ask(port, "PING") == "PONG" else "no PONG")
        yield Target(port, [process.pid], {}, list)


# ---- respkv ----


@contextmanager
def start_respkv_single(
    directory: Path,
    shards: int = 1,
    appendfsync: str = "always",
    code: Path = REPOSITORY,
    tls: bool = False,
    **options: str,
) -> Iterator[Target]:
    """Starts one node. `options` are environment variables without the prefix. Data persists across starts."""
    port = free_ports(1)
    arguments = ["server", "--dir", str(directory / "data"), "--port", str(port)]
    options |= {"APPENDFSYNC": appendfsync, "CLUSTER_SHARDS": str(shards), "CLUSTER_REPLICAS": "1"}
    tls_port = free_ports(1) if tls else 0
    if tls:
        options |= _tls_options(directory, tls_port)
    with _start_respkv(code, directory, arguments, options, [port], shards) as leaders:
        yield replace(_respkv_target(port, [port], leaders, shards, appendfsync), tls_port=tls_port)


@contextmanager
def start_respkv_cluster(
    directory: Path,
    shards: int,
    appendfsync: str,
    code: Path = REPOSITORY,
    *,
    nodes: int = NODES,
    replicas: int = NODES,
    shares_port: bool = False,
    tls: bool = False,
    delay_ms: float = 0,
    tunables: Tunables = DEFAULT_TUNABLES,
    **options: str,
) -> Iterator[Target]:
    """Starts a cluster, by default three nodes that each replicate every shard. The target is shard 0's leader, n1.

    `shares_port` selects `--processes`. With `tls`, each client port has a TLS port that is TLS_PORT_OFFSET higher.
    """
    first = free_ports(nodes)
    ports = [first + i for i in range(nodes)]
    arguments = ["cluster", str(directory / "data"), "--processes" if shares_port else "--nodes", str(nodes)]
    arguments += ["--shards", str(shards), "--replicas", str(replicas), "--port", str(first)]
    shared_port = free_ports(1) if shares_port else 0
    if shares_port:
        arguments += ["--shared-port", str(shared_port)]
    options |= {"APPENDFSYNC": appendfsync}
    names = ["machine.toml"] if shares_port else [f"node-{i + 1}/respkv.toml" for i in range(nodes)]
    files = [directory / "data" / name for name in names]
    if tls or delay_ms:
        command = [sys.executable, "-m", "respkv", *arguments, "--init-only"]
        subprocess.run(command, cwd=code, env=environment({}), stdout=subprocess.DEVNULL, check=True)
    if tls:
        _configure_tls_ports(files, first + TLS_PORT_OFFSET)
        options |= Authority(directory).node_options() | {"TLS_AUTH_CLIENTS": "no", "TLS_CLUSTER": "no"}  # as in Redis
    if delay_ms:
        for file in files:
            file.write_text(f'bind = "{HOST}"\n' + file.read_text().replace(f'"{HOST}"', f'"{DELAYED_HOST}"'))
    with (
        delaying(directory, delay_ms, [port + PEER_PORT_OFFSET for port in ports]),
        _start_respkv(code, directory, arguments, options, ports, shards, tunables) as leaders,
    ):
        if shares_port:  # each process opens it only when it is ready
            wait_until(lambda: _count_listeners(shared_port) == nodes, "all processes listen on the shared port")
        target = _respkv_target(first, ports, leaders, shards, appendfsync)
        yield replace(target, tls_port=first + TLS_PORT_OFFSET if tls else 0, shared_port=shared_port)


@contextmanager
def start_respkv_at(
    directory: Path, node: int, shards: int, code: Path, tls: bool = False, delay_ms: float = 0
) -> Iterator[Target]:
    """Starts three nodes whose leaders stay in place. The target is the node with this index; 0 leads shard 0."""
    with start_respkv_cluster(directory, shards, "always", code, tls=tls, delay_ms=delay_ms, **FIXED_LEADERS) as target:
        processes = target.processes[node:] + target.processes[:node]  # the first one's time for handshakes is left out
        yield replace(
            target, processes=processes, port=target.port + node, tls_port=target.tls_port + node if tls else 0
        )


def _count_listeners(port: int) -> int:
    return Path("/proc/net/tcp").read_text().count(f":{port:04X} 00000000:0000 0A")


def _configure_tls_ports(files: list[Path], first: int) -> None:
    """Adds TLS ports to a cluster's configuration files. A variable would give all nodes the same port."""
    for port, file in enumerate(files, first):
        file.write_text(f"tls-port = {port}\ntls-cluster-port = {port + CLUSTER_PORT_OFFSET}\n{file.read_text()}")


@contextmanager
def _start_respkv(
    code: Path,
    directory: Path,
    arguments: list[str],
    options: dict[str, str],
    ports: list[int],
    shards: int,
    tunables: Tunables = DEFAULT_TUNABLES,
) -> Iterator[dict[str, int]]:
    """Yields the port of each shard's leader; with several nodes, only after no leader has moved for STEADY_S."""
    log = directory / "respkv.log"
    leaders: dict[str, int] = {}
    steady_since = time.monotonic()

    def not_ready_reason() -> str | None:
        nonlocal leaders, steady_since
        found = find_leaders(ports, shards)
        if found != leaders:
            leaders, steady_since = found, time.monotonic()
        if len(ports) > 1 and time.monotonic() - steady_since < STEADY_S:
            return "leaders still move"
        if leaders["shard0"] != ports[0]:  # another node won the first election, and would hand over during a run
            return "shard 0 is not yet led by its preferred node"
        ask(ports[0], "SET", "ready", "yes")
        ask(ports[0], "DEL", "ready")
        return None

    command = [sys.executable, "-m", "respkv", *arguments]
    variables = environment(options, tunables) | {"PYTHONPATH": str(code)}
    with running(command, code, log, signal.SIGINT, variables) as process:
        wait_until_ready(process, log, not_ready_reason, timeout_s=300)  # it may load millions of keys
        yield leaders


def find_leaders(ports: list[int], shards: int) -> dict[str, int]:
    """Maps each shard to the port of its self-reported leader. Raises ServerError unless each has exactly one."""
    leaders: dict[str, int] = {}
    for port in ports:
        states = {name: fields(text) for name, text in ask_info(port, "raft").items() if "role=" in text}
        for shard, state in states.items():
            if state["role"] != "leader":
                continue
            if shard in leaders:
                raise ServerError(f"{shard} has two leaders: ports {leaders[shard]} and {port}")
            leaders[shard] = port
    if len(leaders) != shards:
        raise ServerError(f"{len(leaders)} shards have a leader, not {shards}")
    return leaders


def _respkv_target(port: int, ports: list[int], leaders: dict[str, int], shards: int, appendfsync: str) -> Target:
    led = ", ".join(f"{shard} at n{ports.index(at) + 1}" for shard, at in sorted(leaders.items()))
    facts = {"leaders": led, "client": f"n{ports.index(port) + 1}"}

    def problems() -> list[str]:
        moved = [] if find_leaders(ports, shards) == leaders else ["a leader moved during the load"]
        return moved + _wrong_appendfsync(ports, appendfsync)

    by_shard = [leaders[name] for name in sorted(leaders, key=lambda name: int(name.removeprefix("shard")))]
    return Target(port, _processes(ports), facts, problems, leader_ports=by_shard)


def _processes(ports: list[int]) -> list[int]:
    return [int(ask_info(port, "server")["process_id"]) for port in ports]


def _wrong_appendfsync(ports: list[int], expected: str) -> list[str]:
    found = []
    for port in ports:
        try:
            reply = ask(port, "CONFIG", "GET", "appendfsync")
        except ServerError as error:
            found.append(f"appendfsync could not be checked: {error}")
            continue
        if reply != ["appendfsync", expected]:
            found.append(f"CONFIG GET appendfsync says {reply}, not {expected}")
    return sorted(set(found))
