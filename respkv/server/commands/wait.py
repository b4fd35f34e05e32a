"""WAIT and WAITAOF: how many replicas, beside the leaders, hold what this connection has written.

An acknowledged write is on a majority of its shard's replicas already, so on three replicas `WAIT 1` answers at once;
`WAIT 2` waits for the last one. Which shards a connection has written to is not kept: the answer is the least of all
shards (in the cluster view: of those that this node leads), and counts what others have written meanwhile. So it is
never too high. A replica holds a write when its journal has it as durably as `appendfsync` asks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from respkv import errors
from respkv.commands.core.args import at_least, integer, integer_between, integer_else
from respkv.commands.core.table import command
from respkv.raft.group import Clock
from respkv.reply import Reply
from respkv.server.clients.batches import InternalBatch
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.dispatch.shards import has_writes_in_flight

_FOREVER = float("inf")


@command(
    "WAIT",
    kind="server",
    arity=3,
    flags="noscript",
    group="generic",
    group_category=False,
    since="3.0.0",
    categories="connection",
    tips="request_policy:all_shards response_policy:agg_min",
    summary="Wait until replicas have what this connection has written",
    syntax="numreplicas:integer timeout:integer",
)
def wait(call: Call) -> Later:
    return _start(call, integer(call.args[1]), call.args[2], lambda count: count)


@command(
    "WAITAOF",
    kind="server",
    arity=4,
    flags="noscript",
    group="generic",
    group_category=False,
    since="7.2.0",
    categories="connection",
    tips="request_policy:all_shards response_policy:agg_min",
    summary="Wait until leaders and replicas have on their disks what this connection has written",
    syntax="numlocal:integer numreplicas:integer timeout:integer",
)
def waitaof(call: Call) -> Later:
    """With `appendfsync always`, as a replica that has a write has it on its disk then."""
    integer_between(call.args[1], 0, 1)
    wanted = at_least(0, call.args[2], "value is out of range, must be positive")
    if call.server.config.config.appendfsync != "always":
        raise errors.generic("WAITAOF cannot be used unless appendfsync is 'always': nobody knows what is on the disks")
    return _start(call, wanted, call.args[3], lambda count: [1, count])


def _start(call: Call, wanted: int, timeout: bytes, reply: Callable[[int], Reply]) -> Later:
    """Raises RespError."""
    timeout_ms = integer_else(timeout, "timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise errors.generic("timeout is negative")
    deadline = Clock.now() + timeout_ms / 1000 if timeout_ms else _FOREVER
    waiting = _Waiting(call, Clock.now() if call.in_transaction else deadline)
    answer = call.later()

    async def wait_and_answer() -> None:
        count = await waiting.followers(wanted)
        answer(errors.unblocked() if count is None else reply(count))

    call.server.acks.start(wait_and_answer())
    return LATER


class _Waiting:
    """One client that waits until `deadline` (`Clock.now`) at the longest."""

    def __init__(self, call: Call, deadline: float) -> None:
        self._call = call
        self._deadline = deadline
        self._proposers = [each for each in call.server.proposers if each.leads or not call.session.cluster_view]
        self._before: InternalBatch | None = None  # stands behind the writes that have no outcome yet
        self._unblocked: asyncio.Future[bool] = asyncio.get_running_loop().create_future()  # whether as an error
        call.session.blocked.append(self._unblock)
        for proposer in self._proposers:
            if has_writes_in_flight(call.connection, call.batch, proposer):
                self._before = self._before or InternalBatch()
                proposer.write(self._before, 0, [b"DBSIZE"])

    def _unblock(self, as_error: bool) -> None:
        """Ends it: its time is over, or CLIENT UNBLOCK says so."""
        self._call.session.blocked.remove(self._unblock)
        self._unblocked.set_result(as_error)

    def _given_up(self) -> bool:
        """Whether the time is over, the client gone, or told to go on."""
        gone = self._call.session.id not in self._call.server.clients or self._call.connection.half_closed
        return gone or self._unblocked.done() or Clock.now() >= self._deadline

    async def followers(self, wanted: int) -> int | None:
        """How many hold it all on each shard; None if the client is to get an error instead."""
        if self._before is not None:
            left_s = None if self._deadline == _FOREVER else max(0.0, self._deadline - Clock.now())
            ends: list[asyncio.Future[Any]] = [self._before.completed, self._unblocked]
            await asyncio.wait(ends, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        shards = [proposer.shard for proposer in self._proposers]
        count = await self._call.server.acks.followers(shards, wanted, self._given_up)
        if not self._unblocked.done():
            self._unblock(as_error=False)
        return None if self._unblocked.result() else count
