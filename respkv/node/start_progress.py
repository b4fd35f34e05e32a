"""Logs the progress of a start that takes long, as `node_starting` events."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog

from respkv.server.metrics.readiness import Readiness
from respkv.system.clock import Clock
from respkv.system.threads import start_thread

log = structlog.get_logger()


class StartProgress:
    """The progress of one start. `on_progress` is called from another thread every `interval_s` of `loading`.

    Attributes:
        step: what the node is doing while it loads its data. Any thread may read it.
    """

    def __init__(self, clock: Clock, interval_s: float, on_progress: Callable[[], None]) -> None:
        self.step = "reading the journal"
        self._clock = clock
        self._interval_s = interval_s
        self._on_progress = on_progress
        self._began_at = clock.now()
        self._last_logged = ""

    def begin(self, step: str) -> None:
        self.step = step

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Logs `step` periodically from a thread, because loading blocks the event loop."""
        is_done = threading.Event()

        def run() -> None:
            while not is_done.wait(self._interval_s):
                self._log(self.step)
                self._on_progress()

        thread = start_thread(run, "start-progress")
        try:
            yield
        finally:
            is_done.set()
            thread.join()

    async def follow(self, readiness: Readiness) -> None:
        """Logs why the node is not ready yet. A reason is not repeated, because a peer may stay down for days."""
        while True:
            await asyncio.sleep(self._interval_s)
            if readiness.has_been_ready or readiness.phase == "stopping" or not (problem := readiness.problem()):
                return
            if (step := problem.removeprefix("starting: ")) != self._last_logged:
                self._log(step)

    def _log(self, step: str) -> None:
        self._last_logged = step
        log.info("node_starting", step=step, elapsed_s=round(self._clock.now() - self._began_at))
