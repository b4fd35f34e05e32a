"""The log event `audit`: who has changed users, options or functions, and from which address.

The client's node logs a command once, when its reply is known. A failed one is logged too, because it may have been
applied, but only with the error's code: the text may quote a password or a function's source.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import sha1
from typing import Final

from respkv.replies.reply import Reply, RespError
from respkv.reporting.log import audit_log
from respkv.server.events.flushes import flush_logger, identity
from respkv.server.events.monitor import REDACTED
from respkv.server.session.request import Request
from respkv.server.session.session import Session

Answer = Callable[[Reply], None]

_ARGUMENT_BYTES_MAX: Final = 1024
_PASSWORD_RULES: Final = (b">", b"<", b"#", b"!")


def audited(
    session: Session, command: str, arguments: Iterable[bytes], answer: Answer, *, rules: Iterable[bytes] = ()
) -> Answer:
    """Returns a function that logs the reply to `command`, and passes it to `answer`.

    `arguments` must hold no secret. The ACL `rules` are added on success only: an invalid one may be a bare password.
    """
    event = audit_log.bind(command=command, **identity(session))  # now, because a pipelined AUTH may change the user
    shown, accepted = _texts(arguments), _texts(map(_without_password, rules))

    def log_reply(reply: Reply) -> None:
        if isinstance(reply, RespError):
            event.info("audit", arguments=shown, error=reply.text.partition(" ")[0])
        elif isinstance(reply, bytes):  # from FUNCTION LOAD
            event.info("audit", arguments=shown, library=_texts([reply])[0])
        else:
            event.info("audit", arguments=shown + accepted)
        answer(reply)

    return log_reply


def data_command_logger(session: Session, request: Request, database: int) -> Answer:
    """Returns a function that logs a flush or a change of functions, once its reply is known."""
    name, arguments = request.spec.name, request.args[2:]
    if request.spec.routing.flushes:
        return flush_logger(session, name, database)
    if name in ("function|load", "function|restore"):  # any argument may be the source, if the command is invalid
        arguments = [each if each.isalpha() else _digest(each) for each in arguments]
    return audited(session, name, arguments, lambda _reply: None)


def _digest(source: bytes) -> bytes:
    return b"sha1:" + sha1(source, usedforsecurity=False).hexdigest().encode()


def _without_password(rule: bytes) -> bytes:
    return rule[:1] + REDACTED if rule.startswith(_PASSWORD_RULES) else rule


def _texts(arguments: Iterable[bytes]) -> list[str]:
    return [each[:_ARGUMENT_BYTES_MAX].decode(errors="backslashreplace") for each in arguments]
