"""The interface of a peer service."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, ClassVar, Final

from respkv.cluster.map import ClusterMap
from respkv.net.schema import Message
from respkv.peers.messages import CONTROL_KINDS

TICK_S: Final = 0.025
"""The interval of the node's timer."""


class Service:
    """The events that a node passes to each of its peer services. A subclass overrides those that it needs.

    An exception stops the node, because the services that missed the event would wait forever. Only BadMessage from
    `receive` does not.

    Attributes:
        messages: the types that `receive` handles. No other service may have one with the same kind.
        tick_interval_s: how often `tick` is called; a multiple of `TICK_S`.
    """

    messages: ClassVar[Sequence[type[Message]]] = ()
    tick_interval_s: ClassVar[float] = 0.1

    def __init_subclass__(cls) -> None:
        """Refuses a declaration that would otherwise fail only later, on another node."""
        if bool(cls.messages) == (cls.receive is Service.receive):
            raise TypeError(f"{cls.__name__} must define both `messages` and `receive`, or neither")
        kinds: list[Any] = [each.__struct_config__.tag for each in cls.messages]
        if not all(kind in range(CONTROL_KINDS.start) for kind in kinds):
            raise TypeError(f"the messages of {cls.__name__} need tags below {CONTROL_KINDS.start}, not {kinds}")
        if not math.isclose(cls.tick_interval_s, TICK_S * max(1, round(cls.tick_interval_s / TICK_S))):
            raise TypeError(f"{cls.__name__}.tick_interval_s must be a multiple of {TICK_S}")

    def receive(self, sender: str, message: Any, /) -> None:
        """Handles one of `messages`, from a peer or from this node. Its field types and its shard are valid.

        Raises BadMessage, before it changes anything, if the content is invalid. That closes the link.
        """
        raise NotImplementedError

    def link_up(self, peer: str, /) -> None:
        """Handles a link that has passed vetting. The peer may have restarted since its previous link."""

    def link_down(self, peer: str, /) -> None:
        """Handles a link that has closed or has been blocked. Messages in flight on it may be lost."""

    def tick(self) -> None:
        """Drives timeouts, retries and heartbeats."""

    def follow(self, cluster_map: ClusterMap, /) -> None:
        """Adopts the cluster map, at startup and after each change. The node has a handle for each of its shards."""
