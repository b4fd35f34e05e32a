"""Listening sockets that take many connections per loop turn.

libuv (since 1.45) accepts one connection of a listening socket per turn. Under load a turn takes a millisecond or more,
so that the fiftieth of fifty clients that come at once would wait for fifty turns before its first command is read, and
a node of the cluster would wait behind any stranger who floods its port. Here several handles of the loop share each
socket: a turn accepts up to `ACCEPTS_PER_TURN`, and what it does for a single connection stays a few microseconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

from respkv.config import ConfigError
from respkv.system import platform

ACCEPTS_PER_TURN = 16
HANDSHAKE_S = 10.0  # for TLS
PATIENCE_S = 3.0
RETRY_S = 0.1

Opened = TypeVar("Opened")


async def listen(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    addresses: Sequence[str],
    port: int,
    backlog: int,
    context: ssl.SSLContext | None = None,
    *,
    option: str = "port",
) -> list[asyncio.Server]:
    """Listens on all that `addresses` resolve to, with TLS if there is a `context`; close every server of the list.

    Raises ConfigError, which names `option` if it is the port that cannot be had, else `bind`.
    """
    handshake_s = HANDSHAKE_S if context is not None else None

    def open_at(address: str) -> Awaitable[asyncio.Server]:
        return loop.create_server(
            factory, address, port, backlog=backlog, ssl=context, ssl_handshake_timeout=handshake_s
        )

    found = await open_each(addresses, port, option, open_at)
    if not any(server.sockets for server in found):  # what the system has no protocol for is left out
        raise _nowhere(addresses)
    return [*found, *await _share(loop, factory, found, ACCEPTS_PER_TURN - 1, backlog, context)]


async def open_each(
    addresses: Sequence[str],
    port: int,
    option: str,
    open_at: Callable[[str], Awaitable[Opened]],
    *,
    first: bool = False,
) -> list[Opened]:
    """What `open_at` returns for each of `addresses`, or for the `first` that is there alone.

    One with a `-` in front may be missing. Raises ConfigError, also if none is there.
    """
    found = []
    for address in addresses:
        host = address.removeprefix("-")
        try:
            found.append(await _patiently(port, functools.partial(open_at, host)))
        except OSError as error:
            if host == address or error.errno != errno.EADDRNOTAVAIL:
                raise _cannot_bind(option, host, port, error) from None
        if found and first:
            break
    if not found:
        raise _nowhere(addresses)
    return found


async def _patiently(port: int, open_it: Callable[[], Awaitable[Opened]]) -> Opened:
    """Tries again for a moment while the port belongs to an outgoing connection: the system may give it to any."""
    end = time.monotonic() + PATIENCE_S
    while True:
        try:
            return await open_it()
        except OSError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() > end or platform.has_listener(port):
                raise
        await asyncio.sleep(RETRY_S)


def _nowhere(addresses: Sequence[str]) -> ConfigError:
    return ConfigError("bind", f"{' '.join(addresses)}: no such address on this machine")


def _cannot_bind(option: str, address: str, port: int, error: OSError) -> ConfigError:
    if error.errno != errno.EADDRINUSE:
        return cannot_listen("bind", f"{address}, port {port}", error)
    if platform.has_listener(port):
        what_to_do = "stop what listens there, or choose another port"
    else:
        what_to_do = "an outgoing connection has it; choose a port outside net.ipv4.ip_local_port_range"
    taken = cannot_listen(option, f"{port} at {address}", error)
    return ConfigError(option, f"{taken.reason}: {what_to_do}")


async def connect(loop: asyncio.AbstractEventLoop, host: str, port: int) -> socket.socket:
    """A connected socket that keeps nobody from listening on the port that the system has given to it.

    For a connection that lasts. Raises OSError.
    """
    refused = OSError(errno.EADDRNOTAVAIL, f"{host}: no address")
    for family, kind, protocol, _, address in await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        with contextlib.ExitStack() as stack:
            sock = stack.enter_context(socket.socket(family, kind, protocol))
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                await loop.sock_connect(sock, address)
            except OSError as error:
                refused = error
                continue
            stack.pop_all()
            return sock
    raise refused


async def relisten(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    servers: Sequence[asyncio.Server],
    backlog: int,
    context: ssl.SSLContext,
) -> list[asyncio.Server]:
    """Goes on listening where `servers` did, with another `context`. Connections are neither refused nor closed."""
    renewed = await _share(loop, factory, servers, ACCEPTS_PER_TURN, backlog, context)
    for server in servers:
        server.close()
    return renewed


async def _share(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    servers: Sequence[asyncio.Server],
    count: int,
    backlog: int,
    context: ssl.SSLContext | None,
) -> list[asyncio.Server]:
    """`count` more handles for each socket of `servers`."""
    handshake_s = HANDSHAKE_S if context is not None else None
    found = []
    for own in {sock.getsockname(): sock for server in servers for sock in server.sockets}.values():
        for _ in range(count):
            shared = socket.fromfd(own.fileno(), own.family, own.type, own.proto)
            found.append(
                await loop.create_server(
                    factory, sock=shared, backlog=backlog, ssl=context, ssl_handshake_timeout=handshake_s
                )
            )
    return found


async def listen_unix(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    path: Path,
    mode: int,
    backlog: int,
) -> asyncio.Server:
    """Listens on a Unix socket at `path`, in the place of what a process that is gone has left there; `mode` are its
    permissions, 0 leaves them to the umask. Raises ConfigError."""
    try:
        _remove_leftover(path)
        server = await loop.create_unix_server(factory, path, backlog=backlog)
        _set_mode(path, mode)
    except OSError as error:
        raise cannot_listen("unixsocket", str(path), error) from None
    return server


def cannot_listen(option: str, place: str, error: OSError) -> ConfigError:
    """What to raise in the place of `error`, whose own text says neither what was asked for nor by which option."""
    number = error.errno or 0
    reason = os.strerror(number) if number > 0 else error.strerror or str(error)  # those below 0 are the resolver's
    return ConfigError(option, f"{place}: {reason}")


def _remove_leftover(path: Path) -> None:
    """Only a socket is removed: whatever else is there was not ours."""
    if path.is_socket():
        path.unlink()


def _set_mode(path: Path, mode: int) -> None:
    if mode:
        path.chmod(mode)
