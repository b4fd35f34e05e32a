"""Paces the requests of a background job, such as a slot migration or active expiry, while the node serves clients.

The *cost* of a request is the CPU time of the event loop from when the request is built until its outcome arrives.
Waiting for a peer, or for a sync that the clients' writes share, costs nothing. The commands that are served meanwhile
do count, so the job slows down as the load grows. An idle node is not throttled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from respkv.raft.timing import NEVER
from respkv.system.clock import Clock

BUSY_COMMANDS_PER_S = 100
"""A node that receives at least this many commands per second throttles its jobs."""
BUSY_SHARE: Final = 0.25
"""The largest share of the event loop's time that the requests of a throttled job cost, unless it sets its own."""
WINDOW_S: Final = 0.5
"""The period over which the command rate is measured."""
REST_S_MAX: Final = 0.2
"""The longest rest, so that an overloaded cluster can still grow."""
_BUSY_SIZE_DIVISOR: Final = 4


class Load:
    """The rate of commands to all shards of a node. They share the event loop, so a job of one delays all."""

    def __init__(self, clock: Clock) -> None:
        self.now = clock.now
        self.cpu_s = clock.cpu_s
        self.commands_per_s = 0.0
        self._window_began_at = NEVER
        self._commands_before = 0

    def observe(self, commands: int) -> None:
        """Takes the number of commands that the node has received so far. Call it on every tick."""
        now, received = self.now(), commands - self._commands_before
        if (elapsed_s := now - self._window_began_at) >= WINDOW_S:
            self.commands_per_s = received / elapsed_s
            self._window_began_at, self._commands_before = now, commands
        else:  # a rise counts at once
            self.commands_per_s = max(self.commands_per_s, received / WINDOW_S)

    @property
    def is_busy(self) -> bool:
        return self.commands_per_s >= BUSY_COMMANDS_PER_S


class Throttle:
    """Makes one job rest after each request, so that clients wait for at most one. `on_rested` ends each rest."""

    def __init__(
        self,
        load: Load,
        on_rested: Callable[[], None],
        share: float = BUSY_SHARE,
        size_divisor: int = _BUSY_SIZE_DIVISOR,
    ) -> None:
        self._load = load
        self._on_rested = on_rested
        self._share = share
        self._size_divisor = size_divisor
        self._request_began_at = NEVER
        self._cpu_before_s = 0.0
        self._period_s = 0.0  # the last throttled request and its rest
        self._rest: asyncio.TimerHandle | None = None

    def request_keys(self, keys_max: int) -> int:
        """Returns the number of keys for the next request of a job whose requests shrink on a busy node.

        It grows again with the commands that arrive per request: they then wait mostly for each other, and small
        requests would only starve the job.
        """
        if not self._load.is_busy:
            return keys_max
        commands = int(self._load.commands_per_s * self._period_s)
        return min(keys_max, max(1, keys_max // self._size_divisor, commands))

    @property
    def is_resting(self) -> bool:
        return self._rest is not None

    def begin_request(self) -> None:
        self._request_began_at, self._cpu_before_s = self._load.now(), self._load.cpu_s()

    def end_request(self) -> None:
        if self._load.is_busy:
            cost_s = self._load.cpu_s() - self._cpu_before_s
            rest_s = min(cost_s * (1 / self._share - 1), REST_S_MAX)
            self._period_s = self._load.now() - self._request_began_at + rest_s
            self.rest(rest_s)

    def rest(self, seconds: float) -> None:
        """Begins a rest, unless one is in progress."""
        if self._rest is None:
            self._rest = asyncio.get_running_loop().call_later(seconds, self._end_rest)

    def _end_rest(self) -> None:
        self._rest = None
        self._on_rested()
