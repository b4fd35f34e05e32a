"""Common Redis job queue patterns, with producers and workers on every node, run while nodes are killed.

Jobs are recoverable if a worker is lost: `TAKE` marks a job as pending, `FINISH` acknowledges it, and `RECOVER` claims
pending jobs that were not acknowledged. After an error, a worker looks for jobs it may have been assigned, and it
retries an acknowledgement until it gets a reply.

`check` verifies that no acknowledged job is lost, none is taken twice, and none is redelivered after it is
acknowledged.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import redis

from tests.support.cluster import NodeProcess, TestCluster

WAIT_S = 0.5
MIN_IDLE_MS = 2000  # a job that has been pending for longer may be claimed by another worker
REPEAT_S = 0.05
DRAIN_S = 60.0

Jobs = list[bytes]


class Lists:
    """A list queue: BLMOVE moves each job to the worker's own list."""

    def __init__(self, client: redis.Redis) -> None:
        self.client = client

    def put(self, job: bytes) -> None:
        self.client.lpush("{list}", job)

    def take(self, worker: str) -> Jobs:
        found = self.client.blmove("{list}", "{list}" + worker, WAIT_S, "RIGHT", "LEFT")
        return [found] if found else []

    def recover(self, worker: str) -> Jobs:
        return self.client.lrange("{list}" + worker, 0, -1)

    def finish(self, worker: str, job: bytes) -> int:
        return self.client.lrem("{list}" + worker, 1, job)


class Streams:
    """A stream queue with a consumer group: XREADGROUP, XACK, and XAUTOCLAIM for abandoned jobs."""

    def __init__(self, client: redis.Redis) -> None:
        self.client = client
        self.ids: dict[bytes, bytes] = {}

    def put(self, job: bytes) -> None:
        self.client.xadd("stream", {"job": job})

    def take(self, worker: str) -> Jobs:
        found = self.client.xreadgroup("group", worker, {"stream": ">"}, count=1, block=int(WAIT_S * 1000))
        return self._jobs(found[0][1] if found else [])

    def recover(self, worker: str) -> Jobs:
        return self._jobs(self.client.xautoclaim("stream", "group", worker, MIN_IDLE_MS, "0-0")[1])

    def finish(self, worker: str, job: bytes) -> int:
        return self.client.xack("stream", "group", self.ids[job])

    def _jobs(self, entries: Sequence[tuple[bytes, dict[bytes, bytes]]]) -> Jobs:
        self.ids |= {fields[b"job"]: entry_id for entry_id, fields in entries}
        return [fields[b"job"] for _, fields in entries]


class SortedSets:
    """A sorted set queue: a script moves the first job to a second set, scored by the time when it may be reclaimed."""

    TAKE = """
        local job = redis.call('ZPOPMIN', KEYS[1])[1]
        local time = redis.call('TIME')
        if job then redis.call('ZADD', KEYS[2], time[1] * 1000 + time[2] / 1000 + ARGV[1], job) end
        return job
    """
    RECOVER = """
        local time = redis.call('TIME')
        local now = time[1] * 1000 + time[2] / 1000
        local jobs = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now)
        for _, job in ipairs(jobs) do redis.call('ZADD', KEYS[1], now + ARGV[1], job) end
        return jobs
    """

    def __init__(self, client: redis.Redis) -> None:
        self.client = client
        self.take_script, self.recover_script = map(client.register_script, (self.TAKE, self.RECOVER))

    def put(self, job: bytes) -> None:
        self.client.zadd("{set}", {job: time.time()})

    def take(self, _: str) -> Jobs:
        found = self.take_script(["{set}", "{set}aside"], [MIN_IDLE_MS])
        return [found] if found else []

    def recover(self, _: str) -> Jobs:
        return self.recover_script(["{set}aside"], [MIN_IDLE_MS])

    def finish(self, _: str, job: bytes) -> int:
        return self.client.zrem("{set}aside", job)


KINDS: tuple[type[Any], ...] = (Lists, Streams, SortedSets)


class Traffic:
    """Producers and workers of one kind of queue on all nodes, and the replies they received."""

    def __init__(self, kind: type[Any], nodes: Sequence[NodeProcess], pause_s: float) -> None:
        self.kind = kind
        self.pause_s = pause_s
        self.put: set[bytes] = set()
        self.in_doubt: set[bytes] = set()
        self.taken: Counter[bytes] = Counter()
        self.finished: dict[bytes, float] = {}
        self.finishes: Counter[bytes] = Counter()  # acknowledgements that found the job pending
        self.errors: Counter[str] = Counter()
        self.faults: list[str] = []
        self._lock = threading.Lock()
        self._producing = self._working = True
        self._is_aborted = False
        self._producers = [threading.Thread(target=self._produce, args=(node,)) for node in nodes]
        self._workers = [threading.Thread(target=self._work, args=(node, i)) for node in nodes for i in range(2)]
        for thread in self._producers + self._workers:
            thread.start()

    def _produce(self, node: NodeProcess) -> None:
        queue, number = self.kind(node.client()), 0
        while self._producing:
            number += 1
            job = f"{node.name}-{number}".encode()
            (self.put if self._ask(queue.put, job) is not None else self.in_doubt).add(job)
            time.sleep(self.pause_s)

    def _work(self, node: NodeProcess, number: int) -> None:
        queue, worker = self.kind(node.client()), f"{node.name}.{number}"
        while self._working:
            jobs = self._receive(queue.take, worker)
            with self._lock:
                self.taken.update(jobs)
            jobs = jobs or self._receive(queue.recover, worker)
            for job in jobs:
                self._finish(queue, worker, job)
            if not jobs:
                time.sleep(self.pause_s)

    def _receive(self, function: Callable[[str], Jobs], worker: str) -> Jobs:
        asked = time.monotonic()
        jobs = self._ask(function, worker)
        for job in jobs or []:
            if self.finished.get(job, asked) < asked:
                self.faults.append(f"{job!r} was handed out by {function.__name__} after it had been acknowledged")
        return jobs or []

    def _finish(self, queue: Any, worker: str, job: bytes) -> None:
        while (found := self._ask(queue.finish, worker, job)) is None:
            if self._is_aborted:
                return
        with self._lock:
            self.finishes[job] += found
            self.finished.setdefault(job, time.monotonic())

    def _ask(self, function: Callable[..., Any], *args: Any) -> Any:
        """Calls `function`. Returns None after an error, in which case the outcome is unknown."""
        try:
            return function(*args) or 0
        except redis.RedisError as error:
            if not isinstance(error, redis.ConnectionError):
                self.errors[str(error)] += 1
            time.sleep(REPEAT_S)
            return None

    def stop(self) -> None:
        """Returns when every enqueued job is finished or cannot be found."""
        self._producing = False
        for thread in self._producers:
            thread.join()
        until = time.monotonic() + DRAIN_S
        while not self.put <= self.finished.keys() and time.monotonic() < until:
            time.sleep(REPEAT_S)
        self._working = False
        for thread in self._workers:
            thread.join()

    def abort(self) -> None:
        """Makes the threads end without finishing their jobs, even if no node responds."""
        self._producing = self._working = False
        self._is_aborted = True

    def check(self) -> None:
        lost = self.put - self.finished.keys()
        assert not lost, f"{len(lost)} lost: {sorted(lost)[:5]}"
        assert not self.faults, self.faults[:5]
        twice = [job for counts in (self.taken, self.finishes) for job, count in counts.items() if count > 1]
        assert not twice, f"taken or acknowledged twice: {twice[:5]}"
        assert self.taken.keys() <= self.put | self.in_doubt


def run(cluster: TestCluster, seconds: float, seed: int = 0, pause_s: float = 0.01) -> str:
    """Repeatedly kills and restarts a node, usually the leader, and then checks all queues."""
    choice = random.Random(seed)
    with cluster.nodes[0].client() as client:
        client.xgroup_create("stream", "group", mkstream=True)
    until = time.monotonic() + seconds
    traffics = [Traffic(kind, cluster.nodes, pause_s) for kind in KINDS]
    kills = 0
    try:
        while time.monotonic() < until:
            time.sleep(choice.uniform(0.2, 2.0))
            victim = cluster.leader(0) if choice.random() < 0.7 else choice.choice(cluster.nodes)
            victim.kill()
            kills += 1
            time.sleep(choice.uniform(0.0, 2.0))
            cluster.start()
    finally:
        for traffic in traffics:
            traffic.stop()
    for traffic in traffics:
        traffic.check()
    cluster.assert_replicas_equal()
    errors = sum((traffic.errors for traffic in traffics), Counter())
    jobs = ", ".join(f"{len(traffic.put)} in {traffic.kind.__name__}" for traffic in traffics)
    return f"{kills} kills, jobs: {jobs}: each done, none handed out twice; errors of nodes: {dict(errors)}"
