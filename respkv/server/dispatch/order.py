"""Decides when a connection's next command must wait for those that it has in flight.

A shard executes a connection's commands in order, so most need not wait. These do:

- `WAIT` starts once the earlier commands have their replies, and the connection pauses until then.
- That would cost a pipeline of writes and messages one commit per message. So `PUBLISH` waits in
  `Connection.after_writes` instead, and later data commands are submitted meanwhile, unless their notifications or
  invalidations could overtake the message. Any later command that may send or subscribe to messages waits for it.
- A blocking pop waits unless the earlier replies are certain to come first. Its element can be pushed back only until
  it is answered, so that answer must not wait in the reply queue while the client may disconnect.
- A tracking client's read waits for its own write of that key, and a subscriber's command for its own script
  (`respkv.server.events.placement`).
- With `ordered-pipelines`, a connection of the standalone view has commands in flight on one shard at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from respkv.commands.core.table import find, spec_keys
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.call import Call
from respkv.server.routing import SlotRouter
from respkv.server.session.session import Session
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import Caller


class Order:
    """The rules of order for both routes. `ordered_pipelines` holds that option.

    `reports_writes` returns whether writes cause invalidations or keyspace events.
    """

    def __init__(self, router: SlotRouter, reports_writes: Callable[[], bool]) -> None:
        self.ordered_pipelines = False
        self._router = router
        self._reports_writes = reports_writes

    def is_ordered(self, session: Session) -> bool:
        """Returns whether the client's commands must keep their order across shards."""
        return self.ordered_pipelines and self._router.only_handle is None and not session.cluster_view

    def allows(self, batch: PipelineBatch, handles: Collection[ShardHandle]) -> bool:
        """Returns whether the next commands of `batch`, which use the shards of `handles`, may be submitted now."""
        connection = batch.connection
        if connection.publishing and self._reports_writes():
            return False
        return not self.is_ordered(connection.session) or (len(handles) == 1 and _stays_on(batch, *handles))

    def must_wait(self, call: Call, batch: PipelineBatch) -> bool:
        """Returns whether a command of the general route must wait for the commands that its client has in flight."""
        spec, session = call.spec, call.session
        routing, transaction, is_publishing = spec.routing, session.transaction, call.connection.publishing > 0
        if transaction is not None:
            if not routing.runs_transaction:
                return False
            follows = any(each.spec.routing.follows_writes for each in transaction.requests)
            if is_publishing or (follows and is_behind_writes(call.connection, batch)):
                return True
        elif routing.follows_writes:  # a subscriber gets its own message ahead of the reply, so it has to pause
            pauses = routing.may_block or session.subscriptions is not None
            return pauses and is_behind_writes(call.connection, batch)
        elif is_publishing and (spec.group == "pubsub" or routing.uses_scripts or routing.may_block):
            return True
        elif routing.may_block and spec.is_write:
            return _has_pending(batch)
        uses_shards = spec.kind == "data" or routing.waits_for_gate
        if not uses_shards or not (is_publishing or self.is_ordered(session)):
            return False
        handles = set(map(self._router.handle_of, spec_keys(spec, call.args)))
        return _has_pending(batch) and not self.allows(batch, handles)


def _has_pending(batch: PipelineBatch) -> bool:
    return any(entry.pending for entry in (batch, *batch.connection.reply_queue))


def _stays_on(batch: PipelineBatch, handle: ShardHandle) -> bool:
    """Returns whether all that the client has in flight is in the log order of one shard."""
    for entry in (batch, *batch.connection.reply_queue):
        if entry.pending and not 0 < entry.handles.count(handle) == len(entry.handles):
            return False
    return True


def is_answered_in_order(batch: PipelineBatch, handle: ShardHandle) -> bool:
    """Returns whether the client's commands in flight complete no later than its next write to the shard.

    Reads may wait for the disk, and the reply to a script may be held (`respkv.server.events.follow_ups`).
    """
    if not _stays_on(batch, handle):
        return False
    for entry in batch.connection.reply_queue:
        if entry.pending:
            assert isinstance(entry, PipelineBatch | CrossClientBatch)
            for args in entry.commands[: len(entry.replies)]:
                if (spec := find(args[0])) is None or not spec.is_write or spec.routing.uses_scripts:
                    return False
    return True


def is_behind_writes(connection: Connection, batch: Caller) -> bool:
    """Returns whether the client has writes in flight to any shard, or commands that wait for some."""
    if connection.after_writes or (batch.pending and batch.handles):
        return True
    return any(entry.pending and entry.handles for entry in connection.reply_queue)
