"""Enforces the reply size limit (`respkv.reply_limit`) on commands that a shard executes.

A refused command is not applied. A read gets an error as its reply. For anything that may have written (a pop, a
transaction, a script) `Ended` is raised: the leader rolls back the *batch* (all commands executed together), and
executes it again with the error in place of that command.
"""

from __future__ import annotations

from collections.abc import Callable

from respkv import reply_limit
from respkv.reply import Reply, RespError
from respkv.reply_limit import backlog_full, check_size, size_of, too_large
from respkv.scripting import Ended
from respkv.shard.protocol.operations import can_read

Admit = Callable[[int, int], bool]
"""Takes a command's position among those executed together and its reply's size. Returns whether it is allowed."""


def bounded(args: list[bytes], reply: Reply, admit: Admit | None = None, position: int = 0) -> Reply:
    """Returns `reply`, the reply to the command `args`, or an error if it is too large or `admit` refuses it.

    `admit` is called only for a reply above `LARGE_REPLY_BYTES`. `position` is the command's index in its batch.

    Raises:
        Ended: the reply is refused, and the command may have written.
    """
    if type(reply) is RespError and reply.is_oversize:
        return _refuse(args, too_large())
    size = len(reply) if type(reply) is bytes else size_of(reply)
    if size <= reply_limit.LARGE_REPLY_BYTES:
        return reply
    try:
        check_size(size)
    except RespError:
        return _refuse(args, too_large())
    return reply if admit is None or admit(position, size) else _refuse(args, backlog_full())


def _refuse(args: list[bytes], error: RespError) -> RespError:
    error.is_oversize = False  # handled here: a script that returns this error keeps its writes
    if not can_read(args):
        raise Ended(error)
    return error
