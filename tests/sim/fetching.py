"""The disk reads of a simulated node, and the threads that wait for them. `tests.sim.cold` has the controls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from respkv.storage.fetching import CACHED_S_MAX
from respkv.system.fetch_pool import HUNG_AFTER_S, FetchPool
from tests.sim.caches import KernelCache, inode_of
from tests.sim.checks import blocking_reads
from tests.sim.checks.catalog import Check

if TYPE_CHECKING:
    from tests.sim.node import SimNode


@dataclass
class Counts:
    """The reads that have gone to a disk. `blocking` has those of the event loop, by what has allowed them."""

    requests: int = 0
    size_bytes: int = 0
    blocking: Counter[str] = field(default_factory=Counter)


class DiskReads:
    """Counts, delays and checks one node's cold reads. It outlives the node's processes, as the kernel's cache does.

    A read that blocks the event loop takes no simulated time, even while reads hang.

    Attributes:
        latency_s: returns the duration of a thread's next read.
        places: where the event loop may block (`tests.sim.checks.blocking_reads`).
        after_fetch: called when a fetch has read its data, before the event loop learns of that.
    """

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self.cache = KernelCache()
        self.counts = Counts()
        self.latency_s: Callable[[], float] = lambda: 0.001
        self.places = list(blocking_reads.ALLOWED)
        self.after_fetch: Callable[[], None] = lambda: None
        self.blocked = 0
        self.is_hung = self.is_in_thread = False
        self._hanging: list[Callable[[], object]] = []
        self._waits: list[float] = []

    # -- called by the disk

    def is_cached(self, fd: int, size_bytes: int, offset: int) -> bool:
        return self.cache.holds(inode_of(fd), offset, size_bytes) or self._is_harness()

    def on_read(self, fd: int, size_bytes: int, offset: int) -> None:
        if not self.is_cached(fd, size_bytes, offset):
            self.on_miss(self.cache.add(inode_of(fd), offset, size_bytes))

    def on_write(self, fd: int, size_bytes: int, offset: int) -> None:
        self.cache.add(inode_of(fd), offset, size_bytes)

    def prefetch(self, fd: int, offset: int, size_bytes: int) -> None:
        """Starts a read for which nobody waits."""
        inode = inode_of(fd)

        def arrive() -> None:
            if missing := self.cache.add(inode, offset, size_bytes):
                self._count(missing)

        if self.is_in_thread:
            arrive()
        else:
            self.after(self.latency_s(), arrive)

    def on_miss(self, size_bytes: int) -> bool:
        """Notes a read of uncached data. Returns False for one of the harness, which leaves the data uncached."""
        if self._is_harness():
            return False
        self._count(size_bytes)
        if self.is_in_thread:
            self._waits.append(self.latency_s())
        else:
            self._check_blocking_read()
        return True

    def _count(self, size_bytes: int) -> None:
        self.counts.requests += 1
        self.counts.size_bytes += size_bytes
        self._node.world.event_log.counts["cold read"] += 1

    def _is_harness(self) -> bool:
        return self._node.world.current is not self._node or blocking_reads.is_harness(blocking_reads.call_stack())

    def _check_blocking_read(self) -> None:
        world, stack = self._node.world, blocking_reads.call_stack()
        self.blocked += 1
        world.checks[Check.BLOCKING_READS] += 1
        if listed := blocking_reads.listed_as(stack, self.places):
            self.counts.blocking[listed] += 1
            world.event_log.counts[f"blocking read: {listed}"] += 1
        else:
            world.fail(f"{self._node.name} blocks on an unlisted read:{blocking_reads.describe(stack)}")

    # -- threads

    @contextmanager
    def in_thread(self) -> Iterator[list[float]]:
        """Runs the block as another thread. Yields a list that receives the duration of each of its disk reads."""
        self.is_in_thread, self._waits = True, []
        try:
            yield self._waits
        finally:
            self.is_in_thread = False

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Calls `action` at the end of a read that takes `seconds`, or later if reads hang by then."""
        loop = self._node.loop

        def end() -> None:
            if self.is_hung:
                self._hanging.append(partial(loop.call_soon, action))
            else:
                action()

        loop.call_later(seconds, end)

    def release(self, count: int | None = None) -> None:
        """Ends the hang, or with `count` only that many of the hanging reads, oldest first."""
        self.is_hung = self.is_hung and count is not None
        for resume in self._hanging[:count]:
            resume()
        del self._hanging[:count]


class SimFetchPool(FetchPool):
    """Runs each job at one instant, at the end of its first read. Its further reads delay only its completion."""

    def __init__(self, loop, clock, reads: DiskReads):
        super().__init__(loop, clock)
        self._reads = reads
        # An engine that cannot probe recognizes a cold read by its duration.
        self.now = lambda: clock.now() + reads.blocked * 2 * CACHED_S_MAX

    def blocks_read(self):
        return self._reads.blocked

    def submit_probes(self, job, done):
        """The simulated device's queue is never full, so probes end even while reads hang."""
        self._step_began_at[job] = self.now()
        self._loop.call_soon(self._run, job, done)

    def _start(self, job, done):
        self._step_began_at[job] = self.now()
        self._reads.after(self._reads.latency_s(), partial(self._run, job, done))

    def _run(self, job, done):
        self.hung_reads += self.now() - self._step_began_at.pop(job) >= HUNG_AFTER_S
        has_failed = False
        with self._reads.in_thread() as waits:
            try:
                list(job)
            except Exception:  # noqa: BLE001 - as in the real pool
                has_failed = True
        self._reads.after_fetch()
        self._loop.call_later(sum(waits[1:]), done, has_failed, bool(waits))
