"""Installs the signal handlers of a node and of the other commands.

A handler may run between any two statements of the main thread, even within another handler, so it must take no lock
that this thread may hold.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

Handler = Callable[[int], object] | None  # takes the signal's number; None ignores the signal

SHUTDOWN: Final = (signal.SIGTERM, signal.SIGINT)
# Ignored by servers. Log rotation sends the first two, but a renamed log file is reopened automatically.
WITHOUT_EFFECT: Final = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)


def handle(numbers: Iterable[int], handler: Handler) -> ExitStack:
    """Installs `handler` at once. In a `with` statement, the result restores the previous handlers on exit."""
    action = signal.SIG_IGN if handler is None else lambda number, _frame: handler(number)
    previous = ExitStack()
    for number in numbers:
        previous.callback(signal.signal, number, signal.signal(number, action))
    return previous


def unless_ignored(*numbers: int) -> list[int]:
    """Returns those of the signals that the process does not ignore. Under `nohup`, it ignores SIGHUP."""
    return [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]


@contextmanager
def exit_on_termination() -> Iterator[None]:
    """Makes SIGTERM and SIGHUP unwind the stack as Ctrl-C does, so that temporary files are removed."""
    with handle(unless_ignored(signal.SIGTERM, signal.SIGHUP), lambda number: sys.exit(128 + number)):
        yield
