"""Starts server processes and provides a minimal client that exposes replies as they appear on the wire."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import hiredis

from tests.support.cluster import ROOT, STABLE_LEADERS, START_S, free_ports, wait_until

HOST = "127.0.0.1"
_MARK = b"<the end>"


class Wire:
    """A client connection. Calling it returns the reply parsed by hiredis; `raw` returns the reply's bytes.

    A command is either a space-separated string or a list of arguments.
    """

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port), timeout=START_S)
        self._reader = hiredis.Reader()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *args: object) -> None:
        self.socket.close()

    def send(self, *commands: str | Sequence[bytes]) -> None:
        arguments = [c.encode().split() if isinstance(c, str) else list(c) for c in commands]
        self.socket.sendall(b"".join(hiredis.pack_command(tuple(args)) for args in arguments))

    def raw(self, command: str | Sequence[bytes]) -> bytes:
        """Returns the raw reply to `command`. An ECHO marks its end, so the client must be allowed to run ECHO."""
        self.send(command, [b"ECHO", _MARK])
        end = b"$%d\r\n%b\r\n" % (len(_MARK), _MARK)
        found = b""
        while not found.endswith(end):
            found += self._receive()
        return found.removesuffix(end)

    def __call__(self, command: str | Sequence[bytes]) -> object:
        """Sends `command` and returns the next reply. An error is returned as `hiredis.ReplyError`, not raised."""
        self.send(command)
        return self.reply()

    def reply(self) -> object:
        """Waits for and returns the next reply or push message."""
        while (reply := self._reader.gets()) is False:
            self._reader.feed(self._receive())
        return reply

    def rest_of_line(self) -> bytes:
        """Reads exactly one line from the socket, without reading ahead."""
        found = b""
        while not found.endswith(b"\r\n"):
            byte = self.socket.recv(1)
            assert byte, "the server closed the connection"
            found += byte
        return found

    def rest(self) -> bytes:
        """Reads until the server closes the connection."""
        found = b""
        try:
            while data := self.socket.recv(65536):
                found += data
        except ConnectionResetError:
            pass
        return found

    def _receive(self) -> bytes:
        data = self.socket.recv(1 << 20)
        if not data:
            raise EOFError("the server closed the connection")
        return data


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
    command = [sys.executable, "-m", "respkv", "server", "--dir", str(directory / "data"), "--port", str(port)]
    if "--enable-debug-command" not in options:
        command += ["--enable-debug-command", "yes"]
    with running_processes([([*command, *options], port)], directory) as processes:
        wait_until(lambda: accepts_connections(processes[0], port + 1000))
        yield port


@contextmanager
def respkv_cluster(directory: Path, count: int, *, shards: int, replicas: int) -> Iterator[list[int]]:
    """Runs a cluster of `count` nodes and yields their ports once every shard has its preferred leader."""
    first = free_ports(count)
    ports = [first + i for i in range(count)]
    nodes = ",".join(f"n{i + 1}={HOST}:{port}" for i, port in enumerate(ports))
    shared = ["--cluster-nodes", nodes, "--cluster-secret", "s", "--cluster-id", "tests"]
    shared += ["--cluster-shards", str(shards), "--cluster-replicas", str(replicas)]
    shared += [f"--{name.lower().replace('_', '-')}={value}" for name, value in STABLE_LEADERS.items()]
    server = [sys.executable, "-m", "respkv", "server", "--enable-debug-command", "yes", *shared]
    commands = [
        ([*server, "--node", f"n{i + 1}", "--dir", str(directory / str(i))], port) for i, port in enumerate(ports)
    ]
    with running_processes(commands, directory):
        wait_until(lambda: all(_leaders_settled(port, min(count, shards)) for port in ports))
        yield ports


def _leaders_settled(port: int, leaders: int) -> bool:
    """Returns whether exactly the first `leaders` nodes lead shards. Shard i prefers node i modulo the node count."""
    with Wire(port) as wire:
        info = bytes(wire("CLUSTER INFO"))  # type: ignore[call-overload]
        lines = bytes(wire("CLUSTER NODES")).splitlines()  # type: ignore[call-overload]
    leading = [len(line.split(b" ")) > 8 for line in lines]
    return b"cluster_state:ok\r\n" in info and leading == [i < leaders for i in range(len(lines))]
