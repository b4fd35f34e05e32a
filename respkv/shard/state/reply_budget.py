"""Enforces the reply size limit (`respkv.reply_limit`) on commands that a shard executes.

A refused command is not applied. A read simply gets an error for its reply. For anything that may have written (a pop,
a transaction, a script) `Ended` is raised: the leader discards the run, and executes the batch again with the error in
place of that command.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from respkv.reply import Reply, RespError
from respkv.reply_limit import SCALARS, backlog_full, check_size, is_large, overflows, size_of, too_large
from respkv.scripting import Ended
from respkv.shard.pipeline.batcher import ClientBatch
from respkv.shard.protocol.operations import REFUSED_OP, can_read
from respkv.shard.protocol.runs import Ops, command_of
from respkv.shard.state.wait_queues import BLOCK_OP, WITHDRAW_OP

Admit = Callable[[int, int], bool]
"""Whether the command at a position of the run may have a large reply of the given size."""

_WAIT_QUEUE_OPS: Final = (BLOCK_OP, WITHDRAW_OP)


def bounded(args: list[bytes], reply: Reply, admit: Admit | None = None, position: int = 0) -> Reply:
    """The reply of the command `args`, or an error if it is too large or not admitted.

    Raises:
        Ended: the reply is refused, and the command may have written.
    """
    if type(reply) in SCALARS:
        return reply
    if type(reply) is RespError and reply.is_oversize:
        return _refuse(args, too_large())
    size = size_of(reply)
    if not is_large(size):
        return reply
    try:
        check_size(size)
    except RespError:
        return _refuse(args, too_large())
    return reply if admit is None or admit(position, size) else _refuse(args, backlog_full())


def _refuse(args: list[bytes], error: RespError) -> RespError:
    error.is_oversize = False  # it is handled here: a script that returns this error keeps what it has written
    if not can_read(args):
        raise Ended(error)
    return error


class Backlog:
    """What the node knows about replies that it has not delivered yet. A client is a connection, or the name of a node
    that forwards commands. This base class reports none."""

    def undelivered_bytes(self, client: Any) -> int:
        """The bytes of all replies that the node holds for `client`."""
        return 0

    def is_congested(self, client: Any) -> bool:
        """Whether `client` has to read from its socket before more replies are fetched for it."""
        return False


class RunBudget:
    """Bounds the large replies that each client gets from one run of `batches`, together with its backlog."""

    def __init__(self, batches: list[ClientBatch], backlog: Backlog) -> None:
        self._batches = batches
        self._backlog = backlog
        self._clients: list[Any] = []  # of each command; filled at the first large reply
        self._held_bytes: dict[Any, int] = {}

    def admit(self, position: int, size: int) -> bool:
        """An `Admit`. When a reply does not fit, the client's later commands in the run are refused too, without being
        executed: otherwise each of them could build a large reply in vain and restart the run."""
        if not self._clients:
            self._clients = [caller.client_of(token) for batch in self._batches for caller, token in batch.sinks]
        client = self._clients[position]
        if client not in self._held_bytes:
            self._held_bytes[client] = self._backlog.undelivered_bytes(client)
        if overflows(self._held_bytes[client], size):
            self._refuse_after(position)
            return False
        self._held_bytes[client] += size
        return True

    def _refuse_after(self, position: int) -> None:
        client, refused = self._clients[position], [REFUSED_OP, backlog_full().text.encode()]
        runs = [run for batch in self._batches for run in batch.runs if isinstance(run, Ops)]
        places = [(run.commands, index) for run in runs for index in range(len(run.commands))]
        for (commands, index), sender in list(zip(places, self._clients, strict=True))[position + 1 :]:
            if sender == client and command_of(commands[index])[1][0] not in _WAIT_QUEUE_OPS:
                commands[index] = refused
