"""Enforces `maxclients` on one group of ports: the ordinary client ports, or the Sentinel port.

Pending connections (`respkv.net.pending`) may use the descriptors of the clients that are not connected, and a few
more. At the limit, a new client replaces one that has not authenticated within `AUTH_GRACE_S`. Otherwise it is
rejected, but on the client ports it first gets `PROBE_WAIT_S` to show that it is a health probe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence, Sized
from typing import Final

from respkv.config.live import Live
from respkv.net.pending import PENDING_MIN, PendingConnections
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.resp.encoder import encode
from respkv.server.session.session import Session
from respkv.system.clock import Clock

AUTH_GRACE_S: Final = 2.0
PROBE_WAIT_S: Final = 0.1
_REQUEST_LINE_BYTES_MAX: Final = 256

ProbeResponse = Callable[[Sequence[bytes]], bytes | None]
"""Returns the HTTP response if the words are the request line of a probe, otherwise None."""


class _Rejected(asyncio.Protocol):
    """Takes over the transport of a rejected client, to send it one reply. `on_lost` is called when it has closed."""

    def __init__(
        self,
        transport: asyncio.Transport,
        error: RespError,
        probe_response: ProbeResponse | None,
        on_lost: Callable[[_Rejected], None],
    ) -> None:
        self._transport = transport
        self._error = error
        self._probe_response = probe_response
        self._on_lost = on_lost
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        words = data[:_REQUEST_LINE_BYTES_MAX].partition(b"\n")[0].split()
        self.close(self._probe_response(words) if self._probe_response is not None else None)

    def eof_received(self) -> None:
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost(self)

    def close(self, response: bytes | None = None) -> None:
        """Sends `response`, by default the error. With TLS, the socket stays open until the client closes it too."""
        if not self._transport.is_closing():
            self._transport.write(response or encode(self._error, 2))
            self._transport.close()

    def abort(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(encode(self._error, 2))
        self._transport.abort()


class ClientCapacity:
    """Decides which connections become `clients`, a collection that the caller maintains."""

    def __init__(self, config: Live, clients: Sized, clock: Clock, probe_response: ProbeResponse | None = None) -> None:
        self.pending = PendingConnections(lambda: PENDING_MIN + max(0, config.config.maxclients - len(clients)))
        self._config = config
        self._clients = clients
        self._now = clock.now
        self._probe_response = probe_response
        self._unauthenticated: dict[Session, tuple[float, asyncio.Transport]] = {}  # oldest first, with the deadline
        self._waiting: dict[_Rejected, float] = {}  # possible probes, with the deadline

    def admit(
        self, protocol: asyncio.Protocol, transport: asyncio.Transport, session: Session, *, is_denied: bool
    ) -> bool:
        """Returns whether a new connection becomes a client, and otherwise rejects it.

        `is_denied` says that `protected-mode` forbids its address.
        """
        self.pending.discard(protocol)
        is_full = len(self._clients) >= self._config.config.maxclients
        if is_denied or (is_full and not self._close_unauthenticated()):
            error = errors.max_clients() if is_full else errors.protected_mode()
            self._reject(protocol, transport, error, None if is_denied else self._probe_response)
            return False
        if not session.authenticated:
            self._unauthenticated[session] = self._now() + AUTH_GRACE_S, transport
        self.pending.trim()
        return True

    def forget(self, session: Session) -> None:
        """Forgets a client that has disconnected."""
        self._unauthenticated.pop(session, None)

    def tick(self) -> None:
        """Rejects the connections that have stayed silent, and follows `maxclients`. Call it ten times per second."""
        now = self._now()
        for rejected in [each for each, deadline in self._waiting.items() if deadline <= now]:
            del self._waiting[rejected]
            rejected.close()
        self.pending.trim()

    def _close_unauthenticated(self) -> bool:
        """Closes the oldest client that has not authenticated in time, and returns whether there was one."""
        while self._unauthenticated:
            session, (deadline, transport) = next(iter(self._unauthenticated.items()))
            if deadline > self._now():
                break
            del self._unauthenticated[session]
            if not session.authenticated:
                transport.abort()
                return True
        return False

    def _reject(
        self, protocol: asyncio.Protocol, transport: asyncio.Transport, error: RespError, probe: ProbeResponse | None
    ) -> None:
        def on_lost(rejected: _Rejected) -> None:
            self.pending.discard(rejected)
            self._waiting.pop(rejected, None)
            protocol.connection_lost(None)

        rejected = _Rejected(transport, error, probe, on_lost)
        self.pending.add(rejected, rejected.abort)
        if probe is None:
            rejected.close()
        else:
            self._waiting[rejected] = self._now() + PROBE_WAIT_S
