"""Executes one-key scripts in bulk when there are several shards.

A script may use undeclared keys of any shard. It is sent to the shard of its declared key *tentatively*: if it needs
another shard, it is rolled back, and is then resubmitted as a cross-shard transaction. Each rollback executes
the shard's whole batch again, so only scripts that are known to have stayed on their shard are executed in bulk.
For the rate-limit script of the benchmarks, that saves 55% of the bytecode instructions.
"""

from __future__ import annotations

from respkv.commands.core.table import resolve
from respkv.reply import Reply
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.cross_shard.route import CrossShardRoute
from respkv.shard.protocol.cross_shard import asks_for_coordinator


class ScriptBatch(CrossClientBatch):
    """One script from each of several unpipelined clients, all for the same shard.

    The batch is first in each client's reply queue, which holds unsent replies in command order. The client's later
    commands must wait for it, because they could overtake a script that is resubmitted.
    """

    __slots__ = ("_refused", "_route")

    def __init__(self, route: CrossShardRoute) -> None:
        super().__init__()
        self._route = route
        self._refused: list[int] = []

    def put(self, token: int, value: Reply) -> None:
        if asks_for_coordinator(value):
            self._refused.append(token)
        else:
            super().put(token, value)

    def done(self) -> None:
        for token in sorted(self._refused, reverse=True):
            del self.replies[token]
            self._resubmit(self.connections.pop(token), self.commands.pop(token))
        if self.connections:
            super().done()

    def _resubmit(self, connection: Connection, args: list[bytes]) -> None:
        """Executes a script across shards, in a batch of its own so that the other clients need not wait for it."""
        batch = connection.reply_queue[0] = PipelineBatch(connection, 0, [b""], [args])
        self._route.spanning_scripts.note_spanning([hash(args[1])])
        self._route.start(Call(resolve(args), args, connection, batch, 0))
