"""The registry that routes each peer message to the component that handles its kind."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from respkv.net.schema import BadMessage

Handler = Callable[[str, Any], None]
"""Called with the sender's node id and a decoded message. Validates the fields itself and may raise BadMessage."""


class HandlerRegistry:
    """Maps message kinds to handlers. Every message is a list that starts with its kind and a shard number."""

    def __init__(self, shards: int) -> None:
        self._shards = shards
        self._handlers: dict[int, Handler] = {}

    def register(self, kinds: Iterable[int], handler: Handler) -> None:
        """Routes messages of these kinds to `handler`. Raises ValueError if a kind already has a handler."""
        for kind in kinds:
            if kind in self._handlers:
                raise ValueError(f"message kind {kind} already has a handler")
            self._handlers[kind] = handler

    def dispatch(self, peer: str, message: list[Any]) -> None:
        """Calls the handler of `message`. Raises BadMessage if its shard or its kind is unknown."""
        shard = message[1] if len(message) > 1 else None
        if type(shard) is not int or not 0 <= shard < self._shards:
            raise BadMessage(f"no shard {shard!r:.40}")
        handler = self._handlers.get(message[0])
        if handler is None:
            raise BadMessage(f"unknown kind {message[0]}")
        handler(peer, message)
