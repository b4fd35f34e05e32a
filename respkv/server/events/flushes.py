"""The log event `flush`: who has run FLUSHALL or FLUSHDB, and from which address.

A client's command, inside MULTI or not, is logged once by the node that the client is connected to, under its original
name. A command that timed out is logged with its error, because it may have been applied.

A script's call is logged by the shard's leader when the script has run. If the script was forwarded, the leader knows
the forwarding node but not the client's address, and it knows the user only if that user is restricted by ACL rules.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import structlog

from respkv import errors
from respkv.reply import Reply, RespError
from respkv.server.clients.connection import Connection
from respkv.server.session.session import Session
from respkv.shard.state.executor import ScriptFlush

log = structlog.get_logger()

FLUSHES: Final = frozenset(("flushall", "flushdb"))


def flush_logger(session: Session, command: str, database: int) -> Callable[[Reply], None]:
    """Returns a function that logs a client's flush once its reply is known.

    The user is recorded now, because a pipelined AUTH may change it while the command is in flight.
    """
    event = log.bind(command=command, database=database, **_identity(session))

    def log_reply(reply: Reply) -> None:
        if not isinstance(reply, RespError):
            event.warning("flush")
        elif reply != errors.syntax():  # a syntax error has deleted nothing
            event.warning("flush", error=reply.text)

    return log_reply


def log_script_flush(shard: int, client: Connection | str, flush: ScriptFlush) -> None:
    """Logs a flush by a script. `client` is the script's connection, or the name of the node that forwarded it."""
    identity = {"forwarded_by": client} if isinstance(client, str) else _identity(client.session)
    if flush.user is not None:
        identity["user"] = flush.user.decode(errors="backslashreplace")
    log.warning("flush", command=flush.command, database=flush.database, script=True, shard=shard, **identity)


def _identity(session: Session) -> dict[str, str]:
    return {"user": session.user.name.decode(errors="backslashreplace"), "address": session.address}
