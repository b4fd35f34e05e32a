"""The log event `flush`: who has run FLUSHALL or FLUSHDB, and from which address.

A client's command, inside MULTI or not, is logged once by the node that the client is connected to, under its original
name. A command that timed out is logged with its error, because it may have been applied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import structlog

from respkv import errors
from respkv.reply import Reply, RespError

if TYPE_CHECKING:
    from respkv.server.session.session import Session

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
        elif reply != errors.syntax():  # which has deleted nothing
            event.warning("flush", error=reply.text)

    return log_reply


def _identity(session: Session) -> dict[str, object]:
    return {"user": session.user.name.decode(errors="backslashreplace"), "address": session.address}
