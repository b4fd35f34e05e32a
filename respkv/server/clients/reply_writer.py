"""Writes the replies of all clients together, at the end of an event loop iteration.

Socket writes are cheaper back to back than spread over the iteration: a client process that waits for several replies
on another core is not put to sleep and woken again for each of them.

A connection that flushes its reply queue passes the replies to this writer.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from os import write
from typing import Final, Protocol

from respkv.server.clients.reply_memory import ReplyMemory
from respkv.server.session.session import Session

DIRECT_BYTES: Final = 64 << 10  # a larger write may be partial, and its remainder would have to be copied


class Recipient(Protocol):
    """The part of a connection that the writer uses."""

    session: Session
    transport: asyncio.Transport | None
    direct_fd: int
    flush_scheduled: bool

    def flush(self) -> None: ...

    def send(self, data: bytes) -> None: ...


class WriteCounter(Protocol):
    writes: int


class ReplyWriter:
    """Collects the replies of one loop iteration and writes them. `wake` schedules an iteration.

    Attributes:
        queued: the data to write, in order. Whoever appends to it directly must ensure that an iteration follows.
        output_bytes_max: the hard limit of `client-output-buffer-limit normal`; 0 means no limit.
        short_doubles: replies must be encoded with short doubles (`respkv.replies.doubles`).
        memory: limits the total size of the replies that have not been sent to their clients.
        watchers: each is called whenever `queued` has been written, until it returns true.
    """

    def __init__(self, stats: WriteCounter, wake: Callable[[], None]) -> None:
        self.queued: list[tuple[Recipient, bytes]] = []
        self.output_bytes_max = 0
        self.short_doubles = False
        self.memory = ReplyMemory()
        self.watchers: list[Callable[[], bool]] = []
        self.wake = wake
        self._stats = stats
        self._to_flush: list[Recipient] = []

    def post(self, connection: Recipient, data: bytes) -> None:
        """Schedules `data` to be written in this loop iteration."""
        if not self.queued:
            self.wake()
        self.queued.append((connection, data))

    def queued_bytes(self) -> Counter[Recipient]:
        """Returns the number of bytes in `queued` for each connection."""
        found: Counter[Recipient] = Counter()
        for connection, data in self.queued:
            found[connection] += len(data)
        return found

    def schedule_flush(self, connection: Recipient) -> None:
        """Schedules a flush of the connection's reply queue for the end of this loop iteration."""
        if not connection.flush_scheduled:
            connection.flush_scheduled = True
            self._to_flush.append(connection)
            self.wake()

    def flush_scheduled(self) -> None:
        """Flushes the reply queues that `schedule_flush` was called for. Call it once per loop iteration."""
        connections, self._to_flush = self._to_flush, []
        for connection in connections:
            connection.flush()
        self.memory.end_iteration()

    def prioritize(self, first: Iterable[Recipient]) -> None:
        """Merges `queued` into one write per connection and moves the connections in `first` to the front.

        This lets cache invalidations be sent before the write that caused them is acknowledged.
        """
        parts: dict[Recipient, list[bytes]] = {connection: [] for connection in first}
        for connection, data in self.queued:
            parts.setdefault(connection, []).append(data)
        self.queued = [(connection, b"".join(chunks)) for connection, chunks in parts.items() if chunks]

    def send_queued(self) -> None:
        """Writes everything in `queued` to the clients' sockets."""
        queued, self.queued = self.queued, []
        self._stats.writes += len(queued)
        for connection, data in queued:
            transport, sent = connection.transport, 0
            if transport is None:
                continue
            size = len(data)
            connection.session.sent_bytes += size
            # Writing to the descriptor is faster than the transport, and keeps the order while its buffer is empty.
            if (
                size <= DIRECT_BYTES
                and connection.direct_fd >= 0
                and not (transport.get_write_buffer_size() or transport.is_closing())
            ):
                try:
                    sent = write(connection.direct_fd, data)
                except OSError:  # the transport gets the same error and handles it
                    sent = 0
            if sent < size:
                connection.send(data[sent:])
        if self.watchers:
            self.watchers = [watcher for watcher in self.watchers if not watcher()]

    def send_chunks(self, connection: Recipient, chunks: list[bytes]) -> None:
        """Writes a large reply immediately, after everything in `queued`."""
        self.send_queued()
        self._stats.writes += len(chunks)
        for chunk in chunks:
            connection.session.sent_bytes += len(chunk)
            connection.send(chunk)
