"""Lets a leader without a lease execute reads on the batched route. They are *unconfirmed* until their reply is sent.

A read is executed on arrival, exactly as under a lease, and its reply is sent once a majority has confirmed the leader
of each shard that it has used (`respkv.raft.confirmation`). Reading before confirming also proves that this node led
all those shards at the instant of the read.

The replies are *withdrawn* if a confirmation fails: they are discarded, and the commands run again as pending reads.
A repeated read must not see its client's later commands. So only further unconfirmed reads may follow them, and any
other command withdraws them first, which costs less than waiting for the confirmation.

The reads of a client with CLIENT TRACKING take another route. An invalidation that is redirected to another connection
could overtake the old value.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from itertools import chain, repeat
from typing import Any, Final

from respkv.commands.core.table import spec_keys
from respkv.keyspace.hash_slot import slot_of
from respkv.raft.timing import NEVER
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import BUSY
from respkv.server.clients.reply_queue import ENTRIES_MAX
from respkv.server.clients.unconfirmed import UnconfirmedReplies
from respkv.server.dispatch.batched.keyed import KeyedCommand
from respkv.server.dispatch.batched.route import REPLY_BYTES_MAX, BatchedRoute
from respkv.server.metrics.stats import Stats
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import finish

COMMANDS_MAX: Final = 1024  # with this many unconfirmed reads, a client's next ones wait
PATIENCE_S: Final = 0.3  # unconfirmed reads have no deadline of their own, so after this long they become pending reads


class UnconfirmedReads:
    """Keeps the replies of all connections of a node."""

    def __init__(self, route: BatchedRoute, stats: Stats) -> None:
        self._route = route
        self._router = route.router
        self._stats = stats
        self._newest: dict[ShardHandle, tuple[float, UnconfirmedReplies]] = {}  # with its ticket

    def is_needed(self, now: float) -> bool:
        """Whether this node leads a shard that could answer reads now, but for its lack of a lease."""
        for handle in self._router.owning_handles:  # noqa: SIM110 - `any` costs three times as much
            if NEVER < handle.leadership.lease.lease_until <= now:
                return True
        return False

    def confirm_each(
        self,
        connections: list[Connection],
        resolved: list[KeyedCommand],
        reads: list[list[bytes]],
        replies: list[bytes | None],
        now: float,
    ) -> None:
        """Keeps the reply to one read of each of several idle clients, and empties it in `replies`.

        It leaves those that a lease has covered at `now`.
        """
        only = self._router.only_handle
        entry = self._entry_for([only], None) if only is not None and any(replies) else None
        for index, (connection, args, reply) in enumerate(zip(connections, reads, replies, strict=True)):
            if not reply:
                continue
            if only is None:
                shards = _without_lease(self._shards_of(resolved[index], args), now)
                entry = self._entry_for(shards, None) if shards else None
            if entry is not None:
                entry.of[connection], replies[index] = (reply, [args]), b""
                connection.reply_queue.append(entry)

    def read_pipeline(
        self, connection: Connection, resolved: list[Any], commands: list[list[bytes]], now: float, until: float
    ) -> int | None:
        """Executes a burst of reads until the deadline `until`, and keeps their replies. Returns how many it has taken.

        That is 0 if the client has too many unconfirmed already, and None if the burst needs another route.
        """
        if connection.has_withdrawn_reads or connection.session.tracker is not None:
            connection.has_withdrawn_reads = False
            return None
        for command in set(resolved):
            if command is None or not command.spec.is_readonly or command.may_block:
                return None
        if queue := connection.reply_queue:
            unconfirmed = [entry.of[connection] for entry in queue if type(entry) is UnconfirmedReplies]
            if len(unconfirmed) < len(queue):
                return None
            if _is_full(unconfirmed):
                return 0
        if (only := self._router.only_handle) is not None:
            shards = [only] if NEVER < only.leadership.lease.lease_until <= now else []
        else:
            shards = _without_lease(self._readable_shards(resolved, commands), now)
        if not shards:
            return None
        replies: list[Any] = self._route.read(
            repeat(connection), resolved, commands, now, until, in_order=True, is_unconfirmed=True
        )
        if not replies:
            return None
        entry = self._entry_for(shards, connection)
        entry.of[connection] = b"".join(replies), commands[: len(replies)]
        queue.append(entry)
        return len(replies)

    def _shards_of(self, command: KeyedCommand, args: list[bytes]) -> Collection[ShardHandle]:
        if len(args) not in command.counts:
            return ()
        if len(args) <= command.one_key_max:
            return (self._router.handle_of_slot[slot_of(args[1])],)
        return dict.fromkeys(map(self._router.handle_of, spec_keys(command.spec, args)))

    def _readable_shards(self, resolved: list[KeyedCommand], commands: list[list[bytes]]) -> Collection[ShardHandle]:
        """Returns the shards of the commands, or none unless this node can read from all of them."""
        shards: dict[ShardHandle, None] = {}
        for handle in chain.from_iterable(map(self._shards_of, resolved, commands)):
            if handle.leadership.lease.lease_until == NEVER:
                return ()
            shards[handle] = None
        return shards

    def _entry_for(self, shards: Sequence[ShardHandle], connection: Connection | None) -> UnconfirmedReplies:
        """Returns the entry for reads that have just used `shards`. It does not have replies of `connection` yet."""
        first = shards[0]
        if len(shards) == 1 and first in self._newest:
            ticket, entry = self._newest[first]
            if ticket == first.leadership.ticket and connection not in entry.of:
                return entry
        entry = UnconfirmedReplies(len(shards))
        if len(shards) == 1:
            self._newest[first] = first.leadership.ticket, entry
        for handle in shards:
            handle.reads.confirmations.request(partial(self._on_outcome, handle, entry), PATIENCE_S)
        return entry

    def _on_outcome(self, handle: ShardHandle, entry: UnconfirmedReplies, is_confirmed: bool) -> None:
        if handle in self._newest and self._newest[handle][1] is entry:
            del self._newest[handle]
        if is_confirmed:
            finish(entry)
            return
        for connection in list(entry.of):
            commands = self.withdraw(connection)
            if not connection.closing:
                connection.flow.backlog[:0] = commands
                connection.flow.pause(BUSY)

    def withdraw(self, connection: Connection) -> list[list[bytes]]:
        """Discards a client's replies from the first unconfirmed one on, and returns their commands."""
        commands: list[list[bytes]] = []
        queue, counts = connection.reply_queue, self._stats.batched
        for entry in list(queue):
            if type(entry) is UnconfirmedReplies and (commands or entry.pending):
                commands += entry.of.pop(connection)[1]
                queue.remove(entry)
                connection.has_withdrawn_reads = True
        connection.writer.schedule_flush(connection)  # for the push messages behind them, and to resume the client
        for command in filter(None, self._route.resolve(commands)):  # they will be counted again
            if counts[command.spec]:
                counts[command.spec] -= 1
        return commands


def _is_full(unconfirmed: Collection[tuple[bytes, list[list[bytes]]]]) -> bool:
    """Whether a client with these unconfirmed replies must wait for them before it reads more."""
    replies, commands = zip(*unconfirmed, strict=True)
    return (
        len(unconfirmed) >= ENTRIES_MAX // 2
        or sum(map(len, commands)) >= COMMANDS_MAX
        or sum(map(len, replies)) >= REPLY_BYTES_MAX
    )


def _without_lease(shards: Collection[ShardHandle], now: float) -> list[ShardHandle]:
    return [handle for handle in shards if handle.leadership.lease.lease_until <= now]
