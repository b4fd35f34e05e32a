"""Cluster-wide pub/sub: a message is delivered to this node's clients and forwarded to every connected peer.

Delivery is at most once, as in Redis. Messages that one publisher sends through one node arrive in order. After
SUBSCRIBE is acknowledged, messages published on any node arrive as long as the nodes stay connected. Replies count the
subscribers of all nodes; a node that does not respond in time counts as having none.

In the cluster view, PUBSUB queries cover only the local node, so that clients can sum them over all nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from respkv.server.events.channels import Channels
from respkv.server.events.peer_messages import ASK, PUBLISH, PeerMessages, Response
from respkv.server.session.subscriptions import CHANNEL, KINDS, SHARD_CHANNEL

COUNTS: Final = 4  # added to a subscription kind in an `ASK` to request the subscriber count of each name
_COUNTED: Final = {COUNTS + kind: kind for kind in (CHANNEL, SHARD_CHANNEL)}


class Messaging:
    """Forwards published messages and PUBSUB queries to peers, and serves those that peers send."""

    def __init__(self, channels: Channels, peer_messages: PeerMessages) -> None:
        self._channels = channels
        self._peer_messages = peer_messages
        peer_messages.handlers[PUBLISH] = self._on_publish
        peer_messages.handlers[ASK] = self._on_ask

    @property
    def alone(self) -> bool:
        """Whether no peer is connected."""
        return not self._peer_messages.peers

    def publish_elsewhere(self, channel: bytes, message: bytes, *, sharded: bool, done: Callable[[int], None]) -> None:
        """Publishes a message on all peers, and calls `done` with the number of deliveries."""
        self._peer_messages.ask(
            PUBLISH, (sharded, channel, message), lambda answers: done(sum(sum(numbers) for numbers, _ in answers))
        )

    def names_elsewhere(self, kind: int, pattern: bytes | None, done: Callable[[set[bytes]], None]) -> None:
        """Calls `done` with the names of `kind` that have subscribers on any peer and match `pattern`."""
        fields = (kind, [] if pattern is None else [pattern])
        self._peer_messages.ask(ASK, fields, lambda answers: done({name for _, names in answers for name in names}))

    def counts(self, kind: int, names: Sequence[bytes]) -> list[int]:
        """Returns the number of local subscribers of each of `names`."""
        return [self._channels.listeners(kind, name) for name in names]

    def counts_elsewhere(self, kind: int, names: Sequence[bytes], done: Callable[[list[int]], None]) -> None:
        """Calls `done` with the number of subscribers of each of `names`, summed over all peers."""

        def add_up(answers: list[Response]) -> None:
            columns = [numbers for numbers, _ in answers if len(numbers) == len(names)]
            done([sum(column[at] for column in columns) for at in range(len(names))])

        self._peer_messages.ask(ASK, (COUNTS + kind, list(names)), add_up)

    def _on_publish(self, peer: str, message: list[Any]) -> Response:
        _, _, _, sharded, channel, content = message
        return [self._channels.deliver(channel, content, sharded=sharded)], []

    def _on_ask(self, peer: str, message: list[Any]) -> Response:
        _, _, _, what, names = message
        if what in _COUNTED:
            return self.counts(_COUNTED[what], names), []
        if what in KINDS:
            return [], self._channels.active(what, names[0] if names else None)
        return [], []
