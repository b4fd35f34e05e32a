"""The pace of a node's entries: writes gather as long as each loop turn brings more.

An entry costs the same whatever it holds. Clients that were answered together write again together, while the others'
writes are being replicated: without a pause there would be two half-full entries in turn for ever. So what has gathered
waits for a turn that brings nothing new, `PATIENCE_S` at the most. It does not wait if as many writes are there as came
together lately, but for every `TRUSTED`th time, as they may be one of two halves.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from respkv.raft.clock import Clock

PATIENCE_S: Final = 0.0005
TRUSTED: Final = 15
_MORE: Final = 2  # a turn that brings fewer writes brings nothing new


class Pace:
    """`holds`: whether writes are to gather for another turn."""

    def __init__(self, now: Callable[[], float] = Clock.now) -> None:
        self.holds = False
        self._now = now
        self._gathered = 0
        self._step = 0  # how many came together lately
        self._in_a_row = 0  # how often they were taken for all that are to come
        self._until = 0.0

    def look(self, gathered: int) -> None:
        """To be called at the beginning of each turn, with the number of writes that wait to be proposed."""
        complete = gathered >= self._step > 0 and self._in_a_row < TRUSTED
        if complete or gathered < self._gathered + _MORE:
            self.holds = False
            if gathered:
                self._step = max(gathered, self._step - (self._step >> 3))
                self._in_a_row = self._in_a_row + 1 if complete else 0
        elif self._gathered:
            self.holds = self._now() < self._until
        else:
            self.holds = True
            self._until = self._now() + PATIENCE_S
        self._gathered = gathered if self.holds else 0
