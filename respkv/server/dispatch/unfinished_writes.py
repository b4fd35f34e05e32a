"""The two kinds of write that may still take effect after their client has stopped waiting, and the keys they name.

- A *departure* is a connection whose client has closed at least its side while it has unfinished writes. They may
  still be in its backlog, wait for a turn or for the disk, or be on their way through another shard.
- A *late write* has got `-TIMEOUT`, and may still be in a socket, in the leader's queue or in an uncommitted entry.
  The node sends a barrier down the same queue, whose reply proves that the write has been applied or never will be.

`respkv.server.dispatch.fences` keeps later writes from overtaking them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from respkv.commands.core.table import COMMANDS, Spec, resolve, spec_keys
from respkv.keyspace.system import client_key
from respkv.replies.reply import Reply, RespError
from respkv.server.clients.batches import commands_of
from respkv.server.clients.connection import Connection
from respkv.server.clients.reply_queue import QueuedReplies
from respkv.server.session.session import REPLY_OFF, Session
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batching import splitting
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.protocol.blocking import BLOCK_OP, WITHDRAW_OP, Block
from respkv.shard.protocol.cross_shard import CROSS_OP
from respkv.shard.protocol.operations import TRANSACTIONS, barrier_read, can_read
from respkv.shard.protocol.runs import command_of, without_user
from respkv.shard.protocol.transaction import transaction_of

_WRITE_ALL: Final = frozenset(("flushall", "flushdb", "swapdb"))


class Wildcard(Enum):
    """Stands for the keys of a write that names none."""

    ALL = auto()
    UNNAMED = auto()  # as of a script without declared keys; it matches only itself


Key = bytes | Wildcard
"""A key as clients name it, in any database."""
Renamed = Mapping[bytes, bytes]  # see `respkv.server.auth.renaming`


@dataclass(slots=True, eq=False)
class Departure:
    connection: Connection
    number: int  # in the order of departure
    deadline: float  # after it, a backlog that waits for its client or in WAIT no longer counts
    keys: set[Key]
    batches: list[QueuedReplies]  # those with writes; a closed connection may clear its reply queue

    def is_unfinished(self, now: float, renamed: Renamed) -> bool:
        connection = self.connection
        may_continue = now < self.deadline or not (connection.is_write_blocked or connection.session.blocked)
        if connection.flow.has_input and may_continue and not connection.drops_commands:
            return True
        return any(batch.pending for batch in self.batches) or bool(writing_batches(connection, renamed))


@dataclass(slots=True, eq=False)
class LateWrites:
    """The late writes of one batch of the shard of `handle`."""

    handle: ShardHandle
    keys: set[Key] = field(default_factory=set)
    sessions: set[Session] = field(default_factory=set)
    spans_shards: bool = False  # one is a cross-shard transaction
    _has_barrier: bool = False  # one is in flight, or has succeeded
    _is_settled: bool = False

    @classmethod
    def of(cls, handle: ShardHandle, batch: ClientBatch) -> LateWrites:
        """Collects the writes of this node's connections, except the pops whose callers still await the outcome."""
        late = cls(handle)
        for caller, token, args in splitting.items_of(batch) if batch.origin is None else ():
            client, keys = caller.client_of(token), _keys_of_operation(args)
            # A blocked client may be served until its withdrawal has been executed.
            if isinstance(client, Connection) and caller not in batch.poppers and (keys or args[0] == WITHDRAW_OP):
                late.sessions.add(client.session)
                late.keys.update(keys)
                late.spans_shards |= command_of(without_user(args))[1][0] == CROSS_OP
        return late

    @property
    def is_unfinished(self) -> bool:
        return not (self._is_settled or self.handle.leadership.is_shard_removed)

    def send_barrier(self) -> None:
        """Submits a barrier unless one is in flight."""
        if not self._has_barrier:
            self._has_barrier = True
            self.handle.submit(barrier_read(), self._on_barrier)

    def _on_barrier(self, reply: Reply) -> None:
        self._has_barrier = self._is_settled = not isinstance(reply, RespError)


def writing_batches(connection: Connection, renamed: Renamed) -> list[QueuedReplies]:
    """Returns the pending entries of a connection's reply queue that have writes."""
    pending = (each for each in connection.reply_queue if each.pending)
    return [each for each in pending if written_keys(commands_of(connection, each), renamed)]


def unfinished_keys(connection: Connection, renamed: Renamed) -> set[Key]:
    """Returns the keys that a connection writes in its pending batches and its backlog."""
    backlog, transaction = [] if connection.drops_commands else connection.flow.backlog, connection.session.transaction
    keys = written_keys(backlog, renamed, has_multi=transaction is not None)
    if connection.flow.unparsed_bytes and connection.session.reply_mode == REPLY_OFF:  # no reset will stop that input
        keys.add(Wildcard.ALL)
    if backlog and transaction is not None:
        keys |= written_keys((each.args for each in transaction.requests), {}, has_multi=True)
    pending = (each for each in connection.reply_queue if each.pending)
    return keys | written_keys((args for each in pending for args in commands_of(connection, each)), renamed)


def written_keys(commands: Iterable[list[bytes]], renamed: Renamed, *, has_multi: bool = False) -> set[Key]:
    """Returns the keys that the writes among `commands` name.

    Blocking commands count only in a transaction. `has_multi` says that the commands begin with those of an open one.
    """
    keys: set[Key] = set()
    for args in commands:
        try:
            spec = resolve([renamed.get(args[0].lower(), args[0]), *args[1:]] if renamed else args)
        except RespError:
            continue
        if spec.name == "multi":
            has_multi = True
        elif spec.routing.runs_transaction:
            keys.update(() if has_multi else [Wildcard.ALL])  # its commands were queued in an earlier batch
            has_multi = False
        elif has_multi or not spec.routing.may_block:
            keys.update(keys_written_by(spec, args))
    return keys


def keys_written_by(spec: Spec, args: list[bytes]) -> Sequence[Key]:
    """Returns the keys of one command. Empty only if it writes no data."""
    if spec.kind != "data" or not spec.is_write:
        return ()
    return spec_keys(spec, args) or [wildcard_of(spec)]


def wildcard_of(spec: Spec) -> Wildcard:
    """Returns what a write matches if it names no key."""
    return Wildcard.ALL if spec.name in _WRITE_ALL else Wildcard.UNNAMED


def _keys_of_operation(args: list[bytes]) -> list[Key]:
    """Works like `keys_written_by` for a command or operation as it was submitted to a shard."""
    words = command_of(without_user(args))[1]
    if words[0] in TRANSACTIONS:
        return [key for command in transaction_of(words).commands for key in _keys_of_operation(command)]
    if words[0] == BLOCK_OP:
        return _keys_of_operation(Block.decode(words).command)
    if words[0] not in COMMANDS or can_read(words):
        return []
    keys = written_keys([words], {}, has_multi=True)
    return [client_key(key)[1] if isinstance(key, bytes) else key for key in keys]
