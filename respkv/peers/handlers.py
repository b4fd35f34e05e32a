"""The registry that routes each peer message to the component that handles its kind."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sized
from typing import Any

from respkv.cluster.topology import SHARD_IDS
from respkv.net.schema import BadMessage, Message, parse_message
from respkv.peers.service import Service

Handler = Callable[[str, Any], None]
"""Called with the sender's node id and a decoded message. Validates the fields itself and may raise BadMessage."""


class HandlerRegistry:
    """Maps message kinds to handlers. Every message is a list that starts with its kind and a shard number.

    `shards` has one element for each shard that this node knows, and grows when it learns of another.
    """

    def __init__(self, shards: Sized) -> None:
        self._shards = shards
        self._handlers: dict[int, Handler] = {}
        self._services: dict[type[Message], Service] = {}

    def add(self, service: Service) -> None:
        """Parses the service's messages, and routes them to it. Raises ValueError if a kind already has a handler."""
        types: dict[Any, type[Message]] = {each.__struct_config__.tag: each for each in service.messages}
        self.register(types, lambda peer, wire: service.receive(peer, parse_message(wire, types)))
        self._services |= dict.fromkeys(service.messages, service)

    def register(self, kinds: Iterable[int], handler: Handler) -> None:
        """Routes messages of these kinds, unparsed, to `handler`. Raises ValueError if a kind already has a handler.

        This is for messages to one shard's replica or handle, whose validation depends on that shard.
        """
        for kind in kinds:
            if kind in self._handlers:
                raise ValueError(f"message kind {kind} already has a handler")
            self._handlers[kind] = handler

    def deliver(self, sender: str, message: Message) -> None:
        """Passes a message that this node has sent to itself to its service."""
        self._services[type(message)].receive(sender, message)

    def dispatch(self, peer: str, message: list[Any]) -> None:
        """Calls the handler of `message`. Raises BadMessage if its kind is unknown or its shard number is invalid.

        A message for a shard that this node does not know yet is dropped: the sender has a newer cluster map.
        """
        shard = message[1] if len(message) > 1 else None
        if type(shard) is not int or not 0 <= shard < SHARD_IDS:
            raise BadMessage(f"no shard {shard!r:.40}")
        handler = self._handlers.get(message[0])
        if handler is None:
            raise BadMessage(f"unknown kind {message[0]}")
        if shard < len(self._shards):
            handler(peer, message)
