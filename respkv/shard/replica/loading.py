"""Opens a storage engine in a background thread, so that a node keeps serving while a replica loads a snapshot.

Building an index of all keys, or converting the snapshot from another engine, takes seconds per million keys. The work
runs in short slices with pauses, which leave the GIL to the event loop and the CPU to other processes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from respkv.storage.engine import Engine
from respkv.system.clock import Clock
from respkv.system.threads import SLICE_PAUSE_S, Worker

SWITCH_INTERVAL_S: Final = 0.0002
"""The event loop waits this long for the GIL after each of its system calls while the thread builds the index. With
Python's default of 5 ms, one loop iteration would take tens of milliseconds.
"""
SLICE_S: Final = 0.001
PACED_SHARE: Final = 0.5
"""The load stops pausing once it has taken this fraction of the snapshot's transfer time.

The leader cannot trim its log until the snapshot is loaded. A fast transfer may mean that the leader hurried because
that log is growing quickly, so the load must be fast too.
"""

OpenEngine = Callable[[Callable[[], None]], Engine]
"""Opens the engine, and calls its argument between slices of the work."""


class _Cancelled(Exception):
    """Aborts a load from within the engine's `pause` callback."""


class EngineLoader:
    """Runs `open_engine` in a background thread, then calls `done` on the event loop with the engine or the error.

    `transfer_s` is how long it took to receive the snapshot.
    """

    def __init__(
        self,
        worker: Worker,
        open_engine: OpenEngine,
        done: Callable[[Engine | BaseException], None],
        transfer_s: float,
        clock: Clock,
    ) -> None:
        self._open_engine = open_engine
        self._now = clock.now
        self._sleep = worker.sleep
        self._done: Callable[[Engine | BaseException], None] | None = done
        self._engine: Engine | None = None
        self._has_started = False
        self._slice_ends_at = self._now() + SLICE_S
        self._paced_until = self._now() + PACED_SHARE * transfer_s
        self._wait = worker.submit_slow(self._open, self._on_opened)

    def _open(self) -> None:
        self._has_started = True  # set before `_done` is read; `cancel` uses the opposite order, so neither is missed
        if self._done is None:
            return
        usual_s = sys.getswitchinterval()
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        try:
            with suppress(_Cancelled):
                self._engine = self._open_engine(self._pause)
        finally:
            sys.setswitchinterval(usual_s)

    def _pause(self) -> None:
        if self._done is None:
            raise _Cancelled
        if self._slice_ends_at <= self._now() < self._paced_until:
            self._sleep(SLICE_PAUSE_S)
            self._slice_ends_at = self._now() + SLICE_S

    def _on_opened(self, error: BaseException | None) -> None:
        result = error or self._engine
        if self._done is not None and result is not None:
            self._done(result)

    def cancel(self) -> None:
        """Ends the load and closes the engine. `done` is not called.

        It waits only for a load that has started, until its next pause. A queued load may be behind other slow jobs.
        """
        self._done = None
        if self._has_started:
            self._wait()
        if self._engine is not None:
            self._engine.close()
