"""Network traffic to and from clients and peers.

Each client's session counts its bytes, which are added up whenever the client is measured
(`respkv.server.clients.activity`). Peer links count their own traffic.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from respkv.peers.peers import Peers
from respkv.server.clients.activity import QUERY_CLIENTS_MAX, SWEEP_CLIENTS_MAX, ClientActivity
from respkv.server.clients.connection import Connection
from respkv.system.clock import Clock

_REFRESH_S: Final = 1.0

Bytes = tuple[int, int]


class Flow(NamedTuple):
    """Traffic from and to clients, and from and to peers, in bytes or KiB per second."""

    received: float
    sent: float
    peers_received: float
    peers_sent: float


_ZERO: Final = Flow(0, 0, 0, 0)


class Traffic:
    """The total traffic of a node's client connections and peer links, including closed ones."""

    def __init__(self, clients: ClientActivity, peers: Peers, clock: Clock) -> None:
        self._now = clock.now
        self._clients = clients
        self._peers = peers
        self._received_bytes = self._sent_bytes = 0
        self._counted: dict[Connection, Bytes] = {}
        self._baseline = _ZERO
        self._read_at = float("-inf")
        self._total = _ZERO
        self.kib_per_s = _ZERO  # the throughput between the last two refreshes by `total`

    def gone(self, connection: Connection) -> None:
        """Adds the final byte counts of a client connection that is closing."""
        self._count(connection)
        self._counted.pop(connection, None)

    def _count(self, connection: Connection) -> None:
        """Adds a client's traffic since it was last counted."""
        session = connection.session
        before, now = self._counted.get(connection, (0, 0)), (session.received_bytes, session.sent_bytes)
        self._received_bytes += now[0] - before[0]
        self._sent_bytes += now[1] - before[1]
        self._counted[connection] = now

    def total(self) -> Flow:
        """Returns the bytes since startup or the last `reset`. The counts are refreshed at most once per second."""
        now = self._now()
        if (elapsed_s := now - self._read_at) >= _REFRESH_S:
            before, self._total, self._read_at = self._total, self._read(QUERY_CLIENTS_MAX), now
            changes = (new - old for old, new in zip(before, self._total, strict=True))
            self.kib_per_s = Flow(*(change / elapsed_s / 1024 for change in changes))
        return Flow(*(now - then for now, then in zip(self._total, self._baseline, strict=True)))

    def sweep(self, clients_max: int | None = SWEEP_CLIENTS_MAX) -> None:
        """Measures the next active clients, and adds their traffic."""
        self._clients.measure(clients_max)
        for connection in self._clients.take_measured():
            self._count(connection)

    def _read(self, clients_max: int | None) -> Flow:
        self.sweep(clients_max)
        counts = self._peers.counts
        return Flow(self._received_bytes, self._sent_bytes, counts.received_bytes, counts.sent_bytes)

    def reset(self) -> None:
        self._baseline = self._total = self._read(None)
        self._read_at = self._now()
