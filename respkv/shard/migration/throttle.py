"""Limits the share of time that a shard's copy or drop takes while the shard serves clients.

A request counts from when it is built until its outcome arrives. That includes the work of all replicas of the target,
and grows when any of them is overloaded, so the migration slows down by itself. An idle shard is not throttled.
"""

from __future__ import annotations

from typing import Final

from respkv.raft.timing import NEVER
from respkv.system.clock import Clock

BUSY_COMMANDS_PER_S = 100
"""A shard that receives at least this many commands per second is throttled."""
BUSY_SHARE: Final = 0.15
"""The fraction of time in which a throttled shard has a request in flight."""
WINDOW_S: Final = 0.5
"""The period over which the command rate is measured."""
BURST_S: Final = 0.1
"""Requests resume only on a tick, so the time since the previous tick counts as rest."""
INTERVAL_S_MAX: Final = 0.2
"""A rest ends at most this long after the last request began, so that an overloaded cluster can still grow."""


class Throttle:
    """Decides when one shard's next request may start. One request is in flight at a time."""

    def __init__(self, clock: Clock) -> None:
        self._now = clock.now
        self._is_busy = False
        self._window_began_at = NEVER
        self._commands_before = 0
        self._request_began_at = self._resumes_at = NEVER

    def observe(self, commands: int) -> None:
        """Takes the number of client commands that the shard has received so far. Call it on every tick."""
        now = self._now()
        if (elapsed_s := now - self._window_began_at) >= WINDOW_S:
            self._is_busy = commands - self._commands_before >= BUSY_COMMANDS_PER_S * elapsed_s
            self._window_began_at, self._commands_before = now, commands

    @property
    def is_resting(self) -> bool:
        return self._is_busy and self._now() < self._resumes_at

    def begin_request(self) -> None:
        self._request_began_at = self._now()

    def end_request(self) -> None:
        if self._is_busy:
            began_at = self._request_began_at
            resumes_at = max(self._resumes_at, began_at - BURST_S) + (self._now() - began_at) / BUSY_SHARE
            self._resumes_at = min(resumes_at, began_at + INTERVAL_S_MAX)
