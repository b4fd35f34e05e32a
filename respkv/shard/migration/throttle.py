"""Limits the share of time that a shard's copy or drop takes while the shard serves clients.

A request counts from when it is built until its outcome arrives. That includes the work of all replicas of the target,
and grows when any of them is overloaded, so the migration slows down by itself. An idle shard is not throttled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from respkv.raft.timing import NEVER
from respkv.system.clock import Clock

BUSY_COMMANDS_PER_S = 100
"""A shard that receives at least this many commands per second is throttled."""
BUSY_SHARE: Final = 0.25
"""The fraction of time in which a throttled shard has a request in flight."""
WINDOW_S: Final = 0.5
"""The period over which the command rate is measured."""
REST_S_MAX: Final = 0.2
"""The longest rest, so that an overloaded cluster can still grow."""


class Throttle:
    """Makes one shard rest after each request, so that clients wait for at most one. `on_rested` ends each rest."""

    def __init__(self, clock: Clock, on_rested: Callable[[], None]) -> None:
        self._now = clock.now
        self._on_rested = on_rested
        self._is_busy = False
        self._window_began_at = self._request_began_at = NEVER
        self._commands_before = 0
        self._rest: asyncio.TimerHandle | None = None

    def observe(self, commands: int) -> None:
        """Takes the number of client commands that the shard has received so far. Call it on every tick."""
        now = self._now()
        if (elapsed_s := now - self._window_began_at) >= WINDOW_S:
            self._is_busy = commands - self._commands_before >= BUSY_COMMANDS_PER_S * elapsed_s
            self._window_began_at, self._commands_before = now, commands

    @property
    def is_resting(self) -> bool:
        return self._rest is not None

    def begin_request(self) -> None:
        self._request_began_at = self._now()

    def end_request(self) -> None:
        if self._is_busy and self._rest is None:
            rest_s = (self._now() - self._request_began_at) * (1 / BUSY_SHARE - 1)
            self._rest = asyncio.get_running_loop().call_later(min(rest_s, REST_S_MAX), self._end_rest)

    def _end_rest(self) -> None:
        self._rest = None
        self._on_rested()
