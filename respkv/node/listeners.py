"""The client listeners: both views, plain and TLS, the Unix socket, the shared port and the Sentinel port.

The standalone view and the cluster view have their own ports. Certificates can be renewed without closing a socket. New
connections get the new certificates, and existing connections stay open.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import structlog

from respkv.config import Config, ConfigError
from respkv.config.live import Live
from respkv.net import shared_port, tls
from respkv.net.listener import cannot_listen, listen, listen_unix, relisten, serve

log = structlog.get_logger()

READY_POLL_S: Final = 0.05
_LOOPBACK: Final = "127.0.0.1"
_COVER_LOOPBACK: Final = (_LOOPBACK, "0.0.0.0")  # noqa: S104 - only compared

Accept = Callable[[bool], asyncio.BaseProtocol]
"""Creates the protocol for a new connection. The argument says whether the client gets the cluster view."""


class _TlsListener(NamedTuple):
    option: str  # the configuration option that sets the port
    factory: Callable[[], asyncio.BaseProtocol]
    servers: list[asyncio.Server]


class ClientListeners:
    """All listening sockets for clients."""

    def __init__(self, loop: asyncio.AbstractEventLoop, config: Live, accept: Accept) -> None:
        self._loop = loop
        self._live = config
        self._accept = accept
        self._plain: list[asyncio.Server] = []
        self._secure: list[_TlsListener] = []
        self._shared = shared_port.SharedPort()
        self._opening_shared: asyncio.Task[object] | None = None

    def _factory(self, cluster_view: bool) -> Callable[[], asyncio.BaseProtocol]:
        return lambda: self._accept(cluster_view)

    async def open(self) -> None:
        """Opens all configured listeners. Raises ConfigError."""
        config = self._live.config
        context = tls.for_clients(config) if config.tls_port or config.tls_cluster_port else None
        views = (
            ("port", False, config.port, config.tls_port),
            ("cluster-port", True, config.cluster_port, config.tls_cluster_port),
        )
        for option, cluster_view, port, tls_port in views:
            factory = self._factory(cluster_view)
            if port != tls_port:
                self._plain += await self._listen(option, port, factory)
            if tls_port:
                servers = await self._listen(f"tls-{option}", tls_port, factory, context)
                self._secure.append(_TlsListener(f"tls-{option}", factory, servers))
        if config.unixsocket is not None:
            factory, mode = self._factory(cluster_view=False), int(config.unixsocketperm, 8)
            self._plain.append(await listen_unix(self._loop, factory, config.unixsocket, mode, config.tcp_backlog))

    async def _listen(
        self,
        option: str,
        port: int,
        factory: Callable[[], asyncio.BaseProtocol],
        context: ssl.SSLContext | None = None,
    ) -> list[asyncio.Server]:
        config = self._live.config
        listen_at = partial(listen, self._loop, factory, port=port, backlog=config.tcp_backlog, context=context)
        servers = await listen_at(config.bind_addresses, option=option)
        bound = {sock.getsockname()[0] for server in servers for sock in server.sockets}
        if config.keeps_loopback and bound.isdisjoint(_COVER_LOOPBACK):
            try:
                servers += await listen_at([_LOOPBACK], option=option)
            except ConfigError as error:  # another server on this machine may use the same port
                log.warning("loopback_listener_failed", option=option, reason=error.reason)
        return servers

    async def open_sentinel(self, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        """Opens the Sentinel port if it is configured, with TLS if the standalone view has it. Raises ConfigError."""
        config = self._live.config
        if config.sentinel_port and config.tls_port:
            servers = await self._listen("sentinel-port", config.sentinel_port, factory, tls.for_clients(config))
            self._secure.append(_TlsListener("sentinel-port", factory, servers))
        elif config.sentinel_port:
            self._plain += await self._listen("sentinel-port", config.sentinel_port, factory)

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
        config, factory = self._live.config, self._factory(cluster_view=False)
        context = tls.for_clients(config) if config.tls_port else None
        sockets = await self._shared.open(config.bind_addresses, config.shared_port, config.tcp_backlog, cluster_id())
        servers = await serve(self._loop, factory, sockets, config.tcp_backlog, context)
        if context is None:
            self._plain += servers
        else:
            self._secure.append(_TlsListener(shared_port.OPTION, factory, servers))
        self._opening_shared = None

    async def renew(self, config: Config) -> None:
        """Uses the certificates of `config` for new TLS connections.

        Raises ConfigError if they are unusable, or if a listener cannot be replaced, for example for lack of file
        descriptors. That listener and the remaining ones then keep their old certificates until the next renewal.
        """
        if not self._secure:
            return
        context = tls.for_clients(config)
        for option, factory, servers in self._secure:
            try:
                servers[:] = await relisten(self._loop, factory, servers, config.tcp_backlog, context)
            except OSError as error:
                raise cannot_listen(option, "cannot replace the listener", error) from None

    def close(self) -> None:
        if self._opening_shared is not None:
            self._opening_shared.cancel()
        for server in self._plain:
            server.close()
        for listener in self._secure:
            for server in listener.servers:
                server.close()
        self._shared.close()
        unixsocket = self._live.config.unixsocket
        if unixsocket is not None:
            unixsocket.unlink(missing_ok=True)
