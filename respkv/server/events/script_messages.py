"""Sends the messages that scripts publish, in order with the effects of the writes around them.

A message is sent when its script's entry is applied: after the invalidations and keyspace events of the writes before
it, and ahead of those of later writes. If the script has used other shards, it first waits until they have settled.
Some messages of a transaction take the same path (`respkv.server.dispatch.exec_plan`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from respkv.keyspace.db import Db
from respkv.server.events.channels import Channels
from respkv.server.events.follow_ups import Done, FollowUp
from respkv.server.events.pubsub import Messaging
from respkv.server.events.settling import when_settled
from respkv.shard.handle import ShardHandle


@dataclass(slots=True)
class _Message:
    channel: bytes
    payload: bytes
    sharded: bool
    done: Done | None = None  # of its follow-up
    is_due: bool = False


class ScriptMessages:
    """The messages of one shard's scripts. `reports_writes` returns whether writes cause invalidations or events."""

    def __init__(self, channels: Channels, messaging: Messaging, reports_writes: Callable[[], bool]) -> None:
        self._channels = channels
        self._messaging = messaging
        self._reports_writes = reports_writes
        self._queue: deque[_Message] = deque()  # applied, and waiting for other shards or for an earlier message

    def publish(
        self,
        db: Db,
        channel: bytes,
        payload: bytes,
        *,
        sharded: bool,
        position: int,
        used: Sequence[ShardHandle] | None,
    ) -> int:
        """Publishes a message when the execution's entry is applied, and returns its current number of subscribers.

        `position` is the script's in the execution. `used` has the shards that the script has used so far, and is None
        unless it runs as a cross-shard transaction.
        """
        remote = self._messaging.peer_subscribers.audience(channel, db.suspender.check, sharded=sharded)
        if db.observer is not None:
            db.when_applied(db.observer.split())
        if not self._reports_writes():
            used = None
        start = partial(self._enqueue, _Message(channel, payload, sharded), used or ())
        db.when_applied(FollowUp(position, start) if remote or used is not None or self._queue else start)
        return remote + self._channels.audience(channel, sharded=sharded)

    def _enqueue(self, message: _Message, unsettled: Sequence[ShardHandle], done: Done | None = None) -> None:
        message.done = done
        self._queue.append(message)
        when_settled(unsettled, partial(self._on_due, message))

    def _on_due(self, message: _Message) -> None:
        message.is_due = True
        while self._queue and self._queue[0].is_due:
            due = self._queue.popleft()
            self._channels.deliver(due.channel, due.payload, sharded=due.sharded)
            self._messaging.send_to_peers(due.channel, due.payload, sharded=due.sharded, done=due.done)
