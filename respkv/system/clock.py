"""The source of time. A node receives one `Clock` and passes it to every component that needs the time."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from respkv.system import platform


@dataclass(frozen=True, slots=True)
class Clock:
    """A machine's clocks. Timers belong to the event loop, which the simulation replaces along with the clock.

    Attributes:
        now: reads the monotonic clock, in seconds. It cannot be set, and keeps running while the machine is suspended,
            so that a lease does not outlast a suspension. All timeouts and durations use it.
        unix_s: reads the wall clock, which may be wrong or jump. Expiry uses `respkv.cluster.timeofday` instead.
        cpu_s: reads the CPU time of the calling thread. It paces background jobs. By default, work takes none.
    """

    now: Callable[[], float]
    unix_s: Callable[[], float]
    cpu_s: Callable[[], float] = lambda: 0.0

    def unix_ms(self) -> int:
        return int(self.unix_s() * 1000)

    def unix_us(self) -> int:
        return int(self.unix_s() * 1_000_000)


SYSTEM_CLOCK: Final = Clock(platform.monotonic_s, time.time, time.thread_time)
