"""Sends the messages that scripts publish, in order with the effects of the writes around them.

A message is sent when its script's entry is applied: after the effects of the writes before it, and ahead of those of
later writes. With several shards, that takes a push sequence (`respkv.server.events.sequences`). Some messages of a
transaction take the same path (`respkv.server.dispatch.exec_plan`).
"""

from __future__ import annotations

import itertools

from respkv.keyspace.db import Db
from respkv.server.events.channels import Channels
from respkv.server.events.follow_ups import FollowUp
from respkv.server.events.pubsub import Messaging
from respkv.server.events.replay import MessageReplay, Publication
from respkv.server.events.sequences import PushSequences
from respkv.shard.cross_shard.coordinator import TransactionCoordinator
from respkv.shard.cross_shard.steps import SplitEffects, step_args
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD


class ScriptMessages:
    """Publishes the messages of the executions on this node."""

    def __init__(
        self,
        channels: Channels,
        messaging: Messaging,
        replay: MessageReplay,
        sequences: PushSequences,
        coordinator: TransactionCoordinator,
    ) -> None:
        self._channels = channels
        self._messaging = messaging
        self._replay = replay
        self._sequences = sequences
        self._coordinator = coordinator
        self._ranks = itertools.count()

    def publish(self, shard: int, db: Db, args: list[bytes], position: int) -> int:
        """Runs PUBLISH or SPUBLISH when the execution's entry is applied. Returns the current number of subscribers.

        `position` is the script's in the execution.
        """
        name, channel, payload = args
        sharded, rank = name == b"SPUBLISH", next(self._ranks)
        remote = self._messaging.peer_subscribers.audience(channel, db.suspender.check, sharded=sharded)
        audience = remote + self._channels.audience(channel, sharded=sharded)
        if db.observer is not None:
            self._sequences.split(db, rank)
            if shard == COORDINATOR_SHARD and self._sequences.is_enabled:
                self._coordinator.submit_to_participants(step_args(SplitEffects(rank)))
        publication = Publication(self._replay, shard, rank, sharded, channel, payload, audience)
        db.when_applied(FollowUp(position, publication) if remote or self._replay.has_unlinked_member else publication)
        return audience
