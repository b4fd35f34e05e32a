"""While nodes are killed, each transaction is applied once or not at all, and no update is lost.

Clients on every node increment shared counters with WATCH, GET, MULTI, SET, APPEND and EXEC, and record the replies.
The APPEND logs the client's identity in the same transaction, so the history can be checked afterwards.
"""

from __future__ import annotations

import itertools
import random
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import hiredis

from tests.support.cluster import POLL_S, NodeProcess, TestCluster, running_cluster, wait_until
from tests.support.wire import Wire

_numbers = itertools.count(1)


class TransactionClient(threading.Thread):
    """A client of `node` that increments each key `n{tag}` in turn and logs the increment in `log{tag}`."""

    def __init__(self, node: NodeProcess, tags: Sequence[str]) -> None:
        super().__init__(name=f"{node.name}.{next(_numbers)}", daemon=True)
        self.node = node
        self.tags = tags
        self.done: dict[str, set[str]] = {tag: set() for tag in tags}
        self.not_done: dict[str, set[str]] = {tag: set() for tag in tags}
        self.acks = 0
        self.aborted = 0
        self.fault: str | None = None
        self._stop_asked = threading.Event()

    def run(self) -> None:
        mark = ""
        try:
            for number in itertools.count():
                if self._stop_asked.is_set():
                    return
                mark = f"{self.name}#{number}"
                try:
                    with Wire(self.node.port) as wire:
                        for step in itertools.count():
                            if self._stop_asked.is_set():
                                return
                            self._count(wire, self.tags[(number + step) % len(self.tags)], f"{mark}.{step}")
                except (OSError, EOFError):
                    self._stop_asked.wait(POLL_S)
        except Exception as error:  # noqa: BLE001 - reported by `check`
            self.fault = f"{mark}: {type(error).__name__}: {error}"

    def stop(self) -> None:
        self._stop_asked.set()
        self.join(30)
        assert not self.is_alive(), f"{self.name} hangs"

    def _count(self, wire: Wire, tag: str, mark: str) -> None:
        counter, log = f"n{{{tag}}}", f"log{{{tag}}}"
        for command in (f"WATCH {counter}", f"GET {counter}"):
            value = wire(command)
            if isinstance(value, hiredis.ReplyError):
                assert "not applied" in str(value), value
                return
        following = int(value or 0) + 1  # type: ignore[call-overload]
        for command in ("MULTI", f"SET {counter} {following}", f"APPEND {log} {mark};"):
            reply = wire(command)
            assert reply in (b"OK", b"QUEUED"), reply
        reply = wire("EXEC")
        if isinstance(reply, list):
            assert reply[0] == b"OK", reply
            self.done[tag].add(mark)
            self.acks += 1
            self._stop_asked.wait(random.random() * 0.05)
        elif reply is None:
            self.not_done[tag].add(mark)
            self.aborted += 1
            self._stop_asked.wait(random.random() * 0.1)  # otherwise clients on the leader starve the others
        elif "may have been applied" not in str(reply):
            assert "not applied" in str(reply), reply
            self.not_done[tag].add(mark)


@contextmanager
def counting(cluster: TestCluster, tags: Sequence[str]) -> Iterator[list[TransactionClient]]:
    writers = [TransactionClient(node, tags) for node in cluster.nodes for _ in range(2)]
    for writer in writers:
        writer.start()
    try:
        wait_for_progress(writers)
        yield writers
    finally:
        for writer in writers:
            writer.stop()


def wait_for_progress(writers: Sequence[TransactionClient], acks: int = 5) -> None:
    """Waits until each client has `acks` more acknowledged increments."""
    targets = [writer.acks + acks for writer in writers]
    wait_until(
        lambda: all(writer.acks >= count or writer.fault for writer, count in zip(writers, targets, strict=True)),
        "the clients make progress",
    )


def check(cluster: TestCluster, tags: Sequence[str], writers: Sequence[TransactionClient]) -> None:
    """Asserts that acknowledged transactions were applied atomically and once, and rejected ones not at all."""
    for writer in writers:
        assert writer.fault is None, f"{writer.name}: {writer.fault}"
    for node in cluster.running:
        for tag in tags:
            with node.client() as client:
                value, log = client.mget(f"n{{{tag}}}", f"log{{{tag}}}")
            marks = Counter(log.decode().split(";")[:-1])
            assert int(value) == marks.total(), (
                f"{node.name}: the counter is {value} after {marks.total()} transactions"
            )
            assert set(marks.values()) == {1}, f"{node.name}: a transaction was applied twice"
            for writer in writers:
                assert writer.done[tag] <= marks.keys(), f"{node.name}: an acknowledged transaction is lost"
                assert not writer.not_done[tag] & marks.keys(), f"{node.name}: a rejected transaction was applied"
    cluster.assert_replicas_equal()


def test_counters_lose_no_update_when_each_leader_is_killed(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        cluster.wait_preferred_leaders()
        tags = [cluster.keys_of_shard(shard, 1)[0].split("{")[1].split("}")[0] for shard in range(3)]
        with counting(cluster, tags) as writers:
            for shard in range(3):
                leader = cluster.leader(shard)
                leader.kill()
                wait_for_progress([writer for writer in writers if writer.node is not leader])
                leader.start()
                cluster.wait_ready()
                wait_for_progress(writers)
        assert sum(writer.aborted for writer in writers), "the clients never conflicted"
        check(cluster, tags, writers)


def test_counters_lose_no_update_when_all_nodes_are_killed(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        tags = [cluster.keys_of_shard(0, 1)[0].split("{")[1].split("}")[0]]
        with counting(cluster, tags) as writers:
            for _ in range(2):
                cluster.kill_all()
                cluster.start()
                wait_for_progress(writers)
        check(cluster, tags, writers)
