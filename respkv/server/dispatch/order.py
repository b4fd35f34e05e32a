"""Keeps a connection's server commands in order with its writes, which take effect only when they are committed.

`WAIT` starts once the earlier commands have their replies, and the connection pauses until then. That would cost a
pipeline of writes and messages one commit per message. So `PUBLISH` waits in `Connection.after_writes` instead, and
later data commands are submitted meanwhile. Any later command that may send or subscribe to messages waits for it.
"""

from __future__ import annotations

from respkv.server.dispatch.call import Call


def waits_for_earlier(call: Call) -> bool:
    """Returns whether a command must wait for the replies to the commands that its client has in flight."""
    spec, session = call.spec, call.session
    routing, transaction = spec.routing, session.transaction
    if transaction is not None:
        if not routing.runs_transaction:
            return False
        follows = any(each.spec.routing.follows_writes for each in transaction.requests)
        return bool(call.connection.after_writes) or (follows and is_behind_writes(call))
    if routing.follows_writes:  # a subscriber gets its own message ahead of the reply, so it has to pause
        return (routing.may_block or session.subscriptions is not None) and is_behind_writes(call)
    return bool(call.connection.after_writes) and (spec.group == "pubsub" or routing.uses_scripts or routing.may_block)


def is_behind_writes(call: Call) -> bool:
    """Returns whether the client has writes in flight to any shard, or commands that wait for some."""
    batch, connection = call.batch, call.connection
    if connection.after_writes or (batch.pending and batch.handles):
        return True
    return any(entry.pending and entry.handles for entry in connection.reply_queue)
