"""Listeners for connections that begin with a handshake: the TLS ports and the peer port.

The event loop's own TLS servers neither limit nor reveal their unfinished handshakes. These listeners accept a
connection only when a descriptor is available for it, and count it as pending (`respkv.net.pending`).
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, Generic, TypeVar

from respkv.net import resolver
from respkv.net.listener import no_address_error, open_each
from respkv.net.pending import PendingConnections
from respkv.net.tls_steps import PacedHandshake, StepQueue

HANDSHAKE_S: Final = 10.0  # for a client's TLS handshake
_ACCEPTS_MAX: Final = 32
"""Per loop iteration. It far exceeds the handshakes, so that clients do not time out in the kernel's queue."""
_ACCEPTS_MIN: Final = 4
"""The same at the limit of pending connections, where each new one displaces another."""
_RETRY_S: Final = 0.1
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)

_Protocol = TypeVar("_Protocol", bound=asyncio.BaseProtocol)


async def bind(addresses: Sequence[str], port: int, backlog: int, *, option: str) -> list[socket.socket]:
    """Returns listening sockets for `addresses`. Raises ConfigError as `respkv.net.listener.listen` does."""
    with ExitStack() as on_error:

        async def open_at(address: str) -> list[socket.socket]:
            where, family = resolver.socket_address(address, port), resolver.family_of(address)
            try:
                return [on_error.enter_context(socket.create_server(where, family=family, backlog=backlog))]
            except OSError as error:
                if error.errno != errno.EAFNOSUPPORT:
                    raise
                return []

        sockets = [sock for group in await open_each(addresses, port, option, open_at) for sock in group]
        if not sockets:
            raise no_address_error(addresses)
        on_error.pop_all()
        return sockets


async def attach(
    protocol: asyncio.BaseProtocol,
    sock: socket.socket,
    context: ssl.SSLContext | None,
    timeout_s: float,
    steps: StepQueue,
) -> None:
    """Passes an accepted socket to the event loop, with a TLS handshake if `context` is given. Raises OSError."""
    connect = asyncio.get_running_loop().connect_accepted_socket
    sock = socket.socket(fileno=sock.detach())  # the loop gets its own socket object, which it closes
    async with asyncio.timeout(timeout_s) as deadline:
        if context is None:
            await connect(lambda: protocol, sock)
            return
        handshake = PacedHandshake(protocol, context, steps, deadline)
        with ExitStack() as on_error:
            on_error.callback(handshake.done.cancel)
            transport, _ = await connect(lambda: handshake, sock)
            on_error.callback(transport.abort)
            await handshake.done
            on_error.pop_all()


class HandshakeListener(Generic[_Protocol]):
    """Accepts connections on `sockets`, which it owns.

    Args:
        pending: counts each connection. Once its protocol has been attached, that must discard it.
        factory: creates the protocol of a connection.
        establish: is called with the protocol, the socket and the remote address, and returns whether it has attached
            the protocol to the socket.
    """

    def __init__(
        self,
        sockets: Iterable[socket.socket],
        pending: PendingConnections,
        factory: Callable[[], _Protocol],
        establish: Callable[[_Protocol, socket.socket, Any], Awaitable[bool]],
    ) -> None:
        self.sockets = list(sockets)
        self._loop = asyncio.get_running_loop()
        self._pending = pending
        self._factory = factory
        self._establish = establish
        self._handshakes: set[asyncio.Future[bool]] = set()
        for sock in self.sockets:
            sock.setblocking(False)
            self._watch(sock)

    def close(self) -> None:
        """Closes the sockets, and cancels the handshakes. Established connections stay open."""
        while self.sockets:
            with self.sockets.pop() as sock:
                self._loop.remove_reader(sock.fileno())
        for handshake in self._handshakes:
            handshake.cancel()

    async def wait_closed(self) -> None:
        await asyncio.gather(*self._handshakes, return_exceptions=True)

    def _watch(self, sock: socket.socket) -> None:
        if sock in self.sockets:
            self._loop.add_reader(sock.fileno(), self._accept, sock)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(min(max(_ACCEPTS_MIN, self._pending.unused), _ACCEPTS_MAX)):
            if not self._pending.has_room:
                self._pending.trim()
                return
            try:
                sock, address = listening.accept()
            except OSError as error:
                if error.errno in _SHORTAGES:  # the socket stays readable
                    self._loop.remove_reader(listening.fileno())
                    self._loop.call_later(_RETRY_S, self._watch, listening)
                return
            protocol = self._factory()
            handshake = asyncio.ensure_future(self._establish(protocol, sock, address))
            handshake.add_done_callback(partial(self._ended, protocol, sock))
            self._handshakes.add(handshake)
            self._pending.add(protocol, handshake.cancel)

    def _ended(self, protocol: _Protocol, sock: socket.socket, handshake: asyncio.Future[bool]) -> None:
        self._handshakes.discard(handshake)
        sock.close()  # unless the event loop has taken it
        is_attached = False
        try:
            is_attached = not handshake.cancelled() and handshake.result()
        finally:
            if not is_attached:
                self._pending.discard(protocol)
