"""The replies to reads that a leader has executed without a lease (`respkv.server.dispatch.batched.unconfirmed`)."""

from __future__ import annotations

from itertools import chain
from typing import Any

from respkv.server.clients.connection import Connection
from respkv.server.clients.reply_queue import QueuedReplies


class UnconfirmedReplies(QueuedReplies):
    """The encoded replies of one or more clients. `pending` counts the shards whose leadership is not confirmed yet.

    It is in the reply queue of each client, where only others of its kind are ahead of it.

    Attributes:
        of: the replies of each client, and the commands that they answer.
    """

    __slots__ = ("of",)

    def __init__(self, shards: int) -> None:
        super().__init__()
        self.pending = shards
        self.of: dict[Any, tuple[bytes, list[list[bytes]]]] = {}

    @property
    def commands(self) -> list[list[bytes]]:
        return list(chain.from_iterable(commands for _, commands in self.of.values()))

    def reply_bytes_for(self, connection: object) -> int:
        return len(self.of[connection][0])

    def encoded_for(self, connection: object) -> bytes:
        return self.of[connection][0]

    def done(self) -> None:
        connection: Connection
        for connection, (replies, _) in self.of.items():
            queue = connection.reply_queue
            if len(queue) == 1 and not (connection.flow.reasons or connection.closing or connection.half_closed):
                queue.clear()
                connection.writer.queued.append((connection, replies))
            else:
                connection.writer.schedule_flush(connection)


def has_unconfirmed_reads(connection: Connection) -> bool:
    queue = connection.reply_queue
    return bool(queue) and type(queue[0]) is UnconfirmedReplies
