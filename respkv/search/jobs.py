"""Runs library calls that release the GIL, and cannot be suspended, in the node's threads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Generic, TypeVar

from respkv.keyspace.suspension import Check

T = TypeVar("T")

POLL_S: Final = 0.001
"""The longest wait for a thread between two checks."""

Compute = Callable[[str, Callable[[], None]], Callable[[float], object]]
"""The signature of `respkv.system.threads.Worker.compute`."""


def compute_inline(_thread: str, job: Callable[[], None]) -> Callable[[float], object]:
    """The `Compute` of a program without an event loop."""
    job()
    return lambda _timeout_s: None


class Job(Generic[T]):
    """One call of `work` in the thread with the name `thread`."""

    _result: T

    def __init__(self, compute: Compute, thread: str, work: Callable[[], T]) -> None:
        self.is_done = False
        self._work: Callable[[], T] | None = work
        self._error: Exception | None = None
        self._wait = compute(thread, self._run)

    def _run(self) -> None:
        try:
            if (work := self._work) is not None:
                self._result = work()
        except Exception as error:  # noqa: BLE001 - raised by `result`
            self._error = error
        work = self._work = None  # an idle thread still refers to its last job
        self.is_done = True

    def cancel(self) -> None:
        """Skips the work unless it has begun. Do not call `result` afterwards."""
        self._work = None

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
        if self._error is not None:
            raise self._error
        return self._result
