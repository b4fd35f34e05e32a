"""Network traffic to and from clients and peers.

Client byte counts come from the kernel (Linux's TCP_INFO), so reads and writes need no counting. Bytes sent exclude
those that the client has not yet acknowledged. The counts are zero for non-TCP sockets and on systems without TCP_INFO.
Peer links count their own traffic.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from respkv.peers.peers import Peers
from respkv.server.clients.connection import Connection
from respkv.system import platform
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

    def __init__(self, clients: Mapping[int, Connection], peers: Peers, clock: Clock) -> None:
        self._now = clock.now
        self._clients = clients
        self._peers = peers
        self._closed_bytes: Bytes = (0, 0)
        self._baseline = _ZERO
        self._read_at = float("-inf")
        self._total = _ZERO
        self.kib_per_s = _ZERO  # the throughput between the last two refreshes by `total`

    def gone(self, sock: Any) -> None:
        """Adds the final byte counts of a client connection that is closing."""
        self._closed_bytes = _sum([self._closed_bytes, platform.tcp_bytes(sock)])

    def total(self) -> Flow:
        """Returns the bytes since startup or the last `reset`. The counts are refreshed at most once per second."""
        now = self._now()
        if (elapsed_s := now - self._read_at) >= _REFRESH_S:
            before, self._total, self._read_at = self._total, self._read(), now
            changes = (new - old for old, new in zip(before, self._total, strict=True))
            self.kib_per_s = Flow(*(change / elapsed_s / 1024 for change in changes))
        return Flow(*(now - then for now, then in zip(self._total, self._baseline, strict=True)))

    def _read(self) -> Flow:
        counts = self._peers.counts
        clients = _sum(
            [self._closed_bytes, *(platform.tcp_bytes(connection.socket) for connection in self._clients.values())]
        )
        return Flow(*clients, counts.received_bytes, counts.sent_bytes)

    def reset(self) -> None:
        self._baseline = self._total = self._read()
        self._read_at = self._now()


def _sum(pairs: Iterable[Bytes]) -> Bytes:
    received, sent = zip(*pairs, strict=True)
    return sum(received), sum(sent)
