"""The clock and the timeouts of elections and leases.

The clock is `CLOCK_BOOTTIME`, which cannot be set and keeps running while the machine is suspended. A leader's *lease*,
the period in which it serves reads without contacting a majority, must not outlast a suspension.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from respkv.system import clock, platform

DRIFT = 0.9  # a lease lasts this fraction of the minimum election timeout
NEVER = float("-inf")


class Clock:
    """The clock of elections and leases, in seconds. Tests replace `now`."""

    now: Callable[[], float] = staticmethod(platform.monotonic_s)


GLOBAL_CLOCK = clock.Clock(lambda: Clock.now(), time.time)  # noqa: PLW0108 - follows a replaced `Clock.now`


@dataclass(frozen=True, slots=True)
class Timing:
    """The minimum election timeout and the heartbeat interval, in seconds. The maximum timeout is twice the minimum."""

    election_min: float = 0.5
    heartbeat: float = 0.1


DEFAULT_TIMING = Timing()
