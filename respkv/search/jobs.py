"""Runs library calls that release the GIL, and cannot be suspended, in the node's threads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

from respkv.keyspace.suspension import Check
from respkv.system.thread_call import ThreadCall

T = TypeVar("T")

POLL_S: Final = 0.001
"""The longest wait for a thread between two checks."""

Compute = Callable[[str, Callable[[], None]], Callable[[float], object]]
"""The signature of `respkv.system.threads.Worker.compute`."""


def compute_inline(_thread: str, job: Callable[[], None]) -> Callable[[float], object]:
    """The `Compute` of a program without an event loop."""
    job()
    return lambda _timeout_s: None


class Job(ThreadCall[T]):
    """One call of `work` in the thread with the name `thread`."""

    def __init__(self, compute: Compute, thread: str, work: Callable[[], T]) -> None:
        super().__init__(work)
        self._wait = compute(thread, self.run)

    def poll(self) -> bool:
        """Waits for up to `POLL_S`, and returns `is_done`."""
        self._wait(POLL_S)
        return self.is_done

    def result(self, check: Check = lambda: None) -> T:
        """Waits for the work, and returns or raises what it has. If `check` raises, the job is cancelled."""
        try:
            while not self.poll():
                check()
        finally:
            self.cancel()
        return super().result()
