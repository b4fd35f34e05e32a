"""Measures the hit rate of a cache under a Zipf load, beside Redis.

The client works like an application: it reads `BATCH` keys, and writes those that were missing with a random TTL. The
key of rank n is read with a probability proportional to 1 / n. Both systems get the same requests at the same rate,
because LRU and LFU depend on time. They account for memory differently, so Redis runs second, and its `maxmemory` is
adjusted continuously so that it holds the average number of keys that respkv held.

For a failover, the leader is frozen after the warm-up, and the requests that follow are measured. Redis then promotes
a replica.
"""

import itertools
import os
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import redis

from tests.bench.peers import FIXED_LEADERS, Target, start_redis, start_redis_replicated, start_respkv_cluster
from tests.bench.wire import HOST, ask, ask_info
from tests.support.cluster import wait_until

BATCH = 50
VALUE = b"x" * 1000
RECORD_BYTES = 1040  # of a key with that value in respkv
KEYS_PER_ROOM = 10  # distinct keys for each that fits
POLICIES = (
    "allkeys-lru", "allkeys-lfu", "allkeys-random", "volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl",
)  # fmt: skip


class Layout(NamedTuple):
    shards: int
    has_failover: bool


LAYOUTS = {"one-shard": Layout(1, False), "three-shards": Layout(3, False), "failover": Layout(1, True)}


class Measured(NamedTuple):
    hit_percent: float
    keys: float  # on average


@dataclass(frozen=True)
class Workload:
    """A cache with room for `keys`. It gets `requests` to warm up and as many to measure, at `rate` per second."""

    keys: int
    requests: int
    rate: int

    def batches(self, seed: int) -> Iterator[list[tuple[str, int]]]:
        """Yields lists of keys with their TTLs, at the workload's rate."""
        rng, ranks = random.Random(seed), range(1, KEYS_PER_ROOM * self.keys + 1)
        weights = list(itertools.accumulate(1 / rank for rank in ranks))
        for _ in range(self.requests // BATCH):
            ends_at = time.monotonic() + BATCH / self.rate
            chosen = rng.choices(ranks, cum_weights=weights, k=BATCH)
            yield [(f"key:{rank:07}", rng.randrange(3600, 7200)) for rank in chosen]
            time.sleep(max(0, ends_at - time.monotonic()))

    def run(self, port: int, seed: int, adjust: Callable[[redis.Redis], None] = lambda _client: None) -> Measured:
        hits, sizes = 0, []
        with redis.Redis(HOST, port, protocol=2, socket_timeout=30) as client:
            for number, batch in enumerate(self.batches(seed)):
                reads, writes = client.pipeline(transaction=False), client.pipeline(transaction=False)
                for key, _ in batch:
                    reads.get(key)
                missing = [each for each, value in zip(batch, reads.execute(), strict=True) if value is None]
                hits += len(batch) - len(missing)
                for key, ttl_s in missing:
                    writes.set(key, VALUE, ex=ttl_s)
                writes.execute()
                if number % 7 == 0:
                    sizes.append(int(client.execute_command("DBSIZE")))
                    adjust(client)
        return Measured(100 * hits / (self.requests // BATCH * BATCH), statistics.fmean(sizes))


def _process_of(port: int) -> int:
    return int(ask_info(port, "server")["process_id"])


def _measure_respkv(directory: Path, policy: str, layout: Layout, workload: Workload) -> Measured:
    options = FIXED_LEADERS | {"MAXMEMORY": str(workload.keys * RECORD_BYTES), "MAXMEMORY_POLICY": policy}
    with start_respkv_cluster(directory, layout.shards, "no", **options) as target:  # type: ignore[arg-type]
        port = target.port
        workload.run(port, 1)
        if not layout.has_failover:
            return workload.run(port, 2)
        leader = _process_of(port)
        os.kill(leader, signal.SIGSTOP)  # the supervisor would restart a killed node, which would then lead again
        try:
            others = port + 1, port + 2
            wait_until(lambda: any(_leads(each) for each in others), "another node leads")
            return workload.run(next(filter(_leads, others)), 2)
        finally:
            os.kill(leader, signal.SIGCONT)


def _leads(port: int) -> bool:
    return "role=leader" in ask_info(port, "raft")["shard0"]


def _measure_redis(directory: Path, policy: str, layout: Layout, workload: Workload, keys: float) -> Measured:
    def adjust(client: redis.Redis) -> None:
        info = client.info("memory")
        used_bytes = info["used_memory"] - info["mem_not_counted_for_evict"]
        missing = keys - int(client.execute_command("DBSIZE"))
        client.config_set("maxmemory", int(used_bytes + missing * len(VALUE)))

    start: Callable[[Path], AbstractContextManager[Target]] = (
        start_redis_replicated if layout.has_failover else start_redis
    )
    with start(directory) as target:
        port = target.port
        replica = int(ask_info(port, "replication").get("slave0", "port=0").partition("port=")[2].partition(",")[0])
        for each in filter(None, (port, replica)):
            ask(each, "CONFIG", "SET", "maxmemory-policy", policy, "appendonly", "no")
        workload.run(port, 1, adjust)
        if layout.has_failover:
            ask(port, "WAIT", "2", "1000")
            ask(replica, "REPLICAOF", "NO", "ONE")
            port = replica
        return workload.run(port, 2, adjust)


def compare(directory: Path, policy: str, layout: Layout, workload: Workload) -> tuple[Measured, Measured]:
    """Returns the results of respkv and of Redis."""
    for name in ("respkv", "redis"):
        (directory / name).mkdir()
    ours = _measure_respkv(directory / "respkv", policy, layout, workload)
    return ours, _measure_redis(directory / "redis", policy, layout, workload, ours.keys)
