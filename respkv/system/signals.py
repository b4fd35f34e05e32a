"""Installs a node's signal handlers.

    SIGTERM             shut down gracefully
    SIGINT              shut down gracefully; a repeated signal exits immediately
    SIGHUP              reload the TLS certificates; ignored without TLS
    SIGUSR1, SIGUSR2    ignored: a renamed log file is reopened automatically
    SIGALRM             ignored, as in Redis

Other signals keep their default action: SIGQUIT ends the process at once, and SIGTSTP suspends it until SIGCONT.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import FrameType
from typing import Final

_SHUTDOWN_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
WITHOUT_EFFECT: Final = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)


def install_handlers(end: Callable[[bool], None]) -> None:
    """Installs handlers that call `end(immediate)` when a signal requests a shutdown.

    `end` may run between any two statements of the main thread.
    """
    requested = False

    def on_signal(number: int, _frame: FrameType | None) -> None:
        nonlocal requested
        immediate, requested = requested and number == signal.SIGINT, True
        end(immediate)

    for number in (signal.SIGHUP, *WITHOUT_EFFECT):
        signal.signal(number, signal.SIG_IGN)
    for number in _SHUTDOWN_SIGNALS:
        signal.signal(number, on_signal)
