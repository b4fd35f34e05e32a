"""Decides when a connection's next command must wait for those that it has in flight.

A shard executes a connection's commands in order, so most need not wait. These do:

- `WAIT`, and a change of subscriptions, start once the earlier writes have their replies. The connection pauses.
- `PUBLISH` follows the earlier reads and writes. A pause would cost a pipeline one commit per message, so it waits in
  `Connection.deferred_messages`, and later data commands are submitted meanwhile. Any later command that may send or
  subscribe to messages waits for it.
- A script waits for the commands on other shards, because it may publish. In the cluster view, it does so only if its
  source may publish and some node has subscribers. A cross-shard command waits for all.
- A blocking pop waits unless the earlier replies are certain to come first. Its element can be pushed back only until
  it is answered, so that answer must not wait in the reply queue while the client may disconnect.
- A tracking client's read waits for its own write of that key, and a subscriber's command for its own script
  (`respkv.server.events.placement`).
- With `ordered-pipelines`, a connection of the standalone view has commands in flight on one shard at a time. In
  either view, a data command then also waits for an earlier message that its notifications could overtake.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from respkv.commands.core.table import Spec, find, spec_keys
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
from respkv.server.dispatch.call import Call
from respkv.server.routing import SlotRouter
from respkv.server.session.session import Session
from respkv.shard.handle import ShardHandle


class Order:
    """The rules of order for both routes. `ordered_pipelines` holds that option.

    `reports_writes` returns whether writes cause invalidations or keyspace events, and `may_publish` whether a
    command's script may send a message that has subscribers.
    """

    def __init__(
        self, router: SlotRouter, reports_writes: Callable[[], bool], may_publish: Callable[[list[bytes]], bool]
    ) -> None:
        self.ordered_pipelines = False
        self._router = router
        self._reports_writes = reports_writes
        self._may_publish = may_publish

    def is_ordered(self, session: Session) -> bool:
        """Returns whether the client's commands must keep their order across shards."""
        return self.ordered_pipelines and self._router.only_handle is None and not session.cluster_view

    def allows(self, batch: PipelineBatch, handles: Collection[ShardHandle]) -> bool:
        """Returns whether the next commands of `batch`, which use the shards of `handles`, may be submitted now."""
        connection = batch.connection
        if connection.publishing and self.ordered_pipelines and self._reports_writes():
            return False
        return not self.is_ordered(connection.session) or (len(handles) == 1 and _stays_on(batch, *handles))

    def must_wait(self, call: Call, batch: PipelineBatch) -> bool:
        """Returns whether a command of the general route must wait for the commands that its client has in flight."""
        spec, session = call.spec, call.session
        routing, transaction, is_publishing = spec.routing, session.transaction, call.connection.publishing > 0
        if transaction is not None:
            if not routing.runs_transaction:
                return False
            follows = any(each.spec.routing.follows_writes or _subscribes(each.spec) for each in transaction.requests)
            if is_publishing or (follows and _has_pending(batch)):
                return True
        elif routing.follows_writes and routing.may_block:  # WAIT and WAITAOF
            return _is_behind_writes(batch)
        elif routing.follows_writes:  # PUBLISH; a subscriber pauses, because its own message precedes the reply
            return session.subscriptions is not None and must_defer_message(batch)
        elif is_publishing and (spec.group == "pubsub" or routing.uses_scripts or routing.may_block):
            return True
        elif routing.may_block and spec.is_write:
            return _has_pending(batch)
        elif _subscribes(spec):
            return _is_behind_writes(batch)
        elif session.cluster_view and routing.uses_scripts and (keys := spec_keys(spec, call.args)):
            handle = self._router.handle_of(keys[0])
            return self._router.only_handle is None and not _stays_on(batch, handle) and self._may_publish(call.args)
        uses_shards = spec.kind == "data" or routing.waits_for_gate
        if not uses_shards or not (is_publishing or self.is_ordered(session)):
            return False
        handles = set(map(self._router.handle_of, spec_keys(spec, call.args)))
        return _has_pending(batch) and not self.allows(batch, handles)


def _subscribes(spec: Spec) -> bool:
    """Returns whether the command adds or removes subscriptions."""
    return spec.group == "pubsub" and spec.routing.runs_while_subscribed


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

    Reads may wait for the disk, and the reply to a script may be held (`respkv.server.events.follow_ups`). Of the
    commands in `batch` itself, only their shard is checked.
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


def _is_behind_writes(batch: PipelineBatch) -> bool:
    """Returns whether the client has writes in flight to any shard, or deferred messages."""
    entries = (batch, *batch.connection.reply_queue)
    return bool(batch.connection.deferred_messages) or any(entry.pending and entry.handles for entry in entries)


def must_defer_message(batch: PipelineBatch) -> bool:
    """Returns whether the client has deferred messages, or commands in flight other than messages."""
    connection = batch.connection
    if connection.deferred_messages or batch.pending > batch.pending_messages:
        return True
    return any(entry.pending > entry.pending_messages for entry in connection.reply_queue)
