"""Runs blocking disk operations in threads and delivers their results on the event loop.

A round trip to a thread costs 50-150 us, so only fdatasync and similar calls use one. If a sync takes about as little
time as that round trip, it runs on the event loop instead.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Final

from respkv.config import ConfigError
from respkv.system import platform
from respkv.system.clock import Clock

Job = Callable[[], None]
Done = Callable[[BaseException | None], None]
Wait = Callable[[], object]


SLICE_PAUSE_S = 0.002
IDLE_S: Final = 0.0002  # two iterations of an idle event loop take less than this

FAST_SYNC_S = 0.0005
STALL_S = 0.01
BACKOFF_FACTOR = 20
SAMPLES = 32

THREADS: Final = 6
"""The threads that a node needs besides its main thread: a `Worker`, a `Syncer`, and the four of libuv's pool. libuv
aborts the process if it cannot start its pool.
"""


def check_threads() -> None:
    """Raises ConfigError if the process cannot start the threads that a node needs. Call it before the node starts."""
    end = threading.Event()
    threads: list[threading.Thread] = []
    try:
        for _ in range(THREADS):
            threads.append(start_thread(end.wait, "trial"))
    finally:
        end.set()
        for thread in threads:
            thread.join()


def start_thread(run: Callable[[], object], name: str) -> threading.Thread:
    """Starts a daemon thread. Raises ConfigError if the process may not have another one."""
    thread = threading.Thread(target=run, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        reason = (
            f"cannot start another thread, and a node needs {THREADS + 1}: raise this limit or the container's pids "
            "limit"
        )
        raise ConfigError("ulimit -u", reason) from None
    return thread


class Worker:
    """A thread that runs jobs in order. After each, the event loop calls that job's callback `done(error or None)`.

    Jobs must not touch state that the loop owns. Background work on such state runs on the loop in short slices
    instead, and awaits `pause` after each.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._jobs: deque[tuple[Job, Done, threading.Event] | None] = deque()
        self._ready = threading.Semaphore(0)
        self._pacing = asyncio.Lock()
        self._others: dict[str, Worker] = {}
        self._stopping = threading.Event()
        self._thread = start_thread(self._run, name)

    def submit(self, job: Job, done: Done) -> Wait:
        """Queues `job` and returns a function that blocks until it has finished."""
        return self._queue(job, done).wait

    def _queue(self, job: Job, done: Done) -> threading.Event:
        ended = threading.Event()
        self._jobs.append((job, done, ended))
        self._ready.release()
        return ended

    def submit_slow(self, job: Job, done: Done) -> Wait:
        """Like `submit`, for a job that takes seconds. Such jobs run in order in a second thread, so that they delay no
        others. If that thread cannot be started, they share the first.
        """
        return self._other("slow").submit(job, done)

    def compute(self, thread: str, job: Job) -> Callable[[float], object]:
        """Queues a CPU-bound job in the further thread named `thread`. It is skipped once `stop` has been called.

        The job must release the GIL and handle its errors. Returns a function that waits for it, with a timeout.
        """
        return self._other(thread)._queue(lambda: None if self._stopping.is_set() else job(), lambda _: None).wait

    def _other(self, name: str) -> Worker:
        if name not in self._others and not self._stopping.is_set():
            with suppress(ConfigError):
                self._others[name] = Worker(self._loop, f"{self._thread.name}-{name}")
        return self._others.get(name, self)

    def sleep(self, seconds: float) -> None:
        """Sleeps within a `submit_slow` job. Returns early once `stop` has been called."""
        self._stopping.wait(seconds)

    async def run(self, job: Job, *, is_slow: bool = False) -> None:
        """Runs `job` as `submit` or `submit_slow` does, and waits for it. Raises the job's exception."""
        future: asyncio.Future[None] = self._loop.create_future()

        def done(error: BaseException | None) -> None:
            if not future.done():
                if error is None:
                    future.set_result(None)
                else:
                    future.set_exception(error)

        (self.submit_slow if is_slow else self.submit)(job, done)
        await future

    async def pause(self) -> None:
        """Sleeps for `SLICE_PAUSE_S` after a slice of background work, so that the event loop can serve clients.

        Concurrent callers sleep one after another, so that their slices do not run back to back.
        """
        async with self._pacing:
            await asyncio.sleep(SLICE_PAUSE_S)

    async def pause_unless_idle(self, now: Callable[[], float]) -> None:
        """Lets the event loop poll its sockets, and then works like `pause` only if the loop has found other work."""
        async with self._pacing:
            began_at = now()
            await asyncio.sleep(0)
            await asyncio.sleep(0)  # the first may resume before the callbacks of that poll have run
            if now() - began_at > IDLE_S:
                await asyncio.sleep(SLICE_PAUSE_S)

    def stop(self) -> None:
        """Finishes the jobs submitted so far and ends the threads."""
        self._stopping.set()
        for other in self._others.values():
            other.stop()
        self.abandon()
        self._thread.join()

    def abandon(self) -> None:
        """Tells this worker's own thread to end after its jobs, without waiting for one that may hang."""
        self._jobs.append(None)
        self._ready.release()

    def _run(self) -> None:
        while True:
            self._ready.acquire()
            item = self._jobs.popleft()
            if item is None:
                return
            job, done, ended = item
            error: BaseException | None = None
            try:
                job()
            except BaseException as caught:  # noqa: BLE001 - passed to the loop
                error = caught
            ended.set()
            try:
                self._loop.call_soon_threadsafe(done, error)
            except RuntimeError:  # the loop is closed
                return


class Syncer:
    """Group commit for the journal: syncs the newest request, which covers all earlier ones.

    Syncs normally run in a thread. With `request_inline` they run on the event loop, at the end of its iteration, as
    long as the disk is fast. It is considered fast when more than a quarter of `SAMPLES` consecutive syncs took less
    than `FAST_SYNC_S`; the others may have waited for the CPU or for other I/O.

    A sync that takes `STALL_S` or longer moves all syncs back to the thread, so a stalling disk blocks the loop only
    once. Measuring resumes after a backoff of `BACKOFF_FACTOR * (duration - STALL_S)`.

    A request names the descriptors to sync and the `sequence` number of the last write that it covers. When the sync
    ends, the loop calls `done(sequence, error or None)`. `observe` gets the duration of each sync.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        done: Callable[[int, BaseException | None], None],
        sync: Callable[[int], None] = platform.sync_data,
        observe: Callable[[float], None] = lambda _: None,
        *,
        clock: Clock,
    ) -> None:
        self._now = clock.now
        self._loop = loop
        self._done = done
        self._sync = sync
        self._observe = observe
        self._is_fast = False
        self._durations_s: list[float] = []
        self._backoff_until = 0.0
        self._requested = self._completed = -1  # the thread's latest sequence numbers
        self._due: tuple[tuple[int, ...], int] | None = None
        self._requests: SimpleQueue[tuple[tuple[int, ...], int] | None] = SimpleQueue()
        self._thread = start_thread(self._run, "journal-sync")

    def request(self, descriptors: tuple[int, ...], sequence: int) -> None:
        """Requests a sync in the thread."""
        self._requested = sequence
        self._requests.put((descriptors, sequence))

    def request_inline(self, descriptors: tuple[int, ...], sequence: int) -> None:
        """Requests a sync on the event loop, at the end of this iteration, if the disk is fast and the thread is idle.
        Otherwise the sync runs in the thread.
        """
        if self._is_fast and self._completed == self._requested:
            self._due = (descriptors, sequence)
        else:
            self.request(descriptors, sequence)

    def sync_inline(self) -> float | None:
        """Executes the sync that `request_inline` has left to it, if any, and returns its duration for `record`."""
        if self._due is None:
            return None
        (descriptors, sequence), self._due = self._due, None
        error, seconds = self._sync_all(descriptors)
        self._done(sequence, error)
        return seconds

    def stop(self) -> None:
        """Waits for the requested syncs and ends the thread."""
        self._requests.put(None)
        self._thread.join()

    def _run(self) -> None:
        requests = self._requests
        while (request := requests.get()) is not None:
            while not requests.empty():
                newer = requests.get()
                if newer is None:
                    requests.put(None)  # ends the thread after this one
                    break
                request = newer
            descriptors, sequence = request
            error, seconds = self._sync_all(descriptors)
            try:
                self._loop.call_soon_threadsafe(self._on_thread_done, sequence, error, seconds)
            except RuntimeError:  # the loop is closed
                return

    def _sync_all(self, descriptors: tuple[int, ...]) -> tuple[BaseException | None, float]:
        error: BaseException | None = None
        started = self._now()
        try:
            for descriptor in descriptors:
                self._sync(descriptor)
        except BaseException as caught:  # noqa: BLE001 - passed to the loop
            error = caught
        return error, self._now() - started

    def _on_thread_done(self, sequence: int, error: BaseException | None, seconds: float) -> None:
        self._completed = sequence
        self.record(seconds)
        self._done(sequence, error)

    def record(self, seconds: float) -> None:
        """Records the duration of a sync and decides whether the disk is fast enough to sync on the loop."""
        self._observe(seconds)
        if seconds >= STALL_S:
            self._is_fast = False
            self._durations_s.clear()
            self._backoff_until = self._now() + BACKOFF_FACTOR * (seconds - STALL_S)
        elif self._now() >= self._backoff_until:
            self._durations_s.append(seconds)
            if len(self._durations_s) == SAMPLES:
                self._is_fast = sorted(self._durations_s)[SAMPLES // 4] < FAST_SYNC_S
                self._durations_s.clear()
