"""The client listeners: both views, plain and TLS, the Unix socket, the shared port and the Sentinel port.

The standalone view and the cluster view have their own ports. Certificates can be renewed without closing a socket. New
connections get the new certificates, and existing connections stay open.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import structlog

from respkv.config import ConfigError
from respkv.config.live import Live
from respkv.net import handshakes, shared_port
from respkv.net.handshakes import HandshakeListener
from respkv.net.listener import listen, listen_unix, serve
from respkv.net.pending import PendingConnections
from respkv.net.tls_steps import StepQueue
from respkv.text.address import connect_host

log = structlog.get_logger()

READY_POLL_S: Final = 0.05

Accept = Callable[[bool], asyncio.BaseProtocol]
"""Creates the protocol for a new connection. The argument says whether the client gets the cluster view."""

_Factory = Callable[[], asyncio.BaseProtocol]
_Listener = asyncio.Server | HandshakeListener[asyncio.BaseProtocol]


class ClientListeners:
    """All listening sockets for clients. `pending` counts the TLS handshakes on all but the Sentinel port."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        config: Live,
        accept: Accept,
        pending: PendingConnections,
        now: Callable[[], float],
    ) -> None:
        self._loop = loop
        self._live = config
        self._accept = accept
        self._pending = pending
        self._steps = StepQueue(now)
        self._sentinel_steps = StepQueue(now)  # clients ask there before they reconnect
        self._listeners: list[_Listener] = []
        self._context: ssl.SSLContext | None = None
        self._shared = ExitStack()
        self._opening_shared: asyncio.Task[object] | None = None

    async def open(self) -> None:
        """Opens all configured listeners. Raises ConfigError."""
        config = self._live.config
        views = (
            ("port", False, config.port, config.tls_port),
            ("cluster-port", True, config.cluster_port, config.tls_cluster_port),
        )
        for option, cluster_view, port, tls_port in views:
            factory = partial(self._accept, cluster_view)
            if port != tls_port:
                await self._listen(option, port, factory, None)
            if tls_port:
                await self._listen(f"tls-{option}", tls_port, factory, self._pending)
        if config.unixsocket is not None:
            factory, mode = partial(self._accept, False), int(config.unixsocketperm, 8)
            self._listeners.append(await listen_unix(self._loop, factory, config.unixsocket, mode, config.tcp_backlog))

    async def _listen(self, option: str, port: int, factory: _Factory, pending: PendingConnections | None) -> None:
        """Opens one port, with TLS if `pending` is given to count the handshakes."""
        config = self._live.config

        async def listen_at(addresses: Sequence[str]) -> Sequence[_Listener]:
            if pending is None:
                return await listen(self._loop, factory, addresses, port, config.tcp_backlog, option=option)
            sockets = await handshakes.bind(addresses, port, config.tcp_backlog, option=option)
            return [self._serve_tls(sockets, factory, pending)]

        await self._open_everywhere(option, listen_at)

    async def _open_everywhere(
        self, option: str, listen_at: Callable[[Sequence[str]], Awaitable[Sequence[_Listener]]]
    ) -> None:
        """Opens the port that `option` sets on the bind addresses, and where possible on the loopback addresses."""
        config = self._live.config
        listeners = await listen_at(config.bind_addresses)
        self._listeners += listeners
        covered = {connect_host(sock.getsockname()[0]) for listener in listeners for sock in listener.sockets}
        for address in config.loopback_addresses:
            try:
                self._listeners += [] if address in covered else await listen_at([address])
            except ConfigError as error:
                if error.option == option:  # another server has the port; any other error means a machine without IPv6
                    log.warning("loopback_listener_failed", option=option, reason=error.reason)
                    return  # listening on `::1` alone would divert that server's clients of `localhost`

    def _serve_tls(self, sockets: Sequence[socket.socket], factory: _Factory, pending: PendingConnections) -> _Listener:
        assert self._context is not None
        steps = self._steps if pending is self._pending else self._sentinel_steps
        return HandshakeListener(sockets, pending, factory, partial(self._handshake, steps))

    async def _handshake(
        self, steps: StepQueue, protocol: asyncio.BaseProtocol, sock: socket.socket, _address: object
    ) -> bool:
        with suppress(OSError):
            await handshakes.attach(protocol, sock, self._context, handshakes.HANDSHAKE_S, steps)
            return True
        return False

    async def open_sentinel(self, factory: _Factory, pending: PendingConnections) -> None:
        """Opens the Sentinel port if it is configured, with TLS if the standalone view has it. Raises ConfigError."""
        config = self._live.config
        if config.sentinel_port:
            await self._listen("sentinel-port", config.sentinel_port, factory, pending if config.tls_port else None)

    async def open_shared(self, is_ready: Callable[[], bool], cluster_id: Callable[[], str]) -> None:
        """Opens the shared port if it is configured, with TLS if the standalone view has it. Raises ConfigError.

        It first waits until the node is ready and knows its cluster's random id, because the kernel sends connections
        to every process that listens. Run it as a task, which `close` cancels.
        """
        if not self._live.config.shared_port:
            return
        self._opening_shared = asyncio.current_task()
        while not (is_ready() and cluster_id()):  # noqa: ASYNC110 - readiness has no event
            await asyncio.sleep(READY_POLL_S)
        config, factory = self._live.config, partial(self._accept, False)

        async def listen_at(addresses: Sequence[str]) -> Sequence[_Listener]:
            shared = shared_port.SharedPort()
            self._shared.callback(shared.close)
            sockets = await shared.open(addresses, config.shared_port, config.tcp_backlog, cluster_id())
            if config.tls_port:
                return [self._serve_tls(sockets, factory, self._pending)]
            return await serve(self._loop, factory, sockets, config.tcp_backlog)

        await self._open_everywhere(shared_port.OPTION, listen_at)
        self._opening_shared = None

    def use_tls(self, context: ssl.SSLContext | None) -> None:
        """Uses `context` for new TLS connections. Call it before a TLS port is opened."""
        self._context = context

    def close(self) -> None:
        if self._opening_shared is not None:
            self._opening_shared.cancel()
        for listener in self._listeners:
            listener.close()
        self._shared.close()
        unixsocket = self._live.config.unixsocket
        if unixsocket is not None:
            unixsocket.unlink(missing_ok=True)
