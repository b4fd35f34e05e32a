"""Checks on commands that access data other than their declared keys.

SELECT, MOVE, COPY and SWAPDB name other databases, whose number is limited by `databases`, or by `cluster-databases` in
the cluster view. SORT with BY or GET derives key names from the data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from respkv.acl.user import User
from respkv.commands.core.args import database, integer_or_error
from respkv.commands.core.table import Spec
from respkv.commands.keys.sort import indirect_key_option
from respkv.config import Config
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.server.session.request import Request
from respkv.server.session.session import Session

_SINGLE_DATABASE_ERRORS: Final = {
    "select": errors.KnownError.SELECT_IN_CLUSTER,
    "move": "MOVE is not allowed in cluster mode",
    "copy": "Copying to another database is not allowed in cluster mode",
}


def parse_database(config: Config, session: Session, command: str, text: bytes) -> int:
    """Parses a database number that is an argument of `command`. Raises RespError if the client cannot use it."""
    count = config.cluster_databases if session.cluster_view else config.databases
    try:
        return database(text, count)
    except RespError as error:
        if session.cluster_view and count == 1 and error == errors.db_out_of_range():
            raise errors.generic(_SINGLE_DATABASE_ERRORS[command]) from None
        raise


def check_databases(config: Config, session: Session, request: Request) -> None:
    """Raises RespError if a MOVE, SWAPDB or COPY names a database that the client cannot use."""
    name, args = request.spec.name, request.args
    if name == "move":
        if session.cluster_view and config.cluster_databases == 1:
            raise errors.generic(_SINGLE_DATABASE_ERRORS["move"])
        parse_database(config, session, "move", args[2])
    elif name == "swapdb":
        if session.cluster_view:
            raise errors.generic("SWAPDB is not allowed in cluster mode")
        integer_or_error(args[1], "invalid first DB index")
        integer_or_error(args[2], "invalid second DB index")
        for text in args[1:]:
            parse_database(config, session, "swapdb", text)
    else:
        words = iter(args[3:])
        for word in words:
            if word.upper() == b"DB" and (number := next(words, None)) is not None:
                parse_database(config, session, "copy", number)
            elif word.upper() != b"REPLACE":  # a syntax error, which the command itself reports
                return


def sort_pattern_error(user: User, spec: Spec, args: Sequence[bytes], selected: int) -> RespError | None:
    """Returns the error for a SORT whose BY or GET pattern `user` may not use, or None for any other command.

    The derived keys are not checked against ACL key patterns, so the user must be allowed to read every key of the
    `selected` database.
    """
    option = indirect_key_option(spec, args)
    if option is not None and not user.reads_every_key(spec, args, selected):
        return errors.sort_denied(option, "due to insufficient ACL permissions")
    return None


def check_sort_patterns(session: Session, request: Request, selected: int) -> None:
    """Raises RespError if the request is a SORT with a BY or GET pattern that the client may not use."""
    option = indirect_key_option(request.spec, request.args)
    if option is None:
        return
    if session.cluster_view:
        raise errors.sort_denied(option, "in Cluster mode")
    error = sort_pattern_error(session.user, request.spec, request.args, selected)
    if error is not None:
        raise error
