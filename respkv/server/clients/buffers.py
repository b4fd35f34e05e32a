"""The memory that is buffered for a client. It is computed on demand, so commands pay nothing for the accounting."""

from __future__ import annotations

from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

from respkv.server.clients.connection import Connection

_REPLY_BYTES: Final = attrgetter("reply_bytes")


class Buffers(NamedTuple):
    """The buffer sizes of one client, in bytes except for `parts`.

    Attributes:
        query: input that has been received but not executed.
        arguments: the arguments of commands in flight and of an incomplete command.
        queued: the commands queued since MULTI.
        replies: replies and messages that will be written at the end of this event loop iteration.
        parts: the number of batches of replies or messages that wait behind an unfinished command, plus one if the
            transport's write buffer is not empty.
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
    """Returns a client's buffer sizes. `reply_bytes` is the output to be written to it in this loop iteration."""
    parser, queue, transaction = connection.parser, connection.reply_queue, connection.session.transaction
    pending, flow = parser.pending_bytes, connection.flow
    parsed = parser.argument_bytes if pending else 0
    backlog = sum(map(len, chain.from_iterable(flow.backlog))) if flow.backlog else 0
    query = pending - parsed + backlog + flow.unparsed_bytes
    queued = 0 if transaction is None else transaction.bytes
    parts = [connection.unsent_bytes, *map(_REPLY_BYTES, queue)]
    return Buffers(query, parsed + queue.command_bytes, queued, reply_bytes, len(parts) - parts.count(0), sum(parts))
