"""What commands that need a closer look (`Connection.dispatch_all`) need beside being run.

They may have to wait, be refused to a subscriber, be remembered for a client that caches, be shown to monitors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from respkv import errors
from respkv.commands.core.table import Spec, resolve, spec_keys
from respkv.reply import RespError
from respkv.server.auth.renaming import original
from respkv.server.session.session import SILENT
from respkv.shard.protocol.runs import AS_OP, sent_by
from respkv.shard.state.scripts import runs_scripts

if TYPE_CHECKING:
    from respkv.server.clients.connection import Connection
    from respkv.server.server import Server
    from respkv.server.session.session import Session

_WHILE_SUBSCRIBED: Final = frozenset(
    ("ping", "subscribe", "unsubscribe", "psubscribe", "punsubscribe", "ssubscribe", "sunsubscribe", "quit", "reset")
)


def speaks(session: Session, args: Sequence[bytes]) -> bool:
    """Whether this is CLIENT REPLY ON or RESET, which are answered when nothing else is.

    As in Redis, RESET is skipped as every command is, and a subscriber that may not send CLIENT REPLY hears nothing, as
    does who has it queued.
    """
    words = [word.upper() for word in args[:3]]
    if len(args) != len(words):
        return False
    if words == [b"RESET"]:
        return session.muted == SILENT
    if words != [b"CLIENT", b"REPLY", b"ON"] or session.transaction is not None:
        return False
    return session.subscriptions is None or session.protocol == 3


def must_wait(connection: Connection, args: list[bytes]) -> bool:
    """Whether the command is put off by the pause. One that is wrong is not."""
    pause, session, renamed = connection.server.pause, connection.session, connection.server.renamed
    try:
        spec = resolve(original(renamed, args) if renamed else args)
    except RespError:
        return False
    if not session.authenticated:
        return False
    queued = session.transaction.commands if spec.name == "exec" and session.transaction is not None else ()
    held = [called for each, called in ((spec, args), *queued) if pause.holds(each)]
    if pause.everything:
        return True
    answers = [_says_that_it_reads(connection.server, called) for called in held]
    if None in answers:
        pause.look_again(connection)
    return not all(answers)


def _says_that_it_reads(server: Server, args: Sequence[bytes]) -> bool | None:
    """Whether it runs a script or function with the flag `no-writes`. None: it is not known here yet."""
    return bool(server.replicas) and server.replicas[0].machine.scripts.says_that_it_reads(args)


def check(connection: Connection, spec: Spec) -> None:
    """Raises what a subscriber is told that wants to do something else."""
    session = connection.session
    if session.subscriptions is not None and session.protocol == 2 and spec.name not in _WHILE_SUBSCRIBED:
        raise errors.while_subscribed(spec.name)


def remember(connection: Connection, spec: Spec, args: Sequence[bytes]) -> None:
    """A command is about to be sent to its shard: a client that caches is to hear of changes of what it reads."""
    tracker = connection.session.tracker
    if tracker is None or spec.kind != "data":
        return
    if _may_read(connection.server, args) if spec.group == "scripting" else spec.is_readonly:
        connection.server.tracking.remember(tracker, spec_keys(spec, args))


def _may_read(server: Server, args: Sequence[bytes]) -> bool:
    return not server.replicas or server.replicas[0].machine.scripts.may_read(args)


def was_run(connection: Connection, spec: Spec, args: Sequence[bytes]) -> None:
    """A command was run or sent to its shard."""
    if connection.server.monitors:
        connection.server.monitors.show(connection.session.address, spec, args, connection.session.database)


def use_up(connection: Connection, args: Sequence[bytes]) -> None:
    """What CLIENT CACHING said was for this command, run or refused; in a transaction it is for all that follow."""
    session = connection.session
    if session.tracker is not None and session.transaction is None and args[0].upper() != b"CLIENT":
        session.tracker.caching = False


def is_watched(connection: Connection, spec: Spec) -> bool:
    """Whether the command runs a script of a user who may not do everything: the leader has to look at each call."""
    return spec.group == "scripting" and not connection.session.user.everything


def sent(connection: Connection, args: list[bytes], database: int | None = None) -> list[bytes]:
    """A command as its shard gets it: with the client's database, or the one that is given; with the client's mark if
    that does not want to hear of its own writes; if it runs scripts, with the user who may not do everything, and with
    the cluster view's rules.
    """
    session = connection.session
    tracker, user = session.tracker, session.user
    has_scripts = (session.cluster_view or not user.everything) and runs_scripts(args)
    if has_scripts and not user.everything:
        args = [AS_OP, user.name, *args]
    mark = tracker.mark if tracker is not None and tracker.noloop else b""
    clustered = has_scripts and session.cluster_view
    return sent_by(session.database if database is None else database, mark, args, clustered=clustered)
