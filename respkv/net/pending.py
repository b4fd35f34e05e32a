"""Bounds the file descriptors of connections that no other limit counts.

A *pending connection* has been accepted, but is neither a client nor a link: it is in a handshake, or is being
rejected. When there are too many, the oldest is closed. Idle connections therefore never keep a new one out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

PENDING_MIN: Final = 8
PENDING_MAX: Final = 128
"""The range of a listener's limit, depending on the descriptors that are available."""

RESERVED_CLIENTS: Final = 16
"""The connections beyond `maxclients` that are kept for administrators (`respkv.server.clients.capacity`)."""

CLOSING_MAX: Final = 8
"""The descriptors needed beyond the limit, because the event loop takes a few iterations to close a connection."""


class PendingConnections:
    """The pending connections of some listeners, each identified by its protocol. `limit` may change at any time."""

    def __init__(self, limit: Callable[[], int] = lambda: PENDING_MAX) -> None:
        self._limit = limit
        self._open: dict[object, Callable[[], object]] = {}  # oldest first
        self._closing: set[object] = set()

    def __len__(self) -> int:
        return len(self._open) + len(self._closing)

    @property
    def unused(self) -> int:
        """How many connections can be added before one is closed."""
        return self._limit() - len(self._open)

    @property
    def has_room(self) -> bool:
        """Whether a descriptor is available for another connection."""
        return len(self) < self._limit() + CLOSING_MAX

    def add(self, protocol: object, close: Callable[[], object]) -> None:
        """Counts a connection until `discard`, or replaces its `close`, which must not wait for the other end."""
        if protocol not in self._closing:
            self._open[protocol] = close
            self.trim()

    def discard(self, protocol: object) -> None:
        """Forgets a connection that is closed, or has become a client or a link."""
        self._open.pop(protocol, None)
        self._closing.discard(protocol)

    def trim(self) -> None:
        """Closes the oldest connections beyond the limit."""
        while self._open and len(self._open) > self._limit():
            self.close(next(iter(self._open)))

    def close(self, protocol: object) -> None:
        """Closes a connection to make room for another, unless it is closing already."""
        if protocol in self._open:
            self._closing.add(protocol)
            self._open.pop(protocol)()
