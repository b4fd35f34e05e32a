"""Threads that write continuously to real nodes, and record each outcome in a `WriteLog`.

Each writer connects to one node and reconnects after a failure. It pauses between pipelines, to leave CPU time for
starting nodes. It runs at full speed while a test waits for its progress and shortly afterwards, so that the next fault
finds commands in flight.
"""

from __future__ import annotations

import itertools
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import hiredis

from tests.support.cluster import POLL_S, START_S, NodeProcess, TestCluster, wait_until
from tests.support.write_log import Command, WriteLog

REPLY_S = 30.0
THINK_S = 0.1  # the mean pause between pipelines
BURST_ACKS = 60  # how far a burst continues after a wait for progress

_numbers = itertools.count(1)  # gives each writer a unique name, and so unique keys


class Writer(WriteLog, threading.Thread):
    """A client of `node`. `fault` records any invariant violation."""

    def __init__(self, node: NodeProcess, name: str) -> None:
        threading.Thread.__init__(self, daemon=True)
        WriteLog.__init__(self, name)
        self.node = node
        self.fault: str | None = None
        self._stop_asked = threading.Event()
        self._socket: socket.socket | None = None
        self._reader = hiredis.Reader()
        self._burst_until = BURST_ACKS

    def run(self) -> None:
        try:
            while not self._stop_asked.is_set():
                if self._socket is None:
                    self._connect()
                else:
                    self._exchange(self.next_pipeline())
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

    # -- internals

    def _connect(self) -> None:
        try:
            self._socket = self.node.connect(REPLY_S)
            self._reader = hiredis.Reader()
        except OSError:
            self._stop_asked.wait(POLL_S)

    def _exchange(self, commands: Sequence[Command]) -> None:
        assert self._socket is not None
        replies = []
        try:
            self._socket.sendall(b"".join(map(hiredis.pack_command, commands)))
            while len(replies) < len(commands):
                if (reply := self._reader.gets()) is not False:
                    replies.append(reply)
                elif data := self._socket.recv(65536):
                    self._reader.feed(data)
                else:
                    raise ConnectionResetError
        except OSError as error:
            if isinstance(error, TimeoutError):
                self.errors.append("no reply")
            self._socket.close()
            self._socket = None
        self.record(commands, replies)


@contextmanager
def writing(nodes: Sequence[NodeProcess], per_node: int = 2) -> Iterator[list[Writer]]:
    """Runs writers on each of `nodes` during the block. Each has been acknowledged at least once on entry."""
    writers = [Writer(node, f"{node.name}.{next(_numbers)}") for node in nodes for _ in range(per_node)]
    for writer in writers:
        writer.start()
    try:
        wait_until(lambda: all(writer.acks for writer in writers), "every writer is acknowledged")
        wait_for_progress(writers, 1)  # starts a burst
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
                writer.check(client, node.name)
    cluster.assert_replicas_equal()
