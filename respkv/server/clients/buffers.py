"""The memory that is buffered for a client. It is computed on demand, so commands pay nothing for the accounting."""

from __future__ import annotations

from typing import NamedTuple

from respkv.server.clients.connection import Connection


class Buffers(NamedTuple):
    """The buffer sizes of one client, in bytes except for `parts`.

    Attributes:
        query: input that has been received but not executed.
        arguments: the arguments of commands in flight and of an incomplete command.
        queued: the commands queued since MULTI.
        replies: replies and messages that will be written at the end of this loop iteration.
        parts: the number of reply queue entries that hold data, plus one if the write buffer is not empty.
        output: the size of those parts.
    """

    query: int
    arguments: int
    queued: int
    replies: int
    parts: int
    output: int

    @property
    def total(self) -> int:
        return self.query + self.arguments + self.queued + self.replies + self.output


def measure(connection: Connection, reply_bytes: int) -> Buffers:
    """Returns a client's buffer sizes. `reply_bytes` is the size of its output in this loop iteration."""
    parser, queue, transaction = connection.parser, connection.reply_queue, connection.session.transaction
    parsed = parser.argument_bytes if parser.pending_bytes else 0
    backlog = sum(sum(map(len, args)) for args in connection.flow.backlog)
    parts = [connection.unsent_bytes, *(entry.reply_bytes for entry in queue)]
    return Buffers(
        query=parser.pending_bytes - parsed + backlog,
        arguments=parsed + queue.command_bytes,
        queued=0 if transaction is None else transaction.bytes,
        replies=reply_bytes,
        parts=sum(map(bool, parts)),
        output=sum(parts),
    )
