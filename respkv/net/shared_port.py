"""A TCP port on which several processes of one cluster listen, with SO_REUSEPORT.

Linux distributes new connections over all sockets that listen on the port, and lets any process of the same user add
one. To keep clients from reaching another cluster or program, each process registers its listeners: for each, it binds
an abstract Unix socket named after its cluster and the listener's inode. Like a port, that name belongs to the network
namespace and is released when the process exits. A process refuses to listen alongside a socket that is not registered
for its cluster. It checks both before and after it starts to listen, so two clusters that start together are detected.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from ipaddress import ip_address
from typing import Final

from respkv.config import ConfigError
from respkv.net import resolver
from respkv.net.listener import open_each
from respkv.system import platform

OPTION: Final = "shared-port"


def check_supported(option: str) -> None:
    """Raises ConfigError for `option` on a system whose SO_REUSEPORT does not distribute connections."""
    if sys.platform != "linux":
        raise ConfigError(option, "requires Linux")


class SharedPort:
    """This process's sockets on the shared port."""

    def __init__(self) -> None:
        self._sockets = ExitStack()

    async def open(self, addresses: Sequence[str], port: int, backlog: int, cluster: str) -> list[socket.socket]:
        """Returns listening sockets for `addresses`. `cluster` is an id that only this cluster's processes have.

        Raises ConfigError if the port cannot be bound, or if another cluster or program listens on it.
        """
        try:
            bound = await open_each(addresses, port, OPTION, lambda host: self._bind(host, port, cluster))
            sockets = [sock for group in bound for sock in group]
            hosts = [sock.getsockname()[0] for sock in sockets]
            await asyncio.to_thread(check_listeners, hosts, port, cluster)
            for sock in sockets:
                sock.listen(backlog)
            await asyncio.to_thread(check_listeners, hosts, port, cluster)
        except BaseException:
            self.close()
            raise
        return sockets

    async def _bind(self, host: str, port: int, cluster: str) -> list[socket.socket]:
        """Binds and registers a socket for the IP address `host`, unless its family is unsupported. Raises OSError."""
        # The registration is created first, so that it is closed after the listener.
        registration = self._sockets.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        try:
            sock = self._sockets.enter_context(socket.socket(resolver.family_of(host)))
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT:
                raise
            return []
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind(resolver.socket_address(host, port))
        registration.bind(_name(cluster, os.fstat(sock.fileno()).st_ino))
        return [sock]

    def close(self) -> None:
        """Closes the sockets and their registrations. Close any duplicates of the sockets first."""
        self._sockets.close()


def _name(cluster: str, inode: int) -> str:
    return f"\0respkv/shared-port/{cluster}/{inode}"


def _is_registered(cluster: str, inode: int) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_name(cluster, inode)) == 0


def check_listeners(hosts: Sequence[str], port: int, cluster: str) -> None:
    """Raises ConfigError if a socket that is not registered for `cluster` listens on `port` at any of `hosts`."""
    unknown = {inode for inode in _listeners_at(hosts, port) if not _is_registered(cluster, inode)}
    if unknown and unknown & _listeners_at(hosts, port):  # a process of this cluster may have just exited
        raise ConfigError(OPTION, f"another cluster or program listens on port {port}: stop it, or choose another port")


def _listeners_at(hosts: Sequence[str], port: int) -> set[int]:
    """Returns the inodes of the sockets that listen on `port` at one of `hosts`, counting wildcard addresses."""
    own = [ip_address(host.partition("%")[0]) for host in hosts]
    return {
        inode
        for other, inode in platform.tcp_listeners(port)
        for address in own
        if address.version == other.version and (address == other or address.is_unspecified or other.is_unspecified)
    }
