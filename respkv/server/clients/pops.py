"""Finds the clients that would lose data if the node closed their connection without their replies."""

from __future__ import annotations

from respkv.commands.core.table import find
from respkv.commands.pops import may_pop
from respkv.server.clients.batches import commands_of
from respkv.server.clients.connection import Connection


def awaits_pop(connection: Connection) -> bool:
    """Whether a command that may pop is submitted and not answered yet."""
    read_keys: set[bytes] = set()
    commands = (args for entry in connection.reply_queue for args in commands_of(connection, entry))
    return not connection.has_lost_socket and any(_is_exec(args) or may_pop(args, read_keys) for args in commands)


def _is_exec(args: list[bytes]) -> bool:
    """The commands of EXEC may be in an earlier batch, so it counts as a pop."""
    return (spec := find(args[0])) is not None and spec.routing.runs_transaction
