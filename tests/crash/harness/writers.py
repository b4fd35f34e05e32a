"""Threads that write continuously to real nodes, and record each outcome in a `WriteLog`.

Each writer connects to one node and reconnects after a failure. It pauses between pipelines, to leave CPU time for
starting nodes. It runs at full speed while a test waits for its progress and shortly afterwards, so that the next fault
finds commands in flight.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.crash.harness.clients import Connection
from tests.support.cluster import REPLY_S, START_S, NodeProcess, TestCluster, wait_until
from tests.support.write_log import WriteLog

THINK_S = 0.1  # the mean pause between pipelines
BURST_REPLIES = 50  # how much longer a burst continues than that of other clients, because pipelines are long

_numbers = itertools.count(1)  # gives each writer a unique name, and so unique keys


class Writer(Connection, WriteLog):
    """A client of `node`. `fault` records any invariant violation."""

    def __init__(self, node: NodeProcess, name: str) -> None:
        Connection.__init__(self, node, name)
        WriteLog.__init__(self, name)
        self.think_s = THINK_S

    def step(self) -> None:
        commands = self.next_pipeline()
        self.record(commands, [reply for _, reply in self.exchange(commands)])

    def burst(self, replies: int) -> None:
        super().burst(replies + BURST_REPLIES)


@contextmanager
def writing(nodes: Sequence[NodeProcess], per_node: int = 2) -> Iterator[list[Writer]]:
    """Runs writers on each of `nodes` during the block. Each has been acknowledged at least once on entry."""
    writers = [Writer(node, f"{node.name}.{next(_numbers)}") for node in nodes for _ in range(per_node)]
    for writer in writers:
        writer.burst(0)
        writer.start()
    try:
        wait_until(lambda: all(writer.acks for writer in writers), "every writer is acknowledged")
        wait_for_progress(writers, 1)  # starts a burst
        yield writers
    finally:
        for writer in writers:
            writer.stop()
        for writer in writers:
            writer.join(REPLY_S + 5)
            assert not writer.is_alive(), f"{writer.name} hangs"


def wait_for_progress(writers: Sequence[Writer], acks: int = 30, timeout_s: float = START_S) -> None:
    """Waits until each of `writers` has had `acks` more acknowledgements."""
    targets = [writer.acks + acks for writer in writers]
    for writer in writers:
        writer.burst(acks)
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
