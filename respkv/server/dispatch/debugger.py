"""Keeps a client that has asked for the script debugger, which respkv lacks, from running scripts.

`redis-cli --ldb` hides any error of SCRIPT DEBUG, announces a session whose changes are rolled back, and sends EVAL.
"""

from __future__ import annotations

from collections.abc import Sequence

from respkv.commands.core.table import Spec
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.server.clients.connection import Connection
from respkv.server.session.session import Session


def no_debugger() -> RespError:
    return errors.generic("there is no debugger for scripts")


def note_refusal(connection: Connection, args: Sequence[bytes]) -> None:
    """Must be called for each command that has failed. Any error counts, including NOPERM and an unknown command."""
    if _asks_for_debugger(args):
        connection.session.expects_debugger = True
        connection.update_slow_path()


def check_debugger(session: Session, spec: Spec, args: Sequence[bytes]) -> None:
    """Raises RespError if the command would run a script that the client expects to debug.

    It also refuses to queue a request for the debugger, because EXEC would run the scripts first.
    """
    if session.expects_debugger and spec.routing.uses_scripts and spec.key_specs:
        raise errors.generic(
            "the script was not run, because this connection has asked for a debugger and there is none; "
            "to run scripts with their real effects, omit --ldb or send SCRIPT DEBUG NO"
        )
    if session.transaction is not None and _asks_for_debugger(args):
        raise no_debugger()


def _asks_for_debugger(args: Sequence[bytes]) -> bool:
    return (
        len(args) == 3
        and args[0].lower() == b"script"
        and args[1].lower() == b"debug"
        and args[2].lower() in (b"yes", b"sync")
    )
