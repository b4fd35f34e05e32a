"""The interface between dispatch and the handlers of commands about the server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol

import structlog

from respkv import errors
from respkv.reply import Reply, RespError
from respkv.server.auth.users import SharedUsers
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.hooks import Hooks
from respkv.server.events.changes import Feed
from respkv.server.events.monitor import Monitors
from respkv.server.events.outbox import Outbox
from respkv.server.events.pubsub import Messaging
from respkv.server.host.endpoints import Endpoints
from respkv.server.metrics.sources import MetricSources
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.session.request import Request
from respkv.server.session.session import Session, command_name
from respkv.shard.pipeline.batcher import Caller, finish
from respkv.shard.replica.replica import Replica
from respkv.storage.engine import Snapshot

log = structlog.get_logger()


class CommandContext(MetricSources, Protocol):
    """The components that command handlers may use, in addition to those that INFO reports on."""

    endpoints: Endpoints
    feed: Feed
    hooks: Hooks
    messaging: Messaging
    monitors: Monitors
    outbox: Outbox
    renamed: dict[bytes, bytes]
    shared_users: SharedUsers
    snapshots: dict[int, Snapshot]
    timekeeper: Timekeeper
    cron_paused: bool
    scripts_may_debug: bool
    stop: Callable[[], None]
    sync_journal: Callable[[], None]

    def replica(self, shard: int) -> Replica: ...

    def reset_stats(self) -> None: ...


class Later:
    """The type of `LATER`, which a handler returns if it delivers its reply asynchronously."""


LATER: Final = Later()


class Call(Request, eq=False):
    """A request that is being executed. A handler returns the reply, or calls `later()` and returns `LATER`.

    Attributes:
        batch, token: where the reply goes.
        in_transaction: the command runs inside EXEC or a script, so it must not block.
    """

    server: CommandContext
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
        """Returns a function that must be called exactly once, with the reply."""
        batch, token = self.batch, self.token
        batch.pending += 1

        def answer(reply: Reply) -> None:
            batch.put(token, reply)
            finish(batch)

        return answer

    def later_exclusive(self) -> Callable[[Reply], None]:
        """Works like `later`, and also holds the client's subsequent commands until the reply is given."""
        flow, answer = self.connection.flow, self.later()
        if self.in_transaction:  # EXEC holds the connection itself
            return answer
        flow.pause(HELD)

        def release_and_answer(reply: Reply) -> None:
            flow.clear(HELD)
            answer(reply)

        return release_and_answer


def internal_error(connection: Connection, args: Sequence[bytes], fault: Exception) -> RespError:
    """Logs an unexpected exception and returns the error reply, so that a bug fails only one command."""
    log.error("command_failed", command=command_name(args), client=connection.session.id, exc_info=fault)
    return errors.generic("internal error")


def run_handler(call: Call) -> Reply | Later:
    """Executes a command about the server. Raises RespError."""
    call.server.timekeeper.running = call.spec
    assert call.spec.fn is not None
    reply: Reply | Later = call.spec.fn(call)
    return reply
