"""Accepts TLS and plaintext connections on the one peer port, as far as `tls-cluster` allows them.

The dialer always sends first, and its first byte tells the two apart. That byte must stay in the socket for the TLS
layer, but an event loop reads from every connection that it accepts. The acceptor therefore takes the socket away from
the loop, peeks at the byte, and hands the socket back.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any, cast

from respkv.net.tls import PeerTls
from respkv.peers.handshake import TLS_RECORD
from respkv.peers.link import Link
from respkv.peers.link_failures import FailureLog, tls_failure

PENDING_MAX = 128  # connections that have sent nothing or are in the TLS handshake; beyond that the oldest is closed


class Acceptor:
    """Turns accepted connections into links. `tls` may be replaced at any time, and applies to new connections."""

    def __init__(self, tls: PeerTls, make_link: Callable[[], Link], failures: FailureLog, handshake_s: float) -> None:
        self.tls = tls
        self._loop = asyncio.get_running_loop()
        self._make_link = make_link
        self._failures = failures
        self._handshake_s = handshake_s
        self._pending: dict[asyncio.Task[None], None] = {}  # oldest first

    def accept(self) -> asyncio.Protocol:
        """Returns the protocol for a new connection."""
        return self._make_link() if self.tls.listens is None else _Detach(self._begin)

    async def stop(self) -> None:
        """Closes the connections that have not become links yet."""
        for task in self._pending:
            task.cancel()
        await asyncio.gather(*self._pending, return_exceptions=True)

    def _begin(self, sock: socket.socket, address: Any) -> None:
        if len(self._pending) >= PENDING_MAX:
            oldest = next(iter(self._pending))
            del self._pending[oldest]
            oldest.cancel()

        def ended(task: asyncio.Task[None]) -> None:
            self._pending.pop(task, None)
            sock.close()

        task = self._loop.create_task(self._establish(sock, address))
        task.add_done_callback(ended)
        self._pending[task] = None

    async def _establish(self, sock: socket.socket, address: Any) -> None:
        first = await self._peek(sock)
        if not first:
            return
        context = self.tls.listens if first == TLS_RECORD else None
        if context is None and not self.tls.allows_plaintext:
            self._failures.refused("the peer does not use TLS, but tls-cluster is yes on this node", address)
            return
        try:
            async with asyncio.timeout(self._handshake_s):
                # The loop gets its own socket object, which it closes.
                await self._loop.connect_accepted_socket(
                    self._make_link, socket.socket(fileno=sock.detach()), ssl=context
                )
        except OSError as error:
            self._failures.refused(tls_failure(error).reason, address)

    async def _peek(self, sock: socket.socket) -> bytes:
        """Returns the first byte without consuming it, or nothing if the connection ends or stays silent."""
        readable = asyncio.Event()
        self._loop.add_reader(sock.fileno(), readable.set)
        try:
            async with asyncio.timeout(self._handshake_s):
                await readable.wait()
            return sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except OSError:
            return b""
        finally:
            self._loop.remove_reader(sock.fileno())


class _Detach(asyncio.Protocol):
    """Passes on a duplicate of the connection's socket, and closes the transport before it has read anything."""

    def __init__(self, take: Callable[[socket.socket, Any], None]) -> None:
        self._take = take

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        own = transport.get_extra_info("socket")
        try:
            self._take(socket.fromfd(own.fileno(), own.family, own.type), transport.get_extra_info("peername"))
        except OSError:
            pass  # no descriptor is left; the peer dials again
        finally:
            cast("asyncio.Transport", transport).abort()
