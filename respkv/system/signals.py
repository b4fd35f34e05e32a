"""What the signals of terminals, service managers and log rotation ask of a node.

    SIGTERM             stop in order
    SIGINT              the same; when it comes again, end at once
    SIGHUP              read certificates anew; nothing where there are none
    SIGUSR1, SIGUSR2    nothing: a log file that was renamed is opened anew anyway
    SIGALRM             nothing, as in Redis

All others do what the system does by default: SIGQUIT ends the process at once, SIGTSTP stops it until SIGCONT.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import FrameType
from typing import Final

_ENDING: Final = (signal.SIGTERM, signal.SIGINT)
WITHOUT_EFFECT: Final = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)


def heed(end: Callable[[bool], None]) -> None:
    """From now on `end` is called when a signal asks for it, with True if that is to be at once. It may be called
    between any two lines of the main thread."""
    asked = False

    def ask(number: int, _frame: FrameType | None) -> None:
        nonlocal asked
        insists, asked = asked and number == signal.SIGINT, True
        end(insists)

    for number in (signal.SIGHUP, *WITHOUT_EFFECT):
        signal.signal(number, signal.SIG_IGN)
    for number in _ENDING:
        signal.signal(number, ask)
