"""The set of a node's open client connections, and the operations that apply to all of them."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, ValuesView
from typing import Final, Protocol

import structlog

from respkv.config.live import Live
from respkv.server.clients.activity import ClientActivity
from respkv.server.clients.buffers import Buffers, measure
from respkv.server.clients.capacity import ClientCapacity, ProbeResponse
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD, YIELDED
from respkv.server.clients.pops import awaits_pop
from respkv.server.clients.reply_writer import ReplyWriter
from respkv.server.clients.sockets import keep_alive
from respkv.system.clock import Clock

log = structlog.get_logger()

NEEDED_FOR_FILES: Final = "data files need the file descriptors"
_WAITS_FOR_NODE: Final = HELD | YIELDED


class ConnectionCounters(Protocol):
    connections: int
    rejected: int


class ClientRegistry(Mapping[int, Connection]):
    """Maps client IDs to open connections.

    Args:
        message_bytes: returns the size of a client's unsent push messages.
        watch_input: follows a paused client that may need a larger allowance.
        on_departure: handles a client that has closed its side while it has unfinished commands.
        on_unsubscribe: ends a client's subscriptions, tracking and monitoring.
        on_remove: releases the other resources of a client that has disconnected.
        probe_response: answers a health probe when `maxclients` is reached.

    Attributes:
        slow_path_reasons: a bit mask of node-wide conditions, such as MONITOR or CLIENT PAUSE, that make every
            client, including future ones, take the slow path.
        in_cluster_view: the number of connections to the cluster view.
    """

    def __init__(
        self,
        config: Live,
        stats: ConnectionCounters,
        writer: ReplyWriter,
        message_bytes: Callable[[Connection], int],
        clock: Clock,
        *,
        watch_input: Callable[[Connection], None],
        on_departure: Callable[[Connection], None],
        on_unsubscribe: Callable[[Connection], None],
        on_remove: Callable[[Connection], None],
        probe_response: ProbeResponse,
    ) -> None:
        self.clock = clock
        self.slow_path_reasons = self.in_cluster_view = 0
        self.watch_input = watch_input
        self._on_departure = on_departure
        self.unsubscribe = on_unsubscribe
        self._on_remove = on_remove
        self._connections: dict[int, Connection] = {}
        self.capacity = ClientCapacity(config, self._connections, clock, probe_response, self._count_rejected)
        self._config = config
        self._stats = stats
        self._writer = writer
        self.reply_memory = writer.memory
        self._message_bytes = message_bytes
        self.activity = ClientActivity(self.buffers)
        self.activate = self.activity.activate
        # While `timeout` is set, a heap of when each client was last known not to be idle, with its ID.
        self._seen: list[tuple[float, int]] | None = None

    def __getitem__(self, client_id: int) -> Connection:
        return self._connections[client_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._connections)

    def __len__(self) -> int:
        return len(self._connections)

    def values(self) -> ValuesView[Connection]:
        return self._connections.values()

    def admit(self, connection: Connection, transport: asyncio.Transport, *, protected: bool) -> None:
        """Registers a new client, or rejects it.

        A client is rejected if `maxclients` is reached, or if `protected-mode` applies (`protected`) and the client is
        not local.
        """
        session = connection.session
        if not self.capacity.admit(connection, transport, session, is_denied=protected and not connection.is_local):
            return
        keep_alive(connection.socket, self._config.config.tcp_keepalive_s)
        self._stats.connections += 1
        session.created_at = session.last_at = self.clock.now()
        self._connections[session.id] = connection
        self.in_cluster_view += session.cluster_view
        self.activate(connection)
        if self._seen is not None:
            heapq.heappush(self._seen, (session.last_at, session.id))

    def _count_rejected(self) -> None:
        self._stats.rejected += 1

    def end_input(self, connection: Connection) -> None:
        """Handles a client that has closed its side, or whose connection is lost."""
        if connection.reply_queue or connection.flow.has_input:
            self._on_departure(connection)

    def remove(self, connection: Connection) -> None:
        """Forgets a client that has disconnected."""
        if self._connections.pop(connection.session.id, None) is not None:
            self.in_cluster_view -= connection.session.cluster_view
        self.activity.forget(connection)
        self.capacity.forget(connection.session)
        self.unsubscribe(connection)
        self._on_remove(connection)

    def set_slow_path(self, reason: int, on: bool) -> None:
        """Sets or clears the bit `reason` of `slow_path_reasons`, here and in every connection."""
        reasons = self.slow_path_reasons | reason if on else self.slow_path_reasons & ~reason
        if reasons != self.slow_path_reasons:
            self.slow_path_reasons = reasons
            for connection in self.values():
                connection.set_slow_path(reason, on)

    def buffers(self, connections: Iterable[Connection]) -> list[Buffers]:
        """Returns the input and output buffer sizes of each of `connections`."""
        queued = self._writer.queued_bytes()
        return [measure(connection, queued[connection] + self._message_bytes(connection)) for connection in connections]

    def retained_bytes(self, connection: Connection) -> int:
        """Returns the memory that is buffered for a client, excluding replies that are about to be written."""
        return measure(connection, self._message_bytes(connection)).total

    def close_idle(self, exempt: Container[int]) -> None:
        """Closes the connections that have been idle for longer than `timeout`, unless their ID is in `exempt`."""
        limit = self._config.config.timeout_s
        if not limit:
            self._seen = None
            return
        if self._seen is None or len(self._seen) > 2 * len(self):  # mostly clients that have left
            self._seen = sorted((each.session.last_at, each.session.id) for each in self.values())
        now = self.clock.now()
        while self._seen and self._seen[0][0] < now - limit:
            if (connection := self._connections.get(heapq.heappop(self._seen)[1])) is None:
                continue
            session = connection.session
            is_waiting = connection.reply_queue or connection.flow.reasons & _WAITS_FOR_NODE or session.id in exempt
            if session.last_at >= now - limit:
                heapq.heappush(self._seen, (session.last_at, session.id))
            elif is_waiting or session.subscriptions is not None or session.monitors:
                heapq.heappush(self._seen, (now, session.id))
            elif connection.closing:
                connection.abort()
            else:  # a late reply may have just been written, so the client gets another `timeout` to read it
                connection.close_now()
                heapq.heappush(self._seen, (now, session.id))

    def close_surplus(self) -> None:
        """Closes the longest-idle connections until no more than `maxclients` remain, besides the reserve.

        Those that are closing come first: they keep their descriptors for as long as the client does not read.
        Those that wait for a pop come last.
        """
        surplus = -self.capacity.free
        if surplus > 0:
            ordinary = (each for each in self.values() if each.session not in self.capacity.reserved)
            ranked = sorted(ordinary, key=lambda each: (awaits_pop(each), not each.closing, each.session.last_at))
            chosen = ranked[:surplus]
            if count := sum(not connection.closing for connection in chosen):
                log.warning("clients_closed", count=count, reason=NEEDED_FOR_FILES)
            for connection in chosen:
                connection.abort()
