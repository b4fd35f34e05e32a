"""The client's side of blocking commands such as BLPOP: the timeout, CLIENT UNBLOCK and disconnects.

The shard keeps the wait queues and serves the command (`respkv.shard.pipeline.blocked`). The client's subsequent
commands wait until it is answered.
"""

from __future__ import annotations

import asyncio

from respkv import errors
from respkv.cluster.timeofday import wall_ms
from respkv.commands.waiting import Wait
from respkv.reply import NULL_ARRAY, Reply, RespError
from respkv.server.auth.access import Access
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.hooks import for_shard
from respkv.shard.handle import ShardHandle


class BlockedCall:
    """Submits one blocking command to its shard, and is the connection's `blocked` command until it is answered."""

    def __init__(self, call: Call, handle: ShardHandle, wait: Wait, access: Access) -> None:
        connection, session = call.connection, call.session
        self._call = call
        self._access = access
        self._answer = call.later_exclusive()
        self._timer: asyncio.TimerHandle | None = None
        connection.blocked = self
        session.blocked.append(self._unblock)
        handle.command_counts[session.cluster_view] += 1
        self._blocked = handle.blocked
        self._waiter = self._blocked.block(connection, wall_ms(), for_shard(session, call.args), self._end)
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
            self._blocked.give_up(self._waiter, denial.with_traceback(None))

    def cancel(self) -> None:
        """Withdraws the command without a reply, because its connection is closing."""
        self._unregister()
        self._blocked.leave(self._waiter)

    def _unblock(self, as_error: bool = False) -> None:
        self._blocked.give_up(self._waiter, errors.unblocked() if as_error else NULL_ARRAY)

    def _end(self, reply: Reply) -> None:
        self._unregister()
        self._answer(reply)

    def _unregister(self) -> None:
        connection = self._call.connection
        connection.blocked = None
        connection.session.blocked.remove(self._unblock)
        if self._timer is not None:
            self._timer.cancel()
