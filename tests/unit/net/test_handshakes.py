"""A listener's limit on pending connections."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from contextlib import ExitStack, closing
from pathlib import Path

import uvloop

from respkv.net.handshakes import HandshakeListener, attach, bind
from respkv.net.pending import CLOSING_MAX, PENDING_MIN, PendingConnections
from respkv.net.tls_steps import StepQueue
from tests.support.clock import LONG_S
from tests.support.wire import HOST

BURST = 200


def open_descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def test_a_burst_of_idle_connections_never_holds_more_descriptors_than_the_limit() -> None:
    pending, context, counts = PendingConnections(lambda: PENDING_MIN), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    steps = StepQueue(time.monotonic)

    def factory() -> asyncio.Protocol:
        counts.append(open_descriptors())
        return asyncio.Protocol()

    async def establish(protocol: asyncio.Protocol, sock: socket.socket, _address: object) -> bool:
        await attach(protocol, sock, context, LONG_S, steps)
        return True

    async def scenario(stack: ExitStack) -> None:
        [sock] = await bind([HOST], 0, BURST, option="port")
        with closing(HandshakeListener([sock], pending, factory, establish)) as listener:
            clients = [stack.enter_context(socket.create_connection(sock.getsockname(), LONG_S)) for _ in range(BURST)]
            async with asyncio.timeout(LONG_S):
                while len(counts) < BURST or len(pending) > PENDING_MIN:  # noqa: ASYNC110 - there is no event
                    await asyncio.sleep(0)
            assert max(counts) - counts[0] <= PENDING_MIN + CLOSING_MAX  # libuv opens one for itself
            assert {client.recv(1) for client in clients[:-PENDING_MIN]} == {b""}
        await listener.wait_closed()
        assert not pending

    with ExitStack() as stack:
        uvloop.run(scenario(stack))
