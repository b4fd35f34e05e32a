"""Enforces the soft limit of `client-output-buffer-limit normal`, and `maxmemory-clients`.

Both are checked twice per second, and only while set. The soft limit counts the output that the client has not read;
`maxmemory-clients` counts all of a client's buffers (`respkv.server.clients.buffers`). Each client's `Connection`
object enforces the hard limit whenever it writes to the socket, and `respkv.server.events.outbox` enforces the limits
of subscribers.

A built-in limit on the total size of all clients' undelivered replies (`respkv.server.clients.reply_memory`) always
applies. A higher `maxmemory-clients` raises it.
"""

from __future__ import annotations

import structlog

from respkv.config import Config
from respkv.config.limits import Limit
from respkv.constants.tunables import Tunables
from respkv.server.clients.registry import ClientRegistry

log = structlog.get_logger()


class ClientLimits:
    """Disconnects clients that exceed their buffer limits."""

    def __init__(self, clients: ClientRegistry, tunables: Tunables) -> None:
        self._tunables = tunables
        self._clients = clients
        self._reply_memory = clients.reply_memory
        self._soft = Limit()
        self._over_since: dict[int, float] = {}
        self._total_limit_bytes = 0

    def configure(self, config: Config) -> None:
        self._soft = config.client_output_buffer.normal
        self._total_limit_bytes = config.maxmemory_clients.of(config.maxmemory_bytes)
        self._reply_memory.limit_bytes = max(self._tunables.reply_memory_bytes, self._total_limit_bytes)

    def poll(self) -> None:
        self._reply_memory.poll()
        if self._soft.soft_bytes and self._soft.soft_s:
            self._close_slow_clients()
        if self._total_limit_bytes:
            self._clients.activity.measure(None)
            if self._clients.activity.totals().buffer_bytes > self._total_limit_bytes:
                self._evict()

    def _close_slow_clients(self) -> None:
        """Closes clients that were above their soft limit for too long."""
        now, over = self._clients.clock.now(), {}
        for connection in self._clients.activity.measure(None):
            if connection.output_bytes <= self._soft.soft_bytes:
                continue
            client_id = connection.session.id
            over[client_id] = self._over_since.get(client_id, now)
            if now - over[client_id] > self._soft.soft_s:
                log.warning("client_output_soft_limit", client=client_id, address=connection.session.address)
                connection.abort()
        self._over_since = over

    def _evict(self) -> None:
        """Disconnects the clients with the largest buffers until the total is within `maxmemory-clients`."""
        evictable = [connection for connection in self._clients.values() if not connection.session.no_evict]
        sizes = [(self._clients.retained_bytes(connection), connection) for connection in evictable]
        excess = sum(size for size, _ in sizes) - self._total_limit_bytes
        if excess <= 0:
            return
        for size, connection in sorted(sizes, key=lambda each: each[0], reverse=True):
            log.warning("client_evicted", client=connection.session.id, address=connection.session.address, bytes=size)
            connection.abort()
            self._reply_memory.evicted += 1
            excess -= size
            if excess <= 0:
                return
