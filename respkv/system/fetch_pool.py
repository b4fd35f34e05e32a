"""The threads that wait for a node's data reads, so that its event loop does not (`respkv.storage.fetching`)."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from queue import SimpleQueue
from typing import Final

from respkv.config import ConfigError
from respkv.reporting.histogram import Histogram
from respkv.system import platform
from respkv.system.clock import Clock
from respkv.system.threads import start_thread

THREADS_MAX: Final = 32
IDLE_THREAD_S: Final = 2.0
"""A thread ends if it has not been needed for a whole period of this length."""
_LIMITED_PERIODS: Final = 30  # for which no thread is added after one could not be started
HUNG_AFTER_S: Final = 2.0
REQUESTS_MAX: Final = 28
"""The disk is congested from this many requests on. The smallest common device queues hold 31."""
CONGESTED_AFTER_S: Final = 0.1
"""The disk is also congested while one read has taken this long."""
_REQUESTS_PER_JOB: Final = 4  # an estimate: a step may read a megabyte, or the records of a chain in parallel
_FUSE_READ_S: Final = 0.0005  # a cached read may also wait for the daemon, to check the file's attributes

Job = Iterator[object]
"""Reads up to about a megabyte from the disk in each step, and discards it."""
Done = Callable[[bool, bool], None]
"""Is told whether a job has failed, and whether it has read from the disk."""


class _Threads:
    """A queue of jobs, and up to `count_max` threads that exist only while they are needed.

    Each thread counts toward the process's limit, which child processes such as an export share.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, run: Callable[[Job, Done], None], name: str, count_max: int
    ) -> None:
        self._loop = loop
        self._run = run
        self._name = name
        self._count_max = self._limit = count_max
        self._limited_periods = 0
        self._jobs: SimpleQueue[tuple[Job, Done] | None] = SimpleQueue()
        self._count = self._unfinished = self._unfinished_max = 0
        self._timer: asyncio.TimerHandle | None = None

    def submit(self, job: Job, done: Done) -> bool:
        """Queues `job`, unless there is no thread and the process may start none."""
        if self._count <= self._unfinished and self._count < self._limit:
            self._grow()
        if not self._count:
            return False

        def end(has_failed: bool, has_read_disk: bool) -> None:
            self._unfinished -= 1
            done(has_failed, has_read_disk)

        self._unfinished += 1
        self._unfinished_max = max(self._unfinished_max, self._unfinished)
        self._jobs.put((job, end))
        return True

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._shrink_to(0)

    def _grow(self) -> None:
        try:
            start_thread(self._serve, self._name)
        except ConfigError:  # leave half of what the process's limit allows to other work
            self._limit, self._limited_periods = max(1, self._count // 2), _LIMITED_PERIODS
            self._shrink_to(self._limit)
            return
        self._count += 1
        if self._timer is None:
            self._timer = self._loop.call_later(IDLE_THREAD_S, self._end_idle_threads)

    def _end_idle_threads(self) -> None:
        self._shrink_to(self._unfinished_max)
        self._unfinished_max = self._unfinished
        self._limited_periods -= 1
        if self._limited_periods <= 0 or not self._count:
            self._limit = self._count_max
        self._timer = self._loop.call_later(IDLE_THREAD_S, self._end_idle_threads) if self._count else None

    def _shrink_to(self, count: int) -> None:
        while self._count > count:
            self._count -= 1
            self._jobs.put(None)

    def _serve(self) -> None:
        while (item := self._jobs.get()) is not None:
            self._run(*item)
            del item  # it refers to an engine, which may be replaced


class FetchPool:
    """Runs jobs on up to `THREADS_MAX` threads, and probes on one more.

    Attributes:
        latency: the durations of the node's cold reads, including the wait for a thread.
        blocking_reads: how many of them blocked the event loop.
        is_congested: whether the disk's queue may be full. Starting a read then sleeps until there is room.
        hung_reads: how many reads have ended after `HUNG_AFTER_S` or more.
        disk_read_s: a read of this duration counts as a disk read, on FUSE, where `blocks_read` stays 0.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Clock, *, is_on_fuse: bool = False) -> None:
        self.now = clock.now
        self.call_soon: Callable[[Callable[[], None]], object] = loop.call_soon
        self.latency = Histogram()
        self.blocking_reads = self.hung_reads = 0
        self.disk_read_s = _FUSE_READ_S if is_on_fuse else math.inf
        self.is_congested = False
        self._loop = loop
        self._readers = _Threads(loop, self._run, "fetch", THREADS_MAX)
        self._prober = _Threads(loop, self._run, "probe", 1)
        self._ended: deque[tuple[Done, bool, bool, float]] = deque()
        self._step_began_at: dict[Job, float] = {}
        self._is_delivery_due = self._is_slow = False
        self._requests = 0
        self._slow_until = 0.0

    def blocks_read(self) -> int:
        return platform.blocks_read()

    @property
    def is_hung(self) -> bool:
        """Whether one read has been waiting for the disk for `HUNG_AFTER_S`."""
        return self._longest_wait_s() >= HUNG_AFTER_S

    def _longest_wait_s(self) -> float:
        running = self._step_began_at.copy()
        return self.now() - min(running.values()) if running else 0.0

    def tick(self) -> None:
        """Updates `is_congested`. Call it a few times per second."""
        self._is_slow = self._longest_wait_s() >= CONGESTED_AFTER_S or self.now() < self._slow_until
        self.add_requests(0)

    def add_requests(self, count: int) -> None:
        """Accounts for reads that have been started, or with a negative `count` for reads that have ended."""
        self._requests += count
        self.is_congested = self._is_slow or self._requests >= REQUESTS_MAX

    def note_congestion(self, until: float) -> None:
        """Treats the disk as congested for a while, because writes or other processes have filled its queue."""
        self._slow_until, self._is_slow, self.is_congested = until, True, True

    def note_blocking_read(self, seconds: float) -> None:
        """Counts a read for which the event loop has waited."""
        self.blocking_reads += 1
        self.hung_reads += seconds >= HUNG_AFTER_S

    def submit(self, job: Job, done: Done) -> None:
        """Queues `job`. The event loop calls `done` when it has ended, and never during this call."""

        def end(has_failed: bool, has_read_disk: bool) -> None:
            self.add_requests(-_REQUESTS_PER_JOB)
            done(has_failed, has_read_disk)

        self.add_requests(_REQUESTS_PER_JOB)
        self._start(job, end)

    def submit_probes(self, job: Job, done: Done) -> None:
        """Works like `submit`, on a thread of its own, for a short check that must not queue behind the reads."""
        if not self._prober.submit(job, done):
            self._start(job, done)

    def stop(self) -> None:
        """Ends the threads, without waiting for them, because a read may hang."""
        self._readers.stop()
        self._prober.stop()

    def _start(self, job: Job, done: Done) -> None:
        if not self._readers.submit(job, done):
            self.blocking_reads += 1
            self._run(job, done)

    def _run(self, job: Job, done: Done) -> None:
        blocks, has_failed, longest_s = self.blocks_read(), False, 0.0
        began_at = self._step_began_at[job] = self.now()
        try:
            for _ in job:
                now = self._step_began_at[job] = self.now()
                began_at, longest_s = now, max(longest_s, now - began_at)
        except Exception:  # noqa: BLE001 - the read is repeated on the event loop, which reports the error
            has_failed = True
        del self._step_began_at[job]
        longest_s = max(longest_s, self.now() - began_at)
        self._ended.append((done, has_failed, longest_s >= self.disk_read_s or self.blocks_read() != blocks, longest_s))
        if not self._is_delivery_due:
            self._is_delivery_due = True
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        self._is_delivery_due = False
        for _ in range(len(self._ended)):
            done, has_failed, has_read_disk, longest_s = self._ended.popleft()
            self.hung_reads += longest_s >= HUNG_AFTER_S
            done(has_failed, has_read_disk)
