"""Publish and subscribe over all nodes: a message goes to this node's clients and to every node there is a link to.

Promises: delivery is at most once, as in Redis. All subscribers of a node get the messages that one publisher sends
to one node in the order in which it sent them. Once SUBSCRIBE is answered, whatever is published later, on whichever
node, arrives as long as the nodes are linked. Answers count the subscribers of all nodes; a node that does not answer
in time (`PeerMessages`) counts as having none.

Questions of a client of the cluster view are about its node alone, so that clients that ask every node add up right.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from respkv.server.events.channels import Channels
from respkv.server.events.peer_messages import ASK, PUBLISH, PeerMessages, Told_
from respkv.server.session.subscriptions import CHANNEL, KINDS, SHARD_CHANNEL

COUNTS: Final = 4  # added to a kind of names: how many listen to each of those named
_COUNTED: Final = {COUNTS + kind: kind for kind in (CHANNEL, SHARD_CHANNEL)}


class Messaging:
    """One node's part of it."""

    def __init__(self, channels: Channels, peer_messages: PeerMessages) -> None:
        self._channels = channels
        self._peer_messages = peer_messages
        peer_messages.handlers[PUBLISH] = self._on_publish
        peer_messages.handlers[ASK] = self._on_ask

    @property
    def alone(self) -> bool:
        """Whether there is no other node to tell or to ask."""
        return not self._peer_messages.peers

    def publish_elsewhere(self, channel: bytes, message: bytes, *, sharded: bool, done: Callable[[int], None]) -> None:
        """Delivers to the clients of all other nodes; `done` is told to how many."""
        self._peer_messages.ask(
            PUBLISH, (sharded, channel, message), lambda answers: done(sum(sum(numbers) for numbers, _ in answers))
        )

    def names_elsewhere(self, kind: int, pattern: bytes | None, done: Callable[[set[bytes]], None]) -> None:
        """`done` is told what the clients of all other nodes have subscribed to."""
        fields = (kind, [] if pattern is None else [pattern])
        self._peer_messages.ask(ASK, fields, lambda answers: done({name for _, names in answers for name in names}))

    def counts(self, kind: int, names: Sequence[bytes]) -> list[int]:
        """How many of this node's clients listen to each of `names`."""
        return [self._channels.listeners(kind, name) for name in names]

    def counts_elsewhere(self, kind: int, names: Sequence[bytes], done: Callable[[list[int]], None]) -> None:
        """The same of all other nodes together."""

        def add_up(answers: list[Told_]) -> None:
            columns = [numbers for numbers, _ in answers if len(numbers) == len(names)]
            done([sum(column[at] for column in columns) for at in range(len(names))])

        self._peer_messages.ask(ASK, (COUNTS + kind, list(names)), add_up)

    def _on_publish(self, peer: str, message: list[Any]) -> Told_:
        _, _, _, sharded, channel, content = message
        return [self._channels.deliver(channel, content, sharded=sharded)], []

    def _on_ask(self, peer: str, message: list[Any]) -> Told_:
        _, _, _, what, names = message
        if what in _COUNTED:
            return self.counts(_COUNTED[what], names), []
        if what in KINDS:
            return [], self._channels.active(what, names[0] if names else None)
        return [], []
