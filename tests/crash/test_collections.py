"""Writes continuously to large collections of every type while nodes are killed, lag, are corrupted and merge.

Each collection holds a range of numbers. Its writer appends at the end and removes from the start, and after any fault
the collection must hold exactly that range.
"""

from __future__ import annotations

import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.constants.tunables import Tunables
from tests.crash.harness.directories import flip, is_repaired, sealed_files
from tests.support.cluster import (
    ROOT,
    SHORT_TRANSFER_BACKOFF,
    START_S,
    NodeProcess,
    TestCluster,
    environment,
    running_cluster,
    wait_until,
)

pytestmark = pytest.mark.campaign

SIZE = 15_000
STEP = 100
PAUSE_S = 0.03
KINDS = ("hash", "set", "zset", "list")
TUNABLES = Tunables(**SHORT_TRANSFER_BACKOFF, spool_data_multiple=0)  # a lagging node needs a snapshot

# A command with an unknown outcome can still take effect after a later read, so only idempotent commands are retried.
# These scripts change the list only if its end (or start) is still the number in ARGV[1].
PUSH_ONCE = """
if (redis.call('LINDEX', KEYS[1], -1) or '-1') == ARGV[1] then redis.call('RPUSH', KEYS[1], unpack(ARGV, 2)) end
return redis.call('LLEN', KEYS[1])
"""
POP_ONCE = """
if redis.call('LINDEX', KEYS[1], 0) == ARGV[1] then redis.call('LPOP', KEYS[1], ARGV[2]) end
return redis.call('LLEN', KEYS[1])
"""


class Window(threading.Thread):
    """A sliding range of numbers in the collection `key`, and the thread that writes it."""

    def __init__(self, cluster: TestCluster, key: str, size: int = SIZE) -> None:
        super().__init__()
        self.key = key
        self.kind = key.partition("{")[0]
        self.first = self.end = 0
        self.steps = 0
        self.error: BaseException | None = None
        self.stopping = threading.Event()
        self._cluster = cluster
        self._client: redis.Redis | None = None
        while self.end < size:
            self._add(1000)

    def run(self) -> None:
        try:
            while not self.stopping.wait(PAUSE_S):
                self._add(STEP)
                self._remove(STEP)
                self.steps += 1
        except BaseException as error:  # noqa: BLE001 - the test raises it
            self.error = error

    def _ask(self, *args: Any) -> Any:
        """Returns the reply of any node that answers. A command with an unknown outcome is retried."""
        end = time.monotonic() + START_S
        while True:
            try:
                if self._client is None:
                    self._client = random.choice(self._cluster.running or self._cluster.nodes).client()
                return self._client.execute_command(*args)
            except redis.RedisError:
                if time.monotonic() > end:
                    raise
                if self._client is not None:
                    self._client.close()
                self._client = None
                time.sleep(0.1)

    def _add(self, count: int) -> None:
        numbers = range(self.end, self.end + count)
        match self.kind:
            case "hash":
                self._ask("HSET", self.key, *[word for number in numbers for word in (number, f"value {number}")])
            case "set":
                self._ask("SADD", self.key, *numbers)
            case "zset":
                self._ask("ZADD", self.key, *[word for number in numbers for word in (number, number)])
            case "list":
                assert self._ask("EVAL", PUSH_ONCE, 1, self.key, self.end - 1, *numbers) == numbers.stop - self.first
        self.end += count

    def _remove(self, count: int) -> None:
        numbers = range(self.first, self.first + count)
        match self.kind:
            case "list":
                assert self._ask("EVAL", POP_ONCE, 1, self.key, self.first, count) == self.end - numbers.stop
            case kind:
                self._ask({"hash": "HDEL", "set": "SREM", "zset": "ZREM"}[kind], self.key, *numbers)
        self.first += count

    def content(self, client: redis.Redis) -> list[int]:
        match self.kind:
            case "hash":
                found = dict(client.hscan_iter(self.key, count=1000))
                assert all(value == b"value " + field for field, value in found.items())
                return sorted(map(int, found))
            case "set":
                return sorted(set(map(int, client.sscan_iter(self.key, count=1000))))
            case kind:
                read: Callable[..., Any] = client.zrange if kind == "zset" else client.lrange
                parts = [read(self.key, start, start + 999) for start in range(0, self.end - self.first, 1000)]
                return [int(item) for part in parts for item in part]


@contextmanager
def written(windows: list[Window]) -> Iterator[None]:
    """Keeps writing to all windows during the block."""
    for window in windows:
        window.start()
    try:
        yield
        wait_for_progress(windows)
    finally:
        for window in windows:
            window.stopping.set()
        for window in windows:
            window.join()
    for window in windows:
        if window.error is not None:
            raise window.error


def wait_for_progress(windows: list[Window], steps: int = 5) -> None:
    """Waits until each window has advanced by `steps`."""
    targets = {window: window.steps + steps for window in windows}
    wait_until(
        lambda: all(each.steps >= steps or each.error for each, steps in targets.items()), "the collections are written"
    )


def check(cluster: TestCluster, windows: list[Window]) -> None:
    cluster.assert_replicas_equal()
    for window, node in zip(windows, cluster.nodes * 2, strict=False):
        with node.client() as client:
            assert window.content(client) == list(range(window.first, window.end)), window.key


def write_until_trimmed(cluster: TestCluster, victim: NodeProcess, windows: list[Window]) -> None:
    """Writes until the entries that `victim` lacks have been trimmed from the other journals."""
    others = [node for node in cluster.nodes if node is not victim]
    seen = max(int(node.shards()[0]["last"]) for node in others)
    wait_until(
        lambda: all(
            int(shard["last"]) - int(shard["log_entries"]) > seen for shard in (node.shards()[0] for node in others)
        ),
        "the journals are trimmed",
    )
    wait_for_progress(windows)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[TestCluster]:
    options = {"JOURNAL_KEEP_BYTES": "1mb", "JOURNAL_SEGMENT_BYTES": "1mb", "SEGMENT_BYTES": "2mb"}
    options["COLLECTION_MEMORY"] = "10mb"  # less than the collections need
    with running_cluster(tmp_path, shards=1, tunables=TUNABLES, **options) as cluster:
        yield cluster


def test_large_collections_survive_crashes_lag_and_corruption(cluster: TestCluster) -> None:
    windows = [Window(cluster, f"{kind}{{1}}") for kind in KINDS]
    kept = keys_bytes(cluster.nodes[0])
    doomed = Window(cluster, "set{2}", 100_000)
    full = keys_bytes(cluster.nodes[0])
    with written(windows):
        cluster.leader(0).kill()
        wait_for_progress(windows)
        cluster.start()
        cluster.wait_preferred_leaders()
        victim = cluster.followers(0)[0]
        victim.kill()
        with cluster.leader(0).client() as client:
            assert client.delete(doomed.key) == 1
        cluster.leader(0).kill()  # most of the data is still present; no majority remains
        time.sleep(0.5)
        cluster.start()
        wait_for_progress(windows)

        victim = cluster.followers(0)[0]
        assert victim.stop() == 0
        write_until_trimmed(cluster, victim, windows)
        logged = len(victim.log())
        victim.start()
        wait_until(lambda: "snapshot_installed" in victim.log()[logged:], "the node receives a snapshot")
        cluster.wait_ready()
        wait_until(lambda: sealed_files(victim, 0), "there is a data file to corrupt")
        assert victim.stop() == 0
        file = sealed_files(victim, 0)[-1]
        flip(file, file.stat().st_size // 2)
        found = subprocess.run(
            [sys.executable, "-m", "respkv", "check", str(victim.directory)],
            capture_output=True, text=True, cwd=ROOT, env=environment({}), check=False,
        )  # fmt: skip
        assert found.returncode == 1
        assert file.name in found.stdout
        file.with_suffix(".hint").unlink()
        victim.start()
        wait_until(lambda: "replica_repaired" in victim.log(), "the node is repaired")
        wait_until(lambda: is_repaired(victim, shards=1), "the node is a voter again")
    check(cluster, windows)
    cluster.kill_all()
    cluster.start()
    check(cluster, windows)
    wait_until(
        lambda: all(keys_bytes(node) < (kept + full) / 2 for node in cluster.nodes), "the deleted collection is removed"
    )


def keys_bytes(node: NodeProcess) -> int:
    """Returns the memory used by keys, including the parts of large collections."""
    return int(node.info()["used_memory_keys"])
