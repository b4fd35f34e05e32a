"""Starts servers for tests that inject no faults.

The servers have long timeouts, so that a process that stalls on a loaded machine does not change a reply, and small
journal segments, because a node fills its first segment with zeros at startup.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import msgspec

from respkv import Server
from respkv.tunables import DEFAULT_TUNABLES, Tunables
from tests.support.cluster import (
    ROOT,
    STABLE_LEADERS,
    STABLE_LINKS,
    START_S,
    TestCluster,
    free_ports,
    running_cluster,
    wait_until,
)
from tests.support.wire import HOST, Wire

TEST_OPTIONS = {"cluster-timeout-ms": "20000", "journal-segment-bytes": "4mb"}
# The timeouts that have no option. After each of them a node continues without a slow peer or shard.
LONG_TIMEOUTS = {
    "peer_response_timeout_s": 20.0,  # PUBLISH and PUBSUB omit the peer's subscribers
    "tracking_ready_timeout_s": 20.0,  # CLIENT TRACKING replies early, and a full invalidation follows
    "tracking_silence_s": 20.0,  # tracking clients get a full invalidation
    "acks_timeout_s": 20.0,  # WAIT counts no followers
    "cross_shard_settle_overdue_s": 20.0,  # INFO misses the last cross-shard write
}
_SERVER = [sys.executable, "-m", "tests.support.with_constants", json.dumps(LONG_TIMEOUTS), "server"]


def accepts_connections(process: subprocess.Popen[bytes], port: int) -> bool:
    assert process.poll() is None, "the server exited during startup"
    try:
        with Wire(port):
            return True
    except OSError:
        return False


@contextmanager
def running_processes(
    commands: list[tuple[list[str], int]], directory: Path
) -> Iterator[list[subprocess.Popen[bytes]]]:
    processes = []
    environ = os.environ | {"PYTHONPATH": str(ROOT)}
    try:
        for command, port in commands:
            with (directory / f"{port}.log").open("wb") as log:
                processes.append(subprocess.Popen(command, cwd=directory, env=environ, stdout=log, stderr=log))
        for process, (_, port) in zip(processes, commands, strict=True):
            wait_until(lambda process=process, port=port: accepts_connections(process, port))  # type: ignore[misc]
        yield processes
    finally:
        for process in processes:
            process.send_signal(signal.SIGTERM)
        for process in processes:
            try:
                process.wait(START_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def respkv(directory: Path, *options: str) -> Iterator[int]:
    """Runs one node with `options` and yields its standalone port. Its cluster port is 1000 higher."""
    port = free_ports(1)
    command = [*_SERVER, "--dir", str(directory / "data"), "--port", str(port)]
    defaults = TEST_OPTIONS | {"enable-debug-command": "yes"}
    command += [f"--{name}={value}" for name, value in defaults.items() if f"--{name}" not in options]
    with running_processes([([*command, *options], port)], directory) as processes:
        wait_until(lambda: accepts_connections(processes[0], port + 1000))
        wait_until(lambda: _is_ready(port, leaders=1), "the node is ready")
        yield port


def embedded_server(directory: Path | None = None, **options: Any) -> Server:
    """Starts a `respkv.Server` with `TEST_OPTIONS` and `options`."""
    return Server(directory, **{name.replace("-", "_"): value for name, value in TEST_OPTIONS.items()} | options)


def stable_cluster(
    directory: Path,
    nodes: int = 3,
    shards: int = 3,
    *,
    tunables: Tunables = DEFAULT_TUNABLES,
    constants: Mapping[str, float] | None = None,
    **options: Any,
) -> AbstractContextManager[TestCluster]:
    """Works like `running_cluster`, with the options `STABLE_LEADERS` and long timeouts where `tunables` sets none."""
    constants = {**LONG_TIMEOUTS, **STABLE_LINKS, **(constants or {}), **msgspec.to_builtins(tunables)}
    return running_cluster(directory, nodes, shards, constants=constants, **STABLE_LEADERS | options)


@contextmanager
def respkv_cluster(directory: Path, count: int, *, shards: int, replicas: int) -> Iterator[list[int]]:
    """Runs a cluster of `count` nodes and yields their ports once the cluster is ready."""
    first = free_ports(count)
    ports = [first + i for i in range(count)]
    nodes = ",".join(f"n{i + 1}={HOST}:{port}" for i, port in enumerate(ports))
    shared = ["--cluster-nodes", nodes, "--cluster-secret", "s", "--cluster-id", "tests"]
    shared += ["--cluster-shards", str(shards), "--cluster-replicas", str(replicas)]
    options = TEST_OPTIONS | {name.lower().replace("_", "-"): value for name, value in STABLE_LEADERS.items()}
    shared += [f"--{name}={value}" for name, value in options.items()]
    server = [*_SERVER, "--enable-debug-command", "yes", *shared]
    commands = [
        ([*server, "--node", f"n{i + 1}", "--dir", str(directory / str(i))], port) for i, port in enumerate(ports)
    ]
    with running_processes(commands, directory):
        wait_until(lambda: all(_is_ready(port, min(count, shards)) for port in ports), "the cluster is ready")
        yield ports


def _is_ready(port: int, leaders: int) -> bool:
    """Returns whether the node has cluster version 2, and sees exactly the first `leaders` nodes lead shards.

    A new cluster raises its version by itself. Shard i prefers node i modulo the node count.
    """
    with Wire(port) as wire:
        if b"cluster_version:2\r\n" not in wire.raw("INFO membership"):
            return False
        info = bytes(wire("CLUSTER INFO"))  # type: ignore[call-overload]
        lines = bytes(wire("CLUSTER NODES")).splitlines()  # type: ignore[call-overload]
    leading = [len(line.split(b" ")) > 8 for line in lines]
    return b"cluster_state:ok\r\n" in info and leading == [i < leaders for i in range(len(lines))]
