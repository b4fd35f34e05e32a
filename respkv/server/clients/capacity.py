"""Enforces `maxclients` on one group of ports: the ordinary client ports, or the Sentinel port.

Pending connections (`respkv.net.pending`) may use the descriptors of the clients that are not connected, and a few
more. At the limit, a new client replaces one that has not authenticated within `AUTH_GRACE_S`. Otherwise it is
rejected, but on the client ports it first gets one whole tick to show that it is a health probe or a tool.

The client ports have a *reserve* of connections beyond `maxclients`. Only a connection that begins with `RESERVE_CLAIM`
gets one, because applications often log in as the same user as the operator. The claim proves nothing, so a full
reserve gives up a connection that is not an *administrator's*: logged in as a user who may run INFO.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence, Sized
from typing import Final

from respkv.admin.client_name import RESERVE_CLAIM
from respkv.commands.core.table import COMMANDS
from respkv.config.live import Live
from respkv.net.pending import PENDING_MIN, RESERVED_CLIENTS, PendingConnections
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.resp.encoder import encode
from respkv.server.session.session import Session
from respkv.system.clock import Clock

AUTH_GRACE_S: Final = 2.0
_REQUEST_LINE_BYTES_MAX: Final = 256

ProbeResponse = Callable[[Sequence[bytes]], bytes | None]
"""Returns the HTTP response if the words are the request line of a probe, otherwise None."""


class _Rejected(asyncio.Protocol):
    """Takes over the transport of a client beyond the limit, to send it one reply.

    `on_data` gets the first bytes, `on_refused` is called with the reply, and `on_lost` when the connection has closed.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        error: RespError,
        *,
        on_data: Callable[[bytes], None],
        on_refused: Callable[[], None],
        on_lost: Callable[[], None],
    ) -> None:
        self._transport = transport
        self._error = error
        self._on_data = on_data
        self._on_refused = on_refused
        self._on_lost = on_lost
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._on_data(data)

    def eof_received(self) -> None:
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost()

    def close(self, response: bytes | None = None) -> None:
        """Sends `response`, by default the error. With TLS, the socket stays open until the client closes it too."""
        if not self._transport.is_closing():
            self._refuse(response)
            self._transport.close()

    def abort(self) -> None:
        if not self._transport.is_closing():
            self._refuse(None)
        self._transport.abort()

    def _refuse(self, response: bytes | None) -> None:
        self._on_refused()
        self._transport.write(response or encode(self._error, 2))


class ClientCapacity:
    """Decides which connections become `clients`, a collection that the caller maintains.

    Without `probe_response`, a connection beyond the limit is rejected at once, and there is no reserve.

    Attributes:
        reserved: the clients that use the reserve, oldest first.
    """

    def __init__(
        self,
        config: Live,
        clients: Sized,
        clock: Clock,
        probe_response: ProbeResponse | None = None,
        on_refused: Callable[[], None] = lambda: None,
    ) -> None:
        self.pending = PendingConnections(self._pending_max)
        self.reserved: dict[Session, asyncio.Transport] = {}
        self._reserve = 0 if probe_response is None else RESERVED_CLIENTS
        self._config = config
        self._clients = clients
        self._now = clock.now
        self._probe_response = probe_response
        self._on_refused = on_refused
        self._unauthenticated: dict[Session, tuple[float, asyncio.Transport]] = {}  # oldest first, with the deadline
        self._waiting: dict[_Rejected, bool] = {}  # possible probes and tools, and whether each has seen a tick

    @property
    def free(self) -> int:
        """How many more clients `maxclients` allows. It is negative after the limit was lowered."""
        return self._config.config.maxclients - len(self._clients) + len(self.reserved)

    def _pending_max(self) -> int:
        return PENDING_MIN + max(0, self.free) + self._reserve - len(self.reserved)

    def admit(
        self, protocol: asyncio.Protocol, transport: asyncio.Transport, session: Session, *, is_denied: bool
    ) -> bool:
        """Returns whether a new connection becomes a client now. Otherwise it is rejected, or made again with a claim.

        `is_denied` says that `protected-mode` forbids its address.
        """
        self.pending.discard(protocol)
        if is_denied:
            error = errors.protected_mode() if self.free > 0 else errors.max_clients()
            self._reject(protocol, transport, session, error).close()
            return False
        if self.free > 0 or self._close_unauthenticated():
            if not session.authenticated:
                self._unauthenticated[session] = self._now() + AUTH_GRACE_S, transport
        elif session.claims_reserve and self._make_room_in_reserve():
            self.reserved[session] = transport
        else:
            rejected = self._reject(protocol, transport, session, errors.max_clients())
            if self._probe_response is None or session.claims_reserve:
                rejected.close()
            else:
                self._waiting[rejected] = False
            return False
        self.pending.trim()
        return True

    def forget(self, session: Session) -> None:
        """Forgets a client that has disconnected."""
        self._unauthenticated.pop(session, None)
        self.reserved.pop(session, None)

    def tick(self) -> None:
        """Rejects the connections that have stayed silent, and follows `maxclients`. Call it ten times per second."""
        # After a stall, a deadline would pass before the event loop has read the connection.
        waiting, self._waiting = self._waiting, {each: True for each, is_due in self._waiting.items() if not is_due}
        for rejected in [each for each, is_due in waiting.items() if is_due]:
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

    def _make_room_in_reserve(self) -> bool:
        """Returns whether the reserve has room, if necessary by closing the oldest client that is no administrator."""
        if len(self.reserved) < self._reserve:
            return True
        for session in self.reserved:
            if not session.authenticated or session.user.check(COMMANDS[b"INFO"], [b"INFO"], 0) is not None:
                self.reserved.pop(session).abort()
                return True
        return False

    def _reject(
        self, protocol: asyncio.Protocol, transport: asyncio.Transport, session: Session, error: RespError
    ) -> _Rejected:
        def forget() -> None:
            self.pending.discard(rejected)
            self._waiting.pop(rejected, None)

        def on_lost() -> None:
            forget()
            protocol.connection_lost(None)

        def on_data(data: bytes) -> None:
            if not data.startswith(RESERVE_CLAIM):
                words = data[:_REQUEST_LINE_BYTES_MAX].partition(b"\n")[0].split()
                rejected.close(self._probe_response(words) if self._probe_response is not None else None)
                return
            forget()
            session.claims_reserve = True
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
            if not transport.is_closing():
                protocol.data_received(data)

        if self.pending.unused <= 0 and len(self._waiting) >= RESERVED_CLIENTS:
            # Otherwise a storm of reconnections displaces each TLS handshake, which takes longer than a rejection.
            oldest = next(iter(self._waiting))
            del self._waiting[oldest]
            self.pending.close(oldest)
        rejected = _Rejected(transport, error, on_data=on_data, on_refused=self._on_refused, on_lost=on_lost)
        self.pending.add(rejected, rejected.abort)
        return rejected
