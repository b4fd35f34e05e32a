"""Three nodes whose files keep leaving the page cache lose nothing in a failover, a replacement and `shard add`.

    RESPKV_TEST_COLD_MB=5000 RESPKV_TEST_COLD_DIR=/mnt/volume pytest -s tests/crash/test_cold_data.py

The directory needs room for six times the data. With `-s`, each phase prints its duration.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from respkv.cli import verify
from tests.crash.harness.clients import Command, Connection
from tests.support.cluster import SMALL_FILES, START_S, NodeProcess, TestCluster, running_cluster, wait_until
from tests.support.page_cache import evict, eviction_problem

# Read at import, because RESPKV_ variables are hidden from tests.
MEGABYTES = int(os.environ.get("RESPKV_TEST_COLD_MB", "40"))
DIRECTORY = os.environ.get("RESPKV_TEST_COLD_DIR")
PHASE_S = START_S + MEGABYTES / 2
EVICT_EVERY_S = 0.5
PIPELINE_KEYS = 100
NOISE_BYTES = 32 << 20
CLIENTS = 6
SMALL_CACHES = {"READ_CACHE_BYTES": "1mb", "COLLECTION_MEMORY": "1mb", "JOURNAL_KEEP_BYTES": "4mb"}
REWRITE = b"local value = redis.call('GET', KEYS[1]) .. '+'; redis.call('SET', KEYS[1], value); return #value"

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(6 * PHASE_S)]


@cache
def noise() -> bytes:
    """Values are slices of this, so they are incompressible, and cheap to produce again."""
    return random.Random(0).randbytes(NOISE_BYTES)


@dataclass(slots=True)
class Key:
    """A string that each update extends by a byte, or a hash in which it increments a field.

    The key has had between `updates_min` and `updates_max` updates. These differ after an unknown outcome.
    """

    name: bytes
    is_hash: bool
    offset: int
    size_bytes: int
    updates_min: int = 0
    updates_max: int = 0

    @property
    def body(self) -> bytes:
        return noise()[self.offset : self.offset + self.size_bytes]

    def create(self) -> Command:
        return (b"HSET", self.name, b"body", self.body) if self.is_hash else (b"SET", self.name, self.body)

    def read(self) -> Command:
        return (b"HMGET", self.name, b"body", b"updates") if self.is_hash else (b"GET", self.name)

    def update(self, rng: random.Random) -> Command:
        self.updates_max += 1
        if self.is_hash:
            return (b"HINCRBY", self.name, b"updates", b"1")
        return rng.choice([(b"APPEND", self.name, b"+"), (b"EVAL", REWRITE, b"1", self.name)])

    def check_read(self, reply: Any) -> None:
        value = reply[0] if self.is_hash else reply
        assert value is not None, f"{self} is missing"
        updates = int(reply[1] or 0) if self.is_hash else len(value) - self.size_bytes
        is_intact = value == self.body + (b"" if self.is_hash else b"+" * updates)
        assert is_intact, f"{self} has a wrong value"
        self._observe(updates)

    def check_update(self, reply: int) -> None:
        self.updates_min += 1
        self._observe(reply if self.is_hash else reply - self.size_bytes)

    def _observe(self, updates: int) -> None:
        assert self.updates_min <= updates <= self.updates_max, f"{self} has {updates} updates"
        self.updates_min = updates


def make_keys() -> list[Key]:
    """Returns `MEGABYTES` of keys. Over 90% of the bytes are in values of 16 to 64 kB."""
    rng, keys, left_bytes = random.Random(1), [], MEGABYTES * 10**6
    ranges = [(10, 2000), (2000, 16_000), (16_000, 64_000), (64_000, 2_000_000)]
    while left_bytes > 0:
        size_bytes = rng.randrange(*rng.choices(ranges, weights=(349, 50, 600, 1))[0])
        keys.append(Key(b"key:%d" % len(keys), rng.random() < 0.2, rng.randrange(NOISE_BYTES - size_bytes), size_bytes))
        left_bytes -= size_bytes
    return keys


class Worker(Connection):
    """Reads and updates `keys`, which no other client uses, and checks every reply."""

    def __init__(self, node: NodeProcess, name: str, keys: Sequence[Key]) -> None:
        super().__init__(node, name)
        self.think_s = 0.1
        self.acks = 0
        self._keys = keys

    def step(self) -> None:
        keys = self.random.choices(self._keys, k=self.random.randint(1, 6))
        keys.append(keys[0])  # a cold read must keep its place among the commands for its key
        commands = [key.update(self.random) if self.random.random() < 0.5 else key.read() for key in keys]
        for position, reply in self.exchange(commands):
            key = keys[position]
            is_update = commands[position] != key.read()
            if isinstance(reply, Exception):
                code = self.note_error(reply)
                assert code in ("CLUSTERDOWN", "TRYAGAIN", "TIMEOUT"), f"{key}: {reply}"
                key.updates_max -= is_update and code != "TIMEOUT"
            elif is_update:
                key.check_update(reply)
                self.acks += 1
            else:
                key.check_read(reply)


def wait_for_progress(workers: Sequence[Worker], acks: int = 30) -> None:
    """Waits for more acknowledged updates from each worker, and fails if one has seen a wrong reply."""
    targets = {worker: worker.acks + acks for worker in workers}
    for worker in workers:
        worker.burst(4 * acks)
    wait_until(lambda: all(each.fault or each.acks >= targets[each] for each in workers), "the clients make progress")
    assert not [worker.fault for worker in workers if worker.fault]


@contextmanager
def under_load(nodes: Sequence[NodeProcess], keys: Sequence[Key]) -> Iterator[list[Worker]]:
    workers = [Worker(nodes[at % len(nodes)], f"client {at}", keys[at::CLIENTS]) for at in range(CLIENTS)]
    for worker in workers:
        worker.start()
    try:
        wait_for_progress(workers)
        yield workers
    finally:
        for worker in workers:
            worker.stop()
        for worker in workers:
            worker.join()
    assert not [worker.fault for worker in workers if worker.fault]


@contextmanager
def phase(title: str, cluster: TestCluster, workers: Sequence[Worker] = ()) -> Iterator[None]:
    """Prints the duration of the block, and what the clients saw during it."""
    began, acks = time.monotonic(), sum(worker.acks for worker in workers)
    for worker in workers:
        worker.pause_s = 0.0
    yield
    wait_for_progress(workers)
    terms = [int(shard["term"]) for shard in cluster.running[0].shards().values()]
    line = f"{title}: {time.monotonic() - began:.1f} s, terms {terms}"
    if workers:
        errors = Counter(text for worker in workers for at, text in worker.errors if at >= began)
        line += f", {sum(worker.acks for worker in workers) - acks:,} updates"
        line += (
            f", longest gap between replies {max(worker.pause_s for worker in workers):.1f} s, errors {dict(errors)}"
        )
    print(line, flush=True)


def for_every_key(
    cluster: TestCluster, keys: Sequence[Key], command: Callable[[Key], Command], check: Callable[[Key, Any], None]
) -> None:
    """Sends an idempotent command for each key to its shard's leader, and repeats a pipeline that fails."""
    shards = cluster.shards_of(key.name for key in keys)

    def send(shard: int) -> None:
        own = [key for key, owner in zip(keys, shards, strict=True) if owner == shard]
        with cluster.leader(shard).client() as client:
            for first in range(0, len(own), PIPELINE_KEYS):
                some = own[first : first + PIPELINE_KEYS]

                def execute(some: list[Key] = some) -> list[Any]:
                    pipeline = client.pipeline(transaction=False)
                    for key in some:
                        pipeline.execute_command(*command(key))
                    return pipeline.execute()

                for key, reply in zip(some, wait_until(execute, "a pipeline succeeds"), strict=True):
                    check(key, reply)

    with ThreadPoolExecutor(cluster.shard_count) as pool:
        list(pool.map(send, cluster.shard_ids))


def change(node: NodeProcess, *request: str) -> None:
    """Runs a membership change to its end. `TestCluster.change` has a fixed timeout."""
    number = json.loads(node.call("CLUSTER", "CHANGE", *request))["change"]

    def has_ended() -> bool:
        return (json.loads(node.call("CLUSTER", "CHANGE", "STATUS"))["last_change"] or {}).get("id") == number

    wait_until(has_ended, f"{request[0]} ends", PHASE_S)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[TestCluster]:
    """A cluster whose files are continually evicted. Its logs are kept in `tmp_path`."""
    if problem := eviction_problem(Path(DIRECTORY or tmp_path)):
        (pytest.fail if DIRECTORY else pytest.skip)(problem)
    stopping = threading.Event()

    def keep_evicting() -> None:
        while not stopping.wait(EVICT_EVERY_S):
            evict(Path(directory))

    with (
        tempfile.TemporaryDirectory(prefix="cold-", dir=DIRECTORY or tmp_path) as directory,
        running_cluster(Path(directory), shards=2, start=False, **SMALL_CACHES) as cluster,
    ):
        if MEGABYTES >= 1000:  # enough to exceed the default sizes of files and caches
            for options in (cluster.options, *(node.options for node in cluster.nodes)):
                for name in (*SMALL_FILES, "READ_CACHE_BYTES", "JOURNAL_KEEP_BYTES"):
                    del options[name]
        evictor = threading.Thread(target=keep_evicting)
        evictor.start()
        try:
            cluster.start()
            cluster.wait_preferred_leaders()
            yield cluster
        finally:
            stopping.set()
            evictor.join()
            for log in Path(directory).glob("*/respkv.log"):
                shutil.copy(log, tmp_path / f"{log.parent.name}.log")


def test_no_acknowledged_write_is_lost_with_cold_data(cluster: TestCluster) -> None:
    keys, (first, replaced, third) = make_keys(), cluster.nodes
    with phase(f"load {MEGABYTES:,} MB in {len(keys):,} keys", cluster):
        for_every_key(cluster, keys, Key.create, lambda _key, _reply: None)
        cluster.wait_settled(PHASE_S)
    with under_load([first, third], keys) as workers:
        with phase("kill -9 and restart of a leader", cluster, workers):
            leader = cluster.leader(0)
            leader.kill()
            wait_for_progress([worker for worker in workers if worker.node is not leader])
            cluster.start(PHASE_S)
        with phase("node replace", cluster, workers):
            change(first, "REPLACE", replaced.name, cluster.join("n4").name)
            wait_until(lambda: not replaced.running, "the replaced node exits", PHASE_S)
        with phase("shard add", cluster, workers):
            change(first, "ADD-SHARD", "2")
            cluster.refresh_shards()
    assert ([node.name for node in cluster.running], cluster.shard_ids) == (["n1", "n3", "n4"], [0, 1, 2])
    with phase("check every key", cluster):
        for_every_key(cluster, keys, Key.read, Key.check_read)
        assert first.call("DBSIZE") == len(keys)
    with phase("verify", cluster):
        cluster.wait_settled(PHASE_S)
        assert verify.run(f"{first.host}:{first.port}", as_json=False) == 0
    infos = [node.info() for node in cluster.running]
    for info in infos:
        print(info["node"], *(f"{name}={value}" for name, value in info.items() if name.startswith("cold_read")))
    assert any(int(info["cold_reads"]) for info in infos), "no read went to the disk"
    assert {shard["repairs"] for node in cluster.running for shard in node.shards().values()} == {"0"}
