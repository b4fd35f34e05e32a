"""Plaintext listeners that accept several connections per event loop iteration.

Since version 1.45, libuv accepts one connection per listener and iteration. Under load an iteration takes a millisecond
or more, so the last of fifty simultaneous clients would wait fifty iterations for its first read, and a probe would
queue behind anyone who floods the port. This module registers each listening socket with the event loop several times,
so that an iteration accepts up to `ACCEPTS_PER_ITERATION` connections. A single connection still costs only a few
microseconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import socket
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import TypeVar

from respkv.config import ConfigError
from respkv.net import resolver
from respkv.system import platform

ACCEPTS_PER_ITERATION = 16
BIND_RETRIES = 30
RETRY_S = 0.1
_UNIX_PATH_BYTES_MAX = 107 if sys.platform == "linux" else 103

Opened = TypeVar("Opened")


async def listen(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    addresses: Sequence[str],
    port: int,
    backlog: int,
    *,
    option: str = "port",
) -> list[asyncio.Server]:
    """Listens on every address that `addresses` resolve to.

    The caller must close all returned servers. Raises ConfigError, which names the configuration option at fault:
    `option`, the one that sets `port`, if the port is in use, and `bind` otherwise.
    """

    def open_at(address: str) -> Awaitable[asyncio.Server]:
        return loop.create_server(factory, address, port, backlog=backlog)

    found = await open_each(addresses, port, option, open_at)
    if not any(server.sockets for server in found):  # addresses of an unsupported family are skipped
        raise no_address_error(addresses)
    return [*found, *await _share(loop, factory, _sockets_of(found), ACCEPTS_PER_ITERATION - 1, backlog)]


async def serve(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    sockets: Iterable[socket.socket],
    backlog: int,
) -> list[asyncio.Server]:
    """Accepts connections on duplicates of `sockets`. The caller must close both the servers and the sockets."""
    return await _share(loop, factory, sockets, ACCEPTS_PER_ITERATION, backlog)


async def open_each(
    addresses: Sequence[str],
    port: int,
    option: str,
    open_at: Callable[[str], Awaitable[Opened]],
) -> list[Opened]:
    """Calls `open_at` with each IP address that `addresses` resolve to, and returns the results.

    `option` names the option that sets `port`, for error messages.

    An address with the prefix `-` is skipped if it is unavailable. Raises ConfigError if any other bind fails, or if no
    address is available.
    """
    found = []
    for address in addresses:
        host = address.removeprefix("-")
        try:
            found += await _bind_host(host, port, open_at)
        except OSError as error:
            if host == address or error.errno != errno.EADDRNOTAVAIL:
                raise _cannot_bind(option, host, port, error) from None
    if not found:
        raise no_address_error(addresses)
    return found


async def _bind_host(host: str, port: int, open_at: Callable[[str], Awaitable[Opened]]) -> list[Opened]:
    """Binds those IP addresses of `host` that this machine has. Raises OSError, also if it has none of them."""
    found, missing = [], []
    for address in await resolver.to_bind(host):
        try:
            found.append(await _bind_with_retry(port, functools.partial(open_at, address)))
        except OSError as error:
            if error.errno not in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}:
                raise
            missing.append(error)
    if not found:
        raise missing[0]
    return found


async def _bind_with_retry(port: int, bind: Callable[[], Awaitable[Opened]]) -> Opened:
    """Calls `bind`, retrying briefly while an outgoing connection holds the port as its ephemeral port."""
    for _ in range(BIND_RETRIES):
        try:
            return await bind()
        except OSError as error:
            if error.errno != errno.EADDRINUSE or platform.has_listener(port):
                raise
        await asyncio.sleep(RETRY_S)
    return await bind()


def no_address_error(addresses: Sequence[str]) -> ConfigError:
    return ConfigError("bind", f"{' '.join(addresses)}: no such address on this machine")


def _cannot_bind(option: str, address: str, port: int, error: OSError) -> ConfigError:
    if error.errno != errno.EADDRINUSE:
        failure = cannot_listen("bind", f"{address}, port {port}", error)
        if error.errno != errno.EADDRNOTAVAIL:
            return failure
        resolved = ", ".join(each for each in resolver.known(address) if each != address)
        return ConfigError(
            "bind",
            f"{failure.reason}: no interface of this machine has {resolved or 'this address'}; set bind to an address"
            " that it has, or to * for all. Behind NAT, the public address belongs only in host or cluster.nodes",
        )
    if platform.has_listener(port):
        remedy = "stop the process that listens there, or choose another port"
    else:
        remedy = "an outgoing connection uses it; choose a port outside net.ipv4.ip_local_port_range"
    taken = cannot_listen(option, f"{port} at {address}", error)
    return ConfigError(option, f"{taken.reason}: {remedy}")


async def connect(
    loop: asyncio.AbstractEventLoop, host: str, port: int, timeout_s: float, *, lookup_s: float
) -> socket.socket:
    """Opens an outgoing connection with SO_REUSEADDR, so that a listener can still bind its local port.

    The first lookup of `host` gets `lookup_s`, and each IP address `timeout_s`. Raises OSError, that of the first
    address if all fail.
    """
    errors = []
    for address in await resolver.to_dial(host, lookup_s):
        try:
            with contextlib.ExitStack() as on_error:
                sock = on_error.enter_context(socket.socket(resolver.family_of(address)))
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                async with asyncio.timeout(timeout_s):
                    await loop.sock_connect(sock, resolver.socket_address(address, port))
                on_error.pop_all()
                return sock
        except OSError as error:
            errors.append(error)
    raise errors[0]


def _sockets_of(servers: Sequence[asyncio.Server]) -> Iterable[socket.socket]:
    """Returns one socket for each address on which `servers` listen."""
    return {sock.getsockname(): sock for server in servers for sock in server.sockets}.values()


async def _share(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    sockets: Iterable[socket.socket],
    count: int,
    backlog: int,
) -> list[asyncio.Server]:
    """Creates `count` asyncio servers for each of `sockets`, each on a duplicate of its descriptor."""
    found = []
    with contextlib.ExitStack() as on_error:
        for own in sockets:
            for _ in range(count):
                shared = on_error.enter_context(socket.fromfd(own.fileno(), own.family, own.type, own.proto))
                created = await loop.create_server(factory, sock=shared, backlog=backlog)
                on_error.callback(created.close)
                found.append(created)
        on_error.pop_all()
    return found


async def listen_unix(
    loop: asyncio.AbstractEventLoop,
    factory: Callable[[], asyncio.BaseProtocol],
    path: Path,
    mode: int,
    backlog: int,
) -> asyncio.Server:
    """Listens on a Unix socket at `path`, replacing a stale socket file. Raises ConfigError.

    `mode` sets the permissions; 0 leaves them to the umask.
    """
    check_unix_path(path)
    try:
        _remove_stale_socket(path)
        server = await loop.create_unix_server(factory, path, backlog=backlog)
        _set_mode(path, mode)
    except OSError as error:
        raise cannot_listen("unixsocket", str(path), error) from None
    return server


def check_unix_path(path: Path) -> None:
    """Raises ConfigError if `path` is too long or a file other than a socket, or its directory is not writable."""
    if len(os.fsencode(path)) > _UNIX_PATH_BYTES_MAX:
        raise cannot_listen("unixsocket", str(path), OSError(errno.ENAMETOOLONG, ""))
    if path.parent.is_dir() and not os.access(path.parent, os.W_OK | os.X_OK):
        raise cannot_listen("unixsocket", str(path), OSError(errno.EACCES, ""))
    if path.exists() and not path.is_socket():
        raise cannot_listen("unixsocket", str(path), OSError(errno.EADDRINUSE, ""))


def cannot_listen(option: str, endpoint: str, error: OSError) -> ConfigError:
    """Converts a bind error to a ConfigError that names the option and the endpoint."""
    number = error.errno or 0
    reason = os.strerror(number) if number > 0 else error.strerror or str(error)  # resolver errors are negative
    return ConfigError(option, f"{endpoint}: {reason}")


def _remove_stale_socket(path: Path) -> None:
    """Removes `path` only if it is a socket, since any other file is not ours."""
    if path.is_socket():
        path.unlink()


def _set_mode(path: Path, mode: int) -> None:
    if mode:
        path.chmod(mode)
