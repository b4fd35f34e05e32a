"""The event loop, worker thread and sync thread of a simulated process. Their callbacks are events of the world."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any

from respkv.node.journal_sync import SyncDone
from respkv.system import threads

if TYPE_CHECKING:
    from tests.sim.fetching import DiskReads
    from tests.sim.node import SimNode


class Timer:
    """Replaces `asyncio.TimerHandle`, which would catch the exceptions that the simulation must see."""

    def __init__(self, action: Callable[[], object]) -> None:
        self._action: Callable[[], object] | None = action

    def cancel(self) -> None:
        self._action = None

    def ring(self) -> None:
        if self._action is not None:
            self._action()


class Loop(asyncio.AbstractEventLoop):
    """Runs asyncio's own tasks, futures and timeouts on simulated time. It is the running loop during `World.act`."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._is_closed = False

    def time(self) -> float:
        return self._node.clock()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Timer:
        return self.call_later(0.0, callback, *args)

    def call_at(self, when: float, callback: Callable[..., object], *args: Any) -> Timer:
        return self.call_later(when - self.time(), callback, *args)

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any) -> Timer:
        world, timer = self._node.world, Timer(partial(callback, *args))
        if not self._is_closed:
            world.at(self._node.now + max(0.0, delay), self._node, timer.ring)
        return timer

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled():
            task.result()  # an exception in a task is a finding

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignores the reports about the abandoned tasks and futures of a killed process."""

    def close(self) -> None:
        """Discards all callbacks and tasks, because the process has ended."""
        self._is_closed = True
        for task in self._tasks:
            coroutine: Any = task.get_coro()
            if not coroutine.cr_running:
                coroutine.close()


class Worker(threads.Worker):
    """Runs each job at one instant of simulated time. `delay_s` is the delay before the job, and again after it."""

    def __init__(self, loop: Any, delay_s: Callable[[], float], reads: DiskReads | None = None) -> None:
        self._loop = loop
        self._reads = reads
        self._delay_s = delay_s
        self._pacing = asyncio.Lock()

    def submit(self, job: threads.Job, done: threads.Done) -> threads.Wait:
        ended = False

        def work(*, blocks: bool = False) -> None:
            nonlocal ended
            if ended:
                return  # a synchronous wait has already run it
            ended = True
            error: BaseException | None = None
            with nullcontext() if blocks or self._reads is None else self._reads.in_thread() as waits:
                try:
                    job()
                except Exception as caught:  # noqa: BLE001 - passed to `done`, as the real worker does
                    error = caught
            if waits:
                self._reads.after(self._delay_s() + sum(waits), partial(done, error))
            else:
                self._loop.call_later(self._delay_s(), done, error)

        self._loop.call_later(self._delay_s(), work)
        return partial(work, blocks=True)

    submit_slow = submit

    def compute(self, thread: str, job: threads.Job) -> Callable[[float], object]:
        wait = self.submit(job, lambda _error: None)
        return lambda _timeout_s: wait()

    def sleep(self, seconds: float) -> None: ...


class SimSyncer:
    """Replaces `respkv.system.threads.Syncer`: one sync runs at a time, and requests made meanwhile are merged."""

    def __init__(self, node: SimNode, done: SyncDone) -> None:
        self._node = node
        self._done = done
        self._is_syncing = False
        self._queued: tuple[tuple[int, ...], int] | None = None
        self._inline: tuple[tuple[int, ...], int] | None = None

    def request(self, descriptors: tuple[int, ...], sequence: int) -> None:
        self._queued = (descriptors, sequence)
        if not self._is_syncing:
            self._begin()

    def request_inline(self, descriptors: tuple[int, ...], sequence: int) -> None:
        world = self._node.world
        if world.inline_sync and not self._is_syncing and self._node.sync_s[0] < 0.001 and world.rng.random() < 0.9:
            self._inline = (descriptors, sequence)
        else:
            self.request(descriptors, sequence)

    def sync_inline(self) -> float | None:
        if self._inline is None:
            return None
        request, self._inline = self._inline, None
        self._sync(*request, self._node.disk.begin_sync())
        return 0.0

    def record(self, seconds: float) -> None: ...

    def stop(self) -> None: ...

    def _begin(self) -> None:
        assert self._queued is not None
        node, request, self._queued = self._node, self._queued, None
        self._is_syncing = True
        node.world.later(node.world.rng.uniform(*node.sync_s), partial(self._end, *request, node.disk.begin_sync()))

    def _end(self, descriptors: tuple[int, ...], sequence: int, begun: int) -> None:
        self._sync(descriptors, sequence, begun)
        self._is_syncing = False
        if self._queued is not None:
            self._begin()

    def _sync(self, descriptors: tuple[int, ...], sequence: int, begun: int) -> None:
        error: BaseException | None = None
        try:
            for descriptor in descriptors:
                self._node.disk.sync(descriptor, begun)
        except OSError as caught:
            error = caught
        self._done(sequence, error)
