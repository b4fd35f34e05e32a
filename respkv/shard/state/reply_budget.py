"""Enforces the reply size limit (`respkv.replies.reply_limit`) on commands that a shard executes.

A refused command is not applied. A read gets an error as its reply. For anything that may have written (a pop, a
transaction, a script) `Ended` is raised: the leader rolls back the batch, and executes it again with the error in place
of that command.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from respkv.constants.tunables import Tunables
from respkv.keyspace.db import Db
from respkv.replies.reply import Reply, RespError
from respkv.replies.reply_limit import ELEMENT_BYTES, LARGE_REPLY_BYTES, backlog_full, size_of, too_large
from respkv.scripting import Ended
from respkv.shard.protocol.operations import can_read
from respkv.shard.protocol.runs import command_of, wrap_like

_MGET_KEYS: Final = 32  # how many values `replies_or_size` loads before it checks their size

Admit = Callable[[int, int], bool]
"""Takes a command's position among those executed together and its reply's size. Returns whether it is allowed."""


def bounded(
    args: list[bytes], reply: Reply, tunables: Tunables, admit: Admit | None = None, position: int = 0
) -> Reply:
    """Returns `reply`, the reply to the command `args`, or an error if it is too large or `admit` refuses it.

    `admit` is called only for a reply above `LARGE_REPLY_BYTES`. `position` is the command's index in its batch.

    Raises:
        Ended: the reply is refused, and the command may have written.
    """
    if type(reply) is RespError and reply.is_oversize:
        return _refuse(args, too_large(tunables))
    size = len(reply) if type(reply) is bytes else size_of(reply)
    if size <= LARGE_REPLY_BYTES:
        return reply
    if size > tunables.reply_bytes_max:
        return _refuse(args, too_large(tunables))
    return reply if admit is None or admit(position, size) else _refuse(args, backlog_full())


def replies_or_size(db: Db, commands: list[list[bytes]], run: Callable[[list[bytes]], Reply]) -> Reply:
    """Executes reads with `run`, and returns their replies or, above `reply_part_bytes_max`, only their size.

    Past that size, the values of GET and MGET are measured without being loaded. Returns an error above the limit.
    """
    replies: list[Reply] = []
    size, tunables = 0, db.tunables
    for command in commands:
        whole: Any = None
        for piece in _pieces(command):
            if size > tunables.reply_part_bytes_max and (measured := _measure_strings(db, piece)) is not None:
                size += measured
            else:
                reply = run(piece)
                if type(reply) is RespError and reply.is_oversize:
                    return reply
                size += size_of(reply)
                if whole is None:
                    whole = reply
                else:
                    whole += reply
            if size > tunables.reply_bytes_max:
                return too_large(tunables)
        if size <= tunables.reply_part_bytes_max:
            replies.append(whole)
    return replies if size <= tunables.reply_part_bytes_max else size


def _pieces(command: list[bytes]) -> Iterator[list[bytes]]:
    """Splits a long MGET into several, whose replies are concatenated. Any other command is yielded whole."""
    if len(command) <= _MGET_KEYS or (args := command_of(command)[1])[0] != b"MGET":
        yield command
        return
    for start in range(1, len(args), _MGET_KEYS):
        yield wrap_like(command, [args[0], *args[start : start + _MGET_KEYS]])


def _measure_strings(db: Db, command: list[bytes]) -> int | None:
    """Returns the size of the reply to a GET or MGET. None for another command."""
    database, args = command_of(command)
    if args[0] not in (b"GET", b"MGET"):
        return None
    db.suspender.check()
    selected, size = db.database(database), ELEMENT_BYTES * (len(args) - 1) * (args[0] == b"MGET")
    for key in args[1:]:
        with suppress(RespError):  # another type
            size += selected.string_length(key) or 0
    return size


def _refuse(args: list[bytes], error: RespError) -> RespError:
    error.is_oversize = False  # handled here: a script that returns this error keeps its writes
    if not can_read(args):
        raise Ended(error)
    return error
