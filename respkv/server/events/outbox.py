"""Buffers push messages for subscribers, monitors and clients that use client-side caching.

Messages accumulate while commands execute and are sent with the replies, in one write per client. They are queued after
the replies to the client's earlier commands, including those that are still pending, so that an invalidation never
arrives before the value that it invalidates. They overtake only a command that waits for a key or for replicas.
`respkv.server.events.placement` puts some invalidations earlier.

A slow client is disconnected: immediately above the hard limit of `client-output-buffer-limit pubsub`, or after staying
above the soft limit for too long. There is no other bound on the buffer, and no backpressure on publishers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import structlog

from respkv.config.limits import Limit
from respkv.server.clients.connection import Connection
from respkv.system.clock import Clock

log = structlog.get_logger()


class Outbox:
    """The pending push messages of one node's clients.

    `wake` schedules a loop iteration to send them. `closed` counts the clients disconnected for being too slow.
    """

    def __init__(self, wake: Callable[[], None], clock: Clock) -> None:
        self.limit = Limit()
        self.closed = 0
        self._wake = wake
        self._now = clock.now
        self._messages: dict[Connection, list[bytes]] = {}
        self._above_since: dict[Connection, float] = {}

    def push(self, connection: Connection, data: bytes) -> None:
        """Queues `data`, already encoded for this client, to be sent in the current loop iteration."""
        messages = self._messages.get(connection)
        if messages is None:
            if not self._messages:
                self._wake()
            messages = self._messages[connection] = []
        messages.append(data)

    def take(self, connection: Connection) -> bytes:
        """Removes and returns the client's pending messages, so that the caller can put them before a reply."""
        return b"".join(self._messages.pop(connection, ()))

    def waiting_bytes(self, connection: Connection) -> int:
        return sum(map(len, self._messages.get(connection, ()))) if self._messages else 0

    def move_to_connections(self) -> Collection[Connection]:
        """Moves the pending messages to their connections, and returns those connections."""
        messages, self._messages = self._messages, {}
        for connection, parts in messages.items():
            connection.push_ahead_of_blocked(b"".join(parts))
            self._enforce_limit(connection)
        return messages.keys()

    def tick(self) -> None:
        """Disconnects clients that have been above the soft limit for too long. Call about once per second."""
        for connection in list(self._above_since):
            self._enforce_limit(connection)

    def forget(self, connection: Connection) -> None:
        self._messages.pop(connection, None)
        self._above_since.pop(connection, None)

    def _enforce_limit(self, connection: Connection) -> None:
        limit, waiting = self.limit, connection.output_bytes
        if limit.hard_bytes and waiting > limit.hard_bytes:
            self._close(connection, "hard", waiting)
        elif limit.soft_bytes and waiting > limit.soft_bytes:
            since = self._above_since.setdefault(connection, self._now())
            if self._now() - since > limit.soft_s:
                self._close(connection, "soft", waiting)
        else:
            self._above_since.pop(connection, None)

    def _close(self, connection: Connection, which: str, waiting: int) -> None:
        session = connection.session
        log.warning("slow_subscriber", client=session.id, address=session.address, limit=which, waiting_bytes=waiting)
        self.closed += 1
        connection.abort()
