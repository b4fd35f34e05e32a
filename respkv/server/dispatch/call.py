"""The interface between dispatch and the handlers of server commands, such as PING, CLIENT and INFO."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import structlog

from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.session.request import Request
from respkv.server.session.session import Session, command_name
from respkv.shard.pipeline.callers import Caller, finish

log = structlog.get_logger()


class Later:
    """The type of `LATER`, which a handler returns if it delivers its reply asynchronously."""


LATER: Final = Later()


class Call(Request, eq=False):
    """A client's command that is being executed. A handler returns the reply, or calls `later()` and returns `LATER`.

    Attributes:
        batch, token: the object that collects the reply, and the number under which it expects this command's reply.
        in_transaction: the command runs inside EXEC or a script, so it must not block.
    """

    connection: Connection
    batch: Caller
    token: int
    in_transaction: bool = False

    @property
    def session(self) -> Session:
        """The client's session, which holds the selected database and the user."""
        return self.connection.session

    @property
    def is_muted(self) -> bool:
        """Whether CLIENT REPLY suppresses the reply."""
        return isinstance(self.batch, PipelineBatch) and self.batch.is_muted

    def later(self) -> Callable[[Reply], None]:
        """Defers the reply. Returns a function that must be called exactly once, with the reply."""
        batch, token = self.batch, self.token
        batch.pending += 1

        def answer(reply: Reply) -> None:
            batch.put(token, reply)
            finish(batch)

        return answer

    def later_exclusive(self) -> Callable[[Reply], None]:
        """Defers the reply as `later` does, and delays the client's subsequent commands until it is given."""
        flow, answer = self.connection.flow, self.later()
        if self.in_transaction:  # EXEC holds the connection itself
            return answer
        flow.pause(HELD)

        def release_and_answer(reply: Reply) -> None:
            flow.clear(HELD)
            answer(reply)

        return release_and_answer

    def defer_message(self, handler: Callable[[], Reply | Later]) -> Later:
        """Calls `handler` once the other commands of this batch and of the client's earlier ones have completed."""

        def run() -> None:
            if not isinstance(reply := handler(), Later):
                self.batch.put(self.token, reply)

        self.connection.defer_message(self.batch, run)
        return LATER


class ScriptCall(Call, eq=False):
    """A script's call of a server command. Its handler must return the reply, and cannot defer it."""


def internal_error(connection: Connection, args: Sequence[bytes], fault: Exception) -> RespError:
    """Logs an unexpected exception and returns the error reply, so that a bug fails only one command."""
    log.error("command_failed", command=command_name(args), client=connection.session.id, exc_info=fault)
    return errors.internal()
