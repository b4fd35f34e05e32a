"""Accepts TLS and plaintext connections on the one peer port, as far as `tls-cluster` allows them.

The dialer always sends first, and its first byte tells the two apart. That byte must stay in the socket for the TLS
layer, so the acceptor peeks at it before it passes the socket to the event loop.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from respkv.net.handshakes import attach
from respkv.net.tls import PeerTls
from respkv.net.tls_steps import StepQueue
from respkv.net.tls_stream import TLS_RECORD
from respkv.peers.link import Link
from respkv.peers.link_failures import FailureLog, tls_failure


class Acceptor:
    """Turns accepted connections into links. `tls` may be replaced at any time, and applies to new connections."""

    def __init__(self, tls: PeerTls, failures: FailureLog, handshake_s: float, steps: StepQueue) -> None:
        self.tls = tls
        self._loop = asyncio.get_running_loop()
        self._failures = failures
        self._handshake_s = handshake_s
        self._steps = steps

    async def establish(self, link: Link, sock: socket.socket, address: Any) -> bool:
        """Attaches `link` to an accepted socket, and returns whether that has succeeded."""
        context = None
        if self.tls.listens is not None:
            first = await self._peek(sock)
            if not first:
                return False
            context = self.tls.listens if first == TLS_RECORD else None
            if context is None and not self.tls.allows_plaintext:
                self._failures.refused("the peer does not use TLS, but tls-cluster is yes on this node", address)
                return False
        try:
            await attach(link, sock, context, self._handshake_s, self._steps)
        except OSError as error:
            self._failures.refused(tls_failure(error).reason, address)
            return False
        return True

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
