"""Limits the memory that a node spends on large replies for a client that reads them slowly."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from respkv.replies.reply_limit import ALLOWANCE_BYTES, backlog_full, overflows
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.protocol.blocking import BLOCK_OP, WITHDRAW_OP
from respkv.shard.protocol.operations import REFUSED_OP
from respkv.shard.protocol.runs import Ops, command_of

_WAIT_QUEUE_OPS: Final = (BLOCK_OP, WITHDRAW_OP)


class Backlog:
    """The interface through which a shard asks about a client and its undelivered replies. This class reports none.

    A client is a connection, or the name of a node that forwards commands.
    """

    def undelivered_bytes(self, client: Any) -> int:
        """Returns the size of all replies that the node holds for `client`."""
        return 0

    def make_room(self, client: Any, size: int, reserved_bytes: int) -> bool:
        """Returns whether the node can hold a reply of `size` bytes for `client`.

        `reserved_bytes` is the size of the replies that were already admitted, but are not yet queued for their
        clients.
        """
        return True

    def is_congested(self, sender: Any) -> bool:
        """Whether `sender` must consume its earlier replies before more of its reads are forwarded or get a turn."""
        return False

    def has_departed(self, sender: Any) -> bool:
        """Whether `sender` is a client that has closed its connection, and whose waiting commands may be dropped."""
        return False

    def drops_commands(self, sender: Any) -> bool:
        """Whether the node has disconnected `sender`, as for CLIENT KILL, or has dropped one of its commands."""
        return False

    def are_writes_paused(self) -> bool:
        return False

    def drop_later_commands(self, client: Any) -> None:
        """Makes a departed client's connection drop all commands that it has not submitted yet."""


class ReplyBudget:
    """Limits the large replies that each client gets from one execution of `batches`, counting its undelivered ones.

    `on_admitted` gets their total size whenever that grows. `sizes` has the size of each admitted reply, by position.
    """

    def __init__(
        self, batches: list[ClientBatch], backlog: Backlog, on_admitted: Callable[[int], None] = lambda _size: None
    ) -> None:
        self._on_admitted = on_admitted
        self._batches = batches
        self._backlog = backlog
        self._clients: list[Any] = []  # of each command; filled at the first large reply
        self._held_bytes: dict[Any, int] = {}
        self.admitted_bytes = 0
        self.sizes: dict[int, int] = {}

    def admit(self, position: int, size: int) -> bool:
        """Returns whether the command at `position`, counted across the batches, may have a reply of `size` bytes.

        If it may not, the client's later commands in the batches are refused too, without being executed. If they were
        executed, each could build a large reply and be refused in turn, and every refusal makes the leader execute the
        batches again.
        """
        if not self._clients:
            self._clients = [caller.client_of(token) for batch in self._batches for caller, token in batch.sinks]
        client = self._clients[position]
        if client not in self._held_bytes:
            self._held_bytes[client] = self._backlog.undelivered_bytes(client)
        held_bytes = self._held_bytes[client]
        if overflows(held_bytes, size) or not (
            held_bytes + size <= ALLOWANCE_BYTES or self._backlog.make_room(client, size, self.admitted_bytes)
        ):
            self._refuse_after(position)
            return False
        self._held_bytes[client] += size
        self.admitted_bytes += size
        self.sizes[position] = size
        self._on_admitted(self.admitted_bytes)
        return True

    def _refuse_after(self, position: int) -> None:
        client, refused = self._clients[position], [REFUSED_OP, backlog_full().text.encode()]
        runs = [run for batch in self._batches for run in batch.runs if isinstance(run, Ops)]
        locations = [(run.commands, index) for run in runs for index in range(len(run.commands))]
        for (commands, index), sender in list(zip(locations, self._clients, strict=True))[position + 1 :]:
            if sender == client and command_of(commands[index])[1][0] not in _WAIT_QUEUE_OPS:
                commands[index] = refused
