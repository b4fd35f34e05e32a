"""`python -m tests.crash.harness.mixed [--seed N] [--seeds N] [--seconds S]`: all features at once, on three nodes.

Clients send random commands (`tests.crash.harness.mixed_commands`) to all nodes, on both ports, pipelined or one at a
time. Meanwhile other threads change settings and users, make disks count as full, transfer leadership and kill scripts.
Any reply is acceptable except an internal error. A run fails if a node exits, leaves a client without an answer, logs
an exception or rejects a peer's message, or if after a round the replicas differ or the cluster does not accept writes.

The seed fixes the topology and what each client sends, but not the interleaving: a failure may need several runs.
"""

from __future__ import annotations

import argparse
import re
import select
import shutil
import socket
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Final

import hiredis

from tests.crash.harness.mixed_commands import LIBRARY, PASSWORD, USERS, Command, Generator, default_settings
from tests.support.cluster import NodeProcess, TestCluster, running_cluster, wait_until

CLIENTS: Final = 24
ROUND_S: Final = 7.0
HANG_S: Final = 90.0
TOPOLOGIES: Final = ((1, 3), (3, 3), (2, 2))  # shards, replicas
_FAULT_IN_LOG: Final = re.compile(r"Traceback|command_failed|connection_failed|a bad message|replica_damaged")
_ERROR_CODE: Final = re.compile(rb"^-([A-Z]+) ", re.MULTILINE)


def send_commands(
    node: NodeProcess, commands: list[Command], *, cluster_view: bool = False, pause_s: float = 0
) -> bytes:
    """Sends `commands` and QUIT, and returns all output. With `pause_s`, waits that long for each reply.

    The node may close the connection early (CLIENT KILL, buffer limits), but it must not stay silent.
    """
    output = bytearray()
    packed = [hiredis.pack_command(tuple(command)) for command in [*commands, ["QUIT"]]]
    try:
        with suppress(ConnectionError), node.connect(HANG_S, cluster_view=cluster_view) as connection:
            for data in packed if pause_s else [b"".join(packed)]:
                _send(connection, data, output)
                output += _receive_within(connection, pause_s) if pause_s else b""
            while data := connection.recv(1 << 16):
                output += data
    except TimeoutError:
        raise AssertionError(f"{node.name} hangs after {bytes(output[-300:])!r}:\n{_shown(commands)}") from None
    assert b"internal error" not in output, f"{node.name} answered an internal error:\n{_shown(commands)}"
    return bytes(output)


def _send(connection: socket.socket, data: bytes, output: bytearray) -> None:
    """Sends `data` and reads replies into `output` meanwhile: a node stops reading from a client that does not read."""
    rest = memoryview(data)
    while rest:
        readable, writable, _ = select.select([connection], [connection], [], HANG_S)
        if writable:
            rest = rest[connection.send(rest) :]
        elif not readable:
            raise TimeoutError
        elif received := connection.recv(1 << 16):
            output += received
        else:
            raise ConnectionResetError


def _receive_within(connection: socket.socket, seconds: float) -> bytes:
    connection.settimeout(seconds)
    try:
        return connection.recv(1 << 16)
    except TimeoutError:
        return b""
    finally:
        connection.settimeout(HANG_S)


def _shown(commands: list[Command]) -> str:
    return "\n".join(" ".join(f"{word!r:.70}" for word in command[:14]) for command in commands)


def _administer(node: NodeProcess, *commands: Command) -> bytes:
    return send_commands(node, [["AUTH", "default", PASSWORD], *commands])


class Workload:
    """The clients and faults of one cluster. `counts`: commands sent, and error replies by their code."""

    def __init__(self, cluster: TestCluster, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        ports = [node.port for node in cluster.nodes]
        steps = [self._fill_disk, self._transfer_leadership, self._change_user, self._change_settings]
        steps += [self._suspend_shard, *[self._client_session] * CLIENTS]
        self._actors = [(step, Generator(f"{seed}/{number}", ports)) for number, step in enumerate(steps)]
        self._stop = threading.Event()
        self._lock = threading.Lock()

    def run_round(self, seconds: float) -> None:
        """Runs all clients and faults for `seconds`, and then until each client has its replies."""
        self._stop.clear()
        _administer(self._cluster.nodes[0], ["FUNCTION", "LOAD", "REPLACE", LIBRARY], *map(_full_access, USERS))
        with ThreadPoolExecutor(len(self._actors)) as pool:
            running = [pool.submit(self._repeat, *actor) for actor in self._actors]
            until = time.monotonic() + seconds
            try:
                while wait(running, 0.3, FIRST_EXCEPTION).not_done:
                    if time.monotonic() > until or any(each.done() for each in running):
                        self._stop.set()
                    check_nodes(self._cluster)
                    self._kill_scripts()
            except BaseException:
                self._stop.set()
                self._cluster.kill_all()  # releases the clients
                raise
        for each in running:
            each.result()

    def _repeat(self, step: Callable[[Generator], None], generator: Generator) -> None:
        while not self._stop.is_set():
            step(generator)

    def _client_session(self, generator: Generator) -> None:
        node, commands = generator.rng.choice(self._cluster.nodes), generator.session()
        if generator.chance(0.1):  # disconnects with commands in flight
            with suppress(ConnectionError), node.connect(HANG_S) as connection:
                _send(connection, b"".join(hiredis.pack_command(tuple(command)) for command in commands), bytearray())
                _receive_within(connection, 0.02)
            return
        pause_s = generator.rng.choice((0, 0.02))
        output = send_commands(node, commands, cluster_view=generator.chance(0.15), pause_s=pause_s)
        with self._lock:
            self.counts["commands"] += len(commands)
            self.counts.update(code.decode() for code in _ERROR_CODE.findall(output))

    def _fill_disk(self, generator: Generator) -> None:
        """Makes the disk of one leader count as full; each factor rejects a different class of writes."""
        rng = generator.rng
        node = self._cluster.leader(rng.randrange(self._cluster.shard_count))
        headroom = int(shutil.disk_usage(node.directory).free * rng.choice((1.5, 3, 6, 6)))
        for value, seconds in ((str(headroom), 0.7), (default_settings()["disk-headroom-bytes"], rng.uniform(0.5, 2))):
            _administer(node, ["CONFIG", "SET", "disk-headroom-bytes", value])
            self._stop.wait(seconds)

    def _transfer_leadership(self, generator: Generator) -> None:
        self._stop.wait(generator.rng.uniform(0.2, 2))
        _administer(generator.rng.choice(self._cluster.nodes), ["FAILOVER"])

    def _change_user(self, generator: Generator) -> None:
        rng = generator.rng
        self._stop.wait(rng.uniform(0.2, 1))
        user, rule = rng.choice(USERS), rng.choice(("-keys", "-@string"))
        _administer(rng.choice(self._cluster.nodes), ["ACL", "DELUSER", user], [*_full_access(user), rule])

    def _change_settings(self, generator: Generator) -> None:
        for node in self._cluster.nodes:
            _administer(node, *(["CONFIG", "SET", *generator.setting()] for _ in range(4)))
        self._stop.wait(0.05)

    def _suspend_shard(self, generator: Generator) -> None:
        """Keeps a shard's execution suspended until `_kill_scripts` ends it."""
        self._stop.wait(generator.rng.uniform(0.3, 1.5))
        _administer(generator.rng.choice(self._cluster.nodes), generator.endless_script())

    def _kill_scripts(self) -> None:
        for node in self._cluster.nodes:
            _administer(node, ["SCRIPT", "KILL"])


def _full_access(user: str) -> Command:
    return ["ACL", "SETUSER", user, "on", f">{PASSWORD}", "~*", "&*", "+@all"]


def restore_settings(node: NodeProcess) -> None:
    commands: list[Command] = [["CONFIG", "SET", name, value] for name, value in default_settings().items()]
    wait_until(lambda: _administer(node, *commands).count(b"\r\n") == len(commands) + 2, "default settings")


def check_nodes(cluster: TestCluster) -> None:
    """Asserts that every node is running and has logged no fault."""
    for node in cluster.nodes:
        log = node.log()
        found = _FAULT_IN_LOG.search(log)
        assert not found, f"{node.name} logged a fault:\n{log[max(0, found.start() - 300) :][:8000]}"
        assert node.running, f"{node.name} exited:\n{log[-4000:]}"


def check_recovery(cluster: TestCluster, keys: list[str]) -> None:
    """With default settings every node accepts writes to `keys`, one of each shard, and the replicas are equal."""
    for node in cluster.nodes:
        restore_settings(node)

    def accepts_writes(node: NodeProcess) -> bool:
        _administer(node, ["SCRIPT", "KILL"])  # a client that disconnected may have left an endless script
        return all(node.call("SET", key, "1") == b"OK" for key in keys)

    for node in cluster.nodes:
        wait_until(lambda node=node: accepts_writes(node), f"{node.name} accepts writes", HANG_S)
    # Keys may expire between the digests of two nodes, so only a lasting difference counts.
    wait_until(lambda: all(len(set(each.values())) == 1 for each in cluster.digests().values()), "equal replicas", 30)


def run(directory: Path, seed: int, seconds: float) -> Counter[str]:
    """Runs the workload of `seed` for about `seconds`; returns `Workload.counts`. Raises AssertionError."""
    shards, replicas = TOPOLOGIES[seed % len(TOPOLOGIES)]
    with running_cluster(directory, shards=shards, replicas=replicas, REQUIREPASS=PASSWORD) as cluster:
        workload, rounds = Workload(cluster, seed), max(1, round(seconds / ROUND_S))
        keys = [cluster.keys_of_shard(shard, 1)[0] for shard in range(shards)]
        for _ in range(rounds):
            workload.run_round(seconds / rounds)
            check_recovery(cluster, keys)
        check_nodes(cluster)
        cluster.stop()
        return workload.counts


def main() -> None:
    parser = argparse.ArgumentParser(description="Runs the mixed workload; stops at the first seed that fails.")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many consecutive seeds to run")
    parser.add_argument("--seconds", type=float, default=60, help="the duration of each run")
    options = parser.parse_args()
    for seed in range(options.seed, options.seed + options.seeds):
        directory = Path(tempfile.mkdtemp(prefix=f"respkv-mixed-{seed}-"))
        print(f"seed {seed}: {directory} (kept on failure)", flush=True)
        print(dict(run(directory, seed, options.seconds).most_common()), flush=True)
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
