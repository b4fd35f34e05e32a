"""Clients that write continuously and record each outcome: acknowledged, not applied, or unknown.

Each writer connects to one node and reconnects after a failure. It has its own keys on all shards: counters that it
increments, and keys that it sets once to a unique value. It pipelines a few commands at a time and matches replies in
order; commands in flight when the connection breaks may have been applied. Occasionally it sends only pipelines of SETs
for a while.

A writer pauses between pipelines, to leave CPU time for starting nodes. It runs at full speed while a test waits for
its progress and shortly afterwards, so that the next fault finds commands in flight.

`check` verifies that every acknowledged SET is present, that a SET rejected as not applied is absent, and that each
counter lies between its acknowledged increments and those plus the unknown ones.
"""

from __future__ import annotations

import itertools
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import hiredis

from tests.support.cluster import POLL_S, START_S, NodeProcess, TestCluster, wait_until

COUNTERS = 6
SETS_MIN = 8  # in a SET-only pipeline
PIPELINE_MAX = 6
PIPELINES_MAX = 100
REPLY_S = 30.0
THINK_S = 0.1  # the mean pause between pipelines
BURST_ACKS = 60  # how far a burst continues after a wait for progress

_numbers = itertools.count(1)  # gives each writer a unique name, and so unique keys

Command = tuple[bytes, ...]


class Writer(threading.Thread):
    """A client of `node`. `errors` and `pauses` record what it observed, and `fault` any invariant violation."""

    def __init__(self, node: NodeProcess, name: str, *, scripts: bool = False) -> None:
        super().__init__(name=name, daemon=True)
        self._scripts = scripts  # whether it increments by EVAL
        self.node = node
        self.acknowledged: dict[bytes, bytes] = {}
        self.refused: set[bytes] = set()
        self.unknown: set[bytes] = set()
        self.increments: Counter[bytes] = Counter()
        self.increments_unknown: Counter[bytes] = Counter()
        self.errors: list[str] = []
        self.reconnects = 0
        self.acks = 0
        self.longest_pause_s = 0.0
        self.fault: str | None = None
        self._counted: dict[bytes, int] = {}
        self._stop_asked = threading.Event()
        self._socket: socket.socket | None = None
        self._reader = hiredis.Reader()
        self._random = random.Random(name)
        self._number = 0
        self._burst_until = BURST_ACKS
        self._pipelines = 0  # remaining SET-only pipelines
        self._last_reply_at = time.monotonic()

    def run(self) -> None:
        try:
            while not self._stop_asked.is_set():
                if self._socket is None:
                    self._connect()
                else:
                    self._exchange(self._commands())
                    if self.acks >= self._burst_until:
                        self._stop_asked.wait(self._random.uniform(0, 2 * THINK_S))
        except Exception as error:  # noqa: BLE001 - reported by `check`
            self.fault = f"{type(error).__name__}: {error}"
        finally:
            if self._socket is not None:
                self._socket.close()

    def stop(self) -> None:
        self._stop_asked.set()
        self.join(REPLY_S + 5)
        assert not self.is_alive(), f"{self.name} hangs"

    def burst(self, acks: int) -> int:
        """Writes without pauses for at least `acks` more acknowledgements. Returns the count after those."""
        target = self.acks + acks
        self._burst_until = target + BURST_ACKS
        return target

    def restart_clock(self) -> None:
        """Resets `longest_pause_s`."""
        self.longest_pause_s, self._last_reply_at = 0.0, time.monotonic()

    # -- internals

    def _connect(self) -> None:
        try:
            self._socket = self.node.connect(REPLY_S)
            self._reader = hiredis.Reader()
        except OSError:
            self._stop_asked.wait(POLL_S)

    def _commands(self) -> list[Command]:
        if self._random.random() < 0.01:
            self._pipelines = self._random.randint(1, PIPELINES_MAX)
        if self._pipelines > 0:
            self._pipelines -= 1
            return [self._set() for _ in range(self._random.randint(SETS_MIN, 2 * SETS_MIN))]
        commands: list[Command] = []
        for _ in range(self._random.randint(1, PIPELINE_MAX)):
            if self._random.random() < 0.5:
                commands.append((b"INCR", f"count:{self.name}:{self._random.randrange(COUNTERS)}".encode()))
            else:
                commands.append(self._set())
        return commands

    def _set(self) -> Command:
        self._number += 1
        key = f"set:{self.name}:{self._number}".encode()
        return b"SET", key, key + b"=" + b"v" * self._random.randrange(300)

    def _exchange(self, commands: Sequence[Command]) -> None:
        assert self._socket is not None
        done = 0
        try:
            self._socket.sendall(b"".join(hiredis.pack_command(self._words(command)) for command in commands))
            while done < len(commands):
                reply = self._reader.gets()
                if reply is False:
                    data = self._socket.recv(65536)
                    if not data:
                        raise ConnectionResetError
                    self._reader.feed(data)
                    continue
                self._note(commands[done], reply)
                done += 1
        except OSError as error:
            if isinstance(error, TimeoutError):
                self.errors.append("no reply")
            for command in commands[done:]:
                self._note_unknown(command)
            self.reconnects += 1
            self._socket.close()
            self._socket = None

    def _words(self, command: Command) -> Command:
        if command[0] != b"INCR" or not self._scripts:
            return command
        return b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", command[1]

    def _note(self, command: Command, reply: Any) -> None:
        if isinstance(reply, hiredis.ReplyError):
            self._note_error(command, str(reply))
            return
        now = time.monotonic()
        self.longest_pause_s = max(self.longest_pause_s, now - self._last_reply_at)
        self._last_reply_at = now
        self.acks += 1
        key = command[1]
        if command[0] == b"SET":
            assert reply == b"OK", (command, reply)
            self.acknowledged[key] = command[2]
            return
        self.increments[key] += 1
        least, most = self._counted.get(key, 0) + 1, self.increments[key] + self.increments_unknown[key]
        assert least <= reply <= most, f"INCR {key!r} answered {reply}, which must be from {least} to {most}"
        self._counted[key] = reply

    def _note_error(self, command: Command, text: str) -> None:
        self.errors.append(text)
        if "may have been applied" in text:
            self._note_unknown(command)
            return
        assert "not applied" in text, text
        if command[0] == b"SET":
            self.refused.add(command[1])

    def _note_unknown(self, command: Command) -> None:
        if command[0] == b"SET":
            self.unknown.add(command[1])
        else:
            self.increments_unknown[command[1]] += 1


@contextmanager
def writing(nodes: Sequence[NodeProcess], per_node: int = 2, *, scripts: bool = False) -> Iterator[list[Writer]]:
    """Runs writers on each of `nodes` during the block. Each has been acknowledged at least once on entry."""
    writers = [
        Writer(node, f"{node.name}.{next(_numbers)}", scripts=scripts) for node in nodes for _ in range(per_node)
    ]
    for writer in writers:
        writer.start()
    try:
        wait_until(lambda: all(writer.acks for writer in writers), "every writer is acknowledged")
        wait_for_progress(writers, 1)  # starts a burst
        for writer in writers:
            writer.restart_clock()
        yield writers
    finally:
        for writer in writers:
            writer.stop()


def wait_for_progress(writers: Sequence[Writer], acks: int = 30, timeout_s: float = START_S) -> None:
    """Waits until each of `writers` has had `acks` more acknowledgements."""
    targets = [writer.burst(acks) for writer in writers]
    wait_until(
        lambda: all(writer.acks >= count or writer.fault for writer, count in zip(writers, targets, strict=True)),
        "the writers make progress",
        timeout_s,
    )
    for writer in writers:  # the faster ones have ended their burst
        writer.burst(0)


def check(cluster: TestCluster, writers: Sequence[Writer]) -> None:
    """Checks the outcome of every write on every node, and then that the replicas are equal."""
    for writer in writers:
        assert writer.fault is None, f"{writer.name}: {writer.fault}"
    for node in cluster.running:
        with node.client() as client:
            for writer in writers:
                _check_sets(node, writer, client)
                _check_counters(node, writer, client)
    cluster.assert_replicas_equal()


def _check_sets(node: NodeProcess, writer: Writer, client: Any) -> None:
    acknowledged = list(writer.acknowledged.items())
    for start in range(0, len(acknowledged), 500):
        part = acknowledged[start : start + 500]
        for (key, value), found in zip(part, client.mget([key for key, _ in part]), strict=True):
            assert found == value, f"on {node.name}, {key!r} was acknowledged but is {found!r}"
    for key in writer.refused:
        assert client.get(key) is None, f"on {node.name}, {key!r} was 'not applied' but exists"


def _check_counters(node: NodeProcess, writer: Writer, client: Any) -> None:
    for key in set(writer.increments) | set(writer.increments_unknown):
        value, least = int(client.get(key) or 0), writer.increments[key]
        most = least + writer.increments_unknown[key]
        assert least <= value <= most, f"on {node.name}, {key!r} is {value}, which must be from {least} to {most}"


def on_other_nodes(writers: Sequence[Writer], node: NodeProcess) -> list[Writer]:
    return [writer for writer in writers if writer.node is not node]


def assert_no_errors(writers: Sequence[Writer]) -> None:
    """Asserts that the writers saw no disconnect or error, so no command waited longer than `cluster-timeout-ms`."""
    for writer in writers:
        assert (writer.errors, writer.reconnects) == ([], 0), writer.name
