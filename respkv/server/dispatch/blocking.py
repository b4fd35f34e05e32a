"""The client's side of blocking commands such as BLPOP: the timeout, CLIENT UNBLOCK and disconnects.

The shard keeps the wait queues and serves the command (`respkv.shard.pipeline.blocked`). The client's subsequent
commands wait until it is answered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from respkv import errors
from respkv.commands.waiting import Wait
from respkv.reply import NULL_ARRAY, Reply, RespError
from respkv.server.auth.access import Access
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.call import Call
from respkv.shard.handle import ShardHandle


class Waiting(Protocol):
    """A submitted blocking command that has not been answered."""

    def give_up(self, reply: Reply) -> None:
        """Ends the wait with `reply`, unless the command turns out to have been served."""

    def leave(self) -> None:
        """Ends the wait without a reply."""


class ShardWait:
    """Submits a blocking command to one shard, which calls `answer` with its reply. It implements `Waiting`.

    `arrived_ms` is the Unix time at which the command arrived. The shard serves blocked clients in that order.
    """

    def __init__(
        self,
        connection: Connection,
        arrived_ms: int,
        handle: ShardHandle,
        command: list[bytes],
        answer: Callable[[Reply], None],
    ) -> None:
        handle.command_counts[connection.session.cluster_view] += 1
        self._blocked = handle.blocked
        self._waiter = handle.blocked.block(connection, arrived_ms, command, answer)

    def give_up(self, reply: Reply) -> None:
        self._blocked.give_up(self._waiter, reply)

    def leave(self) -> None:
        self._blocked.leave(self._waiter)


class BlockedCall:
    """A client's blocking command, which is stored in `Connection.blocked` until it is answered.

    `wait` holds its timeout, and `access` checks ACL permissions. `submit(answer)` sends the command to its shards, and
    arranges for `answer` to be called with the reply.
    """

    def __init__(
        self, call: Call, wait: Wait, access: Access, submit: Callable[[Callable[[Reply], None]], Waiting]
    ) -> None:
        connection = call.connection
        self._call = call
        self._access = access
        self._answer = call.later_exclusive()
        self._timer: asyncio.TimerHandle | None = None
        connection.blocked = self
        call.session.blocked.append(self._unblock)
        self._waiting = submit(self._end)
        if connection.blocked is not self:  # it was answered immediately
            return
        connection.flow.read_ahead()
        if wait.timeout_s:
            self._timer = asyncio.get_running_loop().call_later(wait.timeout_s, self._unblock)

    def check_permissions(self) -> None:
        """Ends the wait with NOPERM if the client's user may not run the command any more."""
        call = self._call
        try:
            self._access.check(call.connection, call.spec, call.args)
        except RespError as denial:
            self._waiting.give_up(denial.with_traceback(None))

    def cancel(self) -> None:
        """Withdraws the command without a reply, because its connection is closing."""
        self._unregister()
        self._waiting.leave()

    def _unblock(self, as_error: bool = False) -> None:
        self._waiting.give_up(errors.unblocked() if as_error else NULL_ARRAY)

    def _end(self, reply: Reply) -> None:
        self._unregister()
        self._answer(reply)

    def _unregister(self) -> None:
        connection = self._call.connection
        connection.blocked = None
        connection.session.blocked.remove(self._unblock)
        if self._timer is not None:
            self._timer.cancel()
