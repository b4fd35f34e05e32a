"""Tests listeners: accepting many connections per loop iteration, optional addresses, and ports in use."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator, Sequence

import pytest
import uvloop

from respkv.config import ConfigError
from respkv.net import listener
from respkv.net.listener import ACCEPTS_PER_ITERATION, connect, listen
from tests.support.clock import LONG_S
from tests.support.cluster import free_ports
from tests.support.wire import HOST

MISSING = "192.0.2.1"  # reserved for documentation, so no machine has it


class RecordingProtocol(asyncio.Protocol):
    def __init__(self, arrived: list[int]) -> None:
        self._arrived = arrived

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._arrived.append(1)


async def iterations_until_all_accepted(accepted: int) -> int:
    loop = asyncio.get_running_loop()
    arrived: list[int] = []
    servers = await listen(loop, lambda: RecordingProtocol(arrived), [HOST], 0, backlog=accepted)
    port = servers[0].sockets[0].getsockname()[1]
    clients = [socket.create_connection((HOST, port)) for _ in range(accepted)]
    try:
        turns = 0
        while len(arrived) < accepted:
            await asyncio.sleep(0)
            turns += 1
        return turns
    finally:
        for client in clients:
            client.close()
        for server in servers:
            server.close()


def test_many_connections_are_accepted_per_loop_iteration() -> None:
    accepted = 8 * ACCEPTS_PER_ITERATION
    assert uvloop.run(iterations_until_all_accepted(accepted)) < accepted / 4


def test_closing_all_servers_closes_the_listening_socket() -> None:
    async def scenario() -> int:
        servers = await listen(asyncio.get_running_loop(), lambda: RecordingProtocol([]), [HOST], 0, backlog=5)
        port = servers[0].sockets[0].getsockname()[1]
        for server in servers:
            server.close()
            await server.wait_closed()
        with socket.socket() as client:
            return client.connect_ex((HOST, port))

    assert uvloop.run(scenario()) != 0


async def listen_and_close(addresses: Sequence[str], port: int = 0, option: str = "port") -> set[str]:
    """Listens, closes the listeners again, and returns the addresses that were bound."""
    servers = await listen(
        asyncio.get_running_loop(), lambda: RecordingProtocol([]), addresses, port, backlog=5, option=option
    )
    found = {sock.getsockname()[0] for server in servers for sock in server.sockets}
    for server in servers:
        server.close()
        await server.wait_closed()
    return found


def test_an_unavailable_optional_address_is_skipped() -> None:
    assert uvloop.run(listen_and_close([f"-{MISSING}", "-0.0.0.0"])) == {"0.0.0.0"}
    with pytest.raises(ConfigError, match=f"bind: {MISSING}, port 0: Cannot assign requested address"):
        uvloop.run(listen_and_close([HOST, MISSING]))
    with pytest.raises(ConfigError, match=f"bind: -{MISSING}: no such address on this machine"):
        uvloop.run(listen_and_close([f"-{MISSING}"]))


@pytest.fixture
def outgoing() -> Iterator[socket.socket]:
    """Yields a connection to a local server from a source port outside the ephemeral range."""
    source = HOST, free_ports(1)
    with (
        socket.create_server((HOST, 0)) as server,
        socket.create_connection(server.getsockname(), source_address=source) as client,
    ):
        yield client


def test_bind_is_retried_while_an_outgoing_connection_uses_the_port(outgoing: socket.socket) -> None:
    port = outgoing.getsockname()[1]

    async def scenario() -> set[str]:
        waits = asyncio.create_task(listen_and_close([HOST], port))
        done, _ = await asyncio.wait([waits], timeout=4 * listener.RETRY_S)
        assert not done
        outgoing.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # close without TIME_WAIT
        outgoing.close()
        return await waits

    assert uvloop.run(scenario()) == {HOST}


@pytest.mark.slow
def test_a_bind_timeout_reports_the_cause_and_the_remedy(outgoing: socket.socket) -> None:
    port = outgoing.getsockname()[1]
    expected = (
        f"peer-port: {port} at {HOST}: Address already in use: an outgoing connection uses it; choose a port outside"
    )
    with pytest.raises(ConfigError, match=expected):
        uvloop.run(listen_and_close([HOST], port, "peer-port"))


def test_bind_fails_immediately_if_another_server_listens_on_the_port() -> None:
    attempts = []

    async def bind(address: str) -> socket.socket:
        attempts.append(address)
        return socket.create_server((address, port))

    with socket.create_server((HOST, 0)) as server:
        port = server.getsockname()[1]
        expected = f"tls-port: {port} at {HOST}: Address already in use: stop the process that listens there, or"
        with pytest.raises(ConfigError, match=expected):
            uvloop.run(listener.open_each([HOST], port, "tls-port", bind))
    assert attempts == [HOST]


def test_our_outgoing_connections_do_not_block_listening_on_their_ports() -> None:
    async def scenario(close: bool) -> set[str]:
        with socket.create_server((HOST, 0)) as server:
            client = await connect(asyncio.get_running_loop(), HOST, server.getsockname()[1], LONG_S, lookup_s=LONG_S)
            with client:
                port = client.getsockname()[1]
                if close:  # leaves the socket in TIME_WAIT
                    client.close()
                return await listen_and_close([HOST], port)

    def listens(close: bool) -> bool:
        try:
            return uvloop.run(scenario(close)) == {HOST}
        except ConfigError:
            return False

    for close in (False, True):  # after the close, another process may take the port
        assert any(listens(close) for _ in range(5))
