"""Finds the clients that would lose data if the node closed their connection without their replies."""

from __future__ import annotations

from respkv.commands.core.table import find
from respkv.server.clients.batches import commands_of
from respkv.server.clients.connection import Connection
from respkv.shard.pipeline.batching.overdue import may_pop


def awaits_pop(connection: Connection) -> bool:
    """Whether a command that may pop (`respkv.shard.pipeline.batching.overdue`) is submitted and not answered yet."""
    read_keys: set[bytes] = set()
    commands = (args for entry in connection.reply_queue for args in commands_of(connection, entry))
    return not connection.has_lost_socket and any(_may_pop(args, read_keys) for args in commands)


def _may_pop(args: list[bytes], read_keys: set[bytes]) -> bool:
    spec = find(args[0])
    # An unknown name may be that of a renamed pop, and the commands of EXEC may be in an earlier batch.
    if spec is None or spec.routing.runs_transaction:
        return True
    return spec.arity_ok(len(args)) and may_pop([args[0].upper(), *args[1:]], read_keys)
