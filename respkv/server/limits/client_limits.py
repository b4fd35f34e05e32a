"""Enforces the soft limit of `client-output-buffer-limit normal`, and `maxmemory-clients`.

Both are checked twice per second, and only while set. The soft limit counts the output that the client has not read;
`maxmemory-clients` counts all of a client's buffers (`respkv.server.clients.buffers`). Each client's `Connection`
object enforces the hard limit whenever it writes to the socket, and `respkv.server.events.outbox` enforces the limits
of subscribers.

Two built-in limits always apply, to the undelivered replies of all clients (`respkv.server.clients.reply_memory`) and
to their waiting input (`respkv.server.limits.read_ahead`). They are lower on a node with little memory, and a higher
`maxmemory-clients` raises them.
"""

from __future__ import annotations

from typing import Final

import structlog

from respkv.config import Config
from respkv.config.limits import Limit
from respkv.constants.tunables import Tunables
from respkv.server.clients.registry import ClientRegistry
from respkv.server.limits.read_ahead import ReadAhead
from respkv.system.memory import usable_bytes

log = structlog.get_logger()

MEMORY_SHARE: Final = 0.25  # of the node's memory, for each built-in limit


class ClientLimits:
    """Disconnects clients that exceed their buffer limits."""

    def __init__(self, clients: ClientRegistry, read_ahead: ReadAhead, tunables: Tunables) -> None:
        self._tunables = tunables
        self._clients = clients
        self._read_ahead = read_ahead
        self._reply_memory = clients.reply_memory
        self._soft = Limit()
        self._over_since: dict[int, float] = {}
        self._total_limit_bytes = 0

    def configure(self, config: Config) -> None:
        self._soft = config.client_output_buffer.normal
        self._total_limit_bytes = config.maxmemory_clients.of(config.maxmemory_bytes)
        tunables, share_bytes = self._tunables, int(MEMORY_SHARE * usable_bytes())
        reply_share_bytes = max(share_bytes, tunables.reply_bytes_max)  # so that the largest value stays readable
        self._reply_memory.limit_bytes = max(
            min(tunables.reply_memory_bytes, reply_share_bytes), self._total_limit_bytes
        )
        self._read_ahead.limit_bytes = max(min(tunables.input_memory_bytes, share_bytes), self._total_limit_bytes)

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
            self._reply_memory.evict(connection, size)
            excess -= size
            if excess <= 0:
                return
