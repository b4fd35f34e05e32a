"""The client listeners: the standalone and cluster views, plain and TLS, the Unix socket, and the Sentinel port.

The *standalone view* presents the whole cluster as one Redis server with all keys. The *cluster view* presents the node
as a Redis Cluster node. Each view has its own ports.

Certificates can be renewed without closing a socket. New connections get the new certificates, and existing connections
stay open.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import NamedTuple

from respkv.config import Config
from respkv.config.live import Live
from respkv.net import tls
from respkv.net.listener import cannot_listen, listen, listen_unix, relisten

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
        return await listen(
            self._loop, factory, config.bind_addresses, port, config.tcp_backlog, context, option=option
        )

    async def open_sentinel(self, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        """Opens the Sentinel port if it is configured, with TLS if the standalone view has it. Raises ConfigError."""
        config = self._live.config
        if config.sentinel_port and config.tls_port:
            servers = await self._listen("sentinel-port", config.sentinel_port, factory, tls.for_clients(config))
            self._secure.append(_TlsListener("sentinel-port", factory, servers))
        elif config.sentinel_port:
            self._plain += await self._listen("sentinel-port", config.sentinel_port, factory)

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
        for server in self._plain:
            server.close()
        for listener in self._secure:
            for server in listener.servers:
                server.close()
        unixsocket = self._live.config.unixsocket
        if unixsocket is not None:
            unixsocket.unlink(missing_ok=True)
