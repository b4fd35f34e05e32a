"""A clock for unit tests."""

from __future__ import annotations

from respkv.system.clock import Clock

LONG_S = 3600.0
"""A timeout that no test reaches."""


class ManualTime:
    """Time that passes only in `advance`. The code under test gets `clock`; setting `unix_s` makes it jump."""

    def __init__(self, now: float = 1000.0, unix_s: float = 1.7e9) -> None:
        self.now = now
        self.unix_s = unix_s
        self.clock = Clock(lambda: self.now, lambda: self.unix_s)

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self.unix_s += seconds


def stopped_clock() -> Clock:
    """Returns a clock on which no time slice, budget or lease runs out."""
    return ManualTime().clock
