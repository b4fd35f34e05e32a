"""Unix time as the cluster has it: no single wall clock decides when keys expire.

Wall clocks are wrong, are set by hand, and jump when a virtual machine goes on; `Clock` only ever runs. So a node
counts the time of day by `Clock` and uses wall clocks to correct that:

- Nodes tell each other what their wall clocks show. A node goes by its own as long as that is within `NEAR_S` of the
  middle one of all (of two: the earlier), and else by the middle one. One wrong clock of three is of no account.
- Small differences are made up for by running `BEND` faster or slower.
- A jump of more than `NEAR_S` counts only when it has lasted `BELIEVED_AFTER_S`: the wall clock of a machine that stood
  still is right to jump, one that is mended soon was not. At the start, and when a node is heard for the first time,
  there is nothing to hold on to, and it counts at once.

This is an estimate that may go back. That the time of a shard does not is seen to by `respkv.shard.state.clock`.
"""

from __future__ import annotations

import time
from typing import Final

import structlog

from respkv.raft.clock import Clock

log = structlog.get_logger()

NEAR_S: Final = 1.0
BEND: Final = 0.01
BELIEVED_AFTER_S: Final = 30.0
LOOK_S: Final = 0.02


def wall_ms() -> int:
    """Unix time in milliseconds by this machine's clock."""
    return time.time_ns() // 1_000_000


class TimeOfDay:
    """One node's. What is compared is always how far a wall clock is ahead of this node's `Clock`."""

    def __init__(self) -> None:
        now = self._looked_at = Clock.now()
        self._ahead_s = time.time() - now
        self._others: dict[str, float] = {}
        self._knows_nothing = True
        self._differs = False
        self._jumped_at: float | None = None
        self._jump_s = 0.0

    def now_ms(self) -> int:
        """Unix time in milliseconds."""
        now = Clock.now()
        if now - self._looked_at > LOOK_S:
            self._look(now)
        return int((now + self._ahead_s) * 1000)

    def heard(self, peer: str, unix_ms: int) -> None:
        """The wall clock of node `peer` has just shown `unix_ms`."""
        self._knows_nothing = self._knows_nothing or peer not in self._others
        self._others[peer] = unix_ms / 1000 - Clock.now()

    def _look(self, now: float) -> None:
        bend_s, self._looked_at = (now - self._looked_at) * BEND, now
        apart_s = self._shown(now) - self._ahead_s
        knows_nothing, self._knows_nothing = self._knows_nothing, False
        if abs(apart_s) <= NEAR_S:
            self._ahead_s += min(max(apart_s, -bend_s), bend_s)
        elif knows_nothing:
            self._ahead_s += apart_s
        else:
            self._doubt(now, apart_s)
            return
        self._jumped_at = None

    def _shown(self, now: float) -> float:
        """What wall clocks say."""
        own = time.time() - now
        clocks = sorted((own, *self._others.values()))
        middle = clocks[(len(clocks) - 1) // 2]
        differs = abs(own - middle) > (NEAR_S / 2 if self._differs else NEAR_S)
        if differs is not self._differs:
            self._differs = differs
            if differs:
                log.warning("clock_differs", ahead_s=round(own - middle, 3), nodes=len(clocks))
            else:
                log.info("clock_agrees", nodes=len(clocks))
        return middle if differs else own

    def _doubt(self, now: float, apart_s: float) -> None:
        """Of a jump that has lasted, what there was of it all the time is believed."""
        if self._jumped_at is None or (apart_s > 0) is not (self._jump_s > 0):
            self._jumped_at, self._jump_s = now, apart_s
            log.warning("clock_jumped", seconds=round(apart_s, 3), believed_in_s=BELIEVED_AFTER_S)
        self._jump_s = min(self._jump_s, apart_s, key=abs)
        if now - self._jumped_at >= BELIEVED_AFTER_S:
            self._jumped_at = None
            self._ahead_s += self._jump_s
            log.warning("time_jumped", seconds=round(self._jump_s, 3))
