"""Carries the result or the error of a function from the thread that calls it to the code that waits for it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class ThreadCall(Generic[T]):
    """One call of `work`. Its owner chooses the thread, and how to wait for `is_done`."""

    __slots__ = ("_value", "_work", "error", "is_done")

    def __init__(self, work: Callable[[], T]) -> None:
        self.is_done = False
        self.error: BaseException | None = None
        self._work: Callable[[], T] | None = work

    def run(self) -> None:
        """Calls `work`, and stores what it returns or raises. Only errors that are not an `Exception` propagate."""
        try:
            if (work := self._work) is not None:
                self._value = work()
        except BaseException as error:
            self.error = error
            if not isinstance(error, Exception):
                raise
        finally:
            work = self._work = None  # an idle thread still refers to its last job
            self.is_done = True

    def cancel(self) -> None:
        """Skips the work unless it has begun. Do not call `result` afterwards."""
        self._work = None

    def result(self) -> T:
        """Returns or raises what `work` did. The call must be done."""
        if self.error is not None:
            raise self.error
        return self._value
