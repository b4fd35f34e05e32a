"""BLPOP and the like, as their clients see them: time, CLIENT UNBLOCK, and what happens when a client goes.

The shard has the client wait: see `respkv.shard.pipeline.blocked`. Its next commands wait as well.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from respkv import errors
from respkv.cluster.timeofday import wall_ms
from respkv.commands.core.table import resolve
from respkv.commands.core.waiting import Wait
from respkv.reply import NULL_ARRAY, Reply, RespError
from respkv.server.dispatch.hooks import sent

if TYPE_CHECKING:
    from respkv.server.dispatch.router import Call
    from respkv.shard.handle import Proposer


class BlockedCall:
    """One such command of a client, in `Server.blocked` until it is answered."""

    def __init__(self, call: Call, proposer: Proposer, wait: Wait) -> None:
        self._call = call
        self._answer = call.alone()
        self._timer: asyncio.TimerHandle | None = None
        call.server.blocked[call.session.id] = self
        call.session.blocked.append(self._unblock)
        proposer.command_counts[call.session.cluster_view] += 1
        command = sent(call.connection, call.args)
        self._blocked = proposer.blocked
        self._client = self._blocked.block(call.connection, wall_ms(), command, self._end)
        if call.session.id not in call.server.blocked:
            return
        call.connection.listen()
        if wait.timeout_s:
            self._timer = asyncio.get_running_loop().call_later(wait.timeout_s, self._unblock)

    def _unblock(self, as_error: bool = False) -> None:
        self._blocked.give_up(self._client, errors.unblocked() if as_error else NULL_ARRAY)

    def check_permissions(self) -> None:
        """Ends the wait with NOPERM if the client's user may not run the command any more."""
        call = self._call
        try:
            call.server.access.check(call.connection, resolve(call.args), call.args)
        except RespError as denial:
            self._blocked.give_up(self._client, denial.with_traceback(None))

    def leave(self) -> None:
        """The client has gone."""
        self._forget()
        self._blocked.leave(self._client)

    def close(self) -> None:
        """The node stops: ends the connection, as Redis does."""
        self.leave()
        self._call.connection.close_now()

    def _end(self, reply: Reply) -> None:
        self._forget()
        self._answer(reply)

    def _forget(self) -> None:
        session = self._call.session
        self._call.server.blocked.pop(session.id, None)
        session.blocked.remove(self._unblock)
        if self._timer is not None:
            self._timer.cancel()
