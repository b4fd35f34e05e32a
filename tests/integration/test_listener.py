"""A listening socket takes many connections in one turn of the loop; which addresses and ports can be had."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator, Sequence

import pytest
import uvloop

from respkv.config import ConfigError
from respkv.net import listener
from respkv.net.listener import ACCEPTS_PER_TURN, connect, listen
from tests.support.running import free_ports

HOST = "127.0.0.1"
MISSING = "192.0.2.1"  # of a network for documentation: no machine has it


class Guest(asyncio.Protocol):
    def __init__(self, arrived: list[int]) -> None:
        self._arrived = arrived

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._arrived.append(1)


async def turns_until_all_are_in(guests: int) -> int:
    loop = asyncio.get_running_loop()
    arrived: list[int] = []
    servers = await listen(loop, lambda: Guest(arrived), [HOST], 0, backlog=guests)
    port = servers[0].sockets[0].getsockname()[1]
    clients = [socket.create_connection((HOST, port)) for _ in range(guests)]
    try:
        turns = 0
        while len(arrived) < guests:
            await asyncio.sleep(0)
            turns += 1
        return turns
    finally:
        for client in clients:
            client.close()
        for server in servers:
            server.close()


def test_guests_who_come_at_once_are_let_in_at_many_per_turn() -> None:
    guests = 8 * ACCEPTS_PER_TURN
    assert uvloop.run(turns_until_all_are_in(guests)) < guests / 4


def test_nobody_listens_once_all_servers_are_closed() -> None:
    async def scenario() -> int:
        servers = await listen(asyncio.get_running_loop(), lambda: Guest([]), [HOST], 0, backlog=5)
        port = servers[0].sockets[0].getsockname()[1]
        for server in servers:
            server.close()
            await server.wait_closed()
        with socket.socket() as client:
            return client.connect_ex((HOST, port))

    assert uvloop.run(scenario()) != 0


async def listen_and_close(addresses: Sequence[str], port: int = 0, option: str = "port") -> set[str]:
    """The addresses at which it listened."""
    servers = await listen(asyncio.get_running_loop(), lambda: Guest([]), addresses, port, backlog=5, option=option)
    found = {sock.getsockname()[0] for server in servers for sock in server.sockets}
    for server in servers:
        server.close()
        await server.wait_closed()
    return found


def test_an_address_that_may_be_missing_is_left_out() -> None:
    assert uvloop.run(listen_and_close([f"-{MISSING}", "-0.0.0.0"])) == {"0.0.0.0"}
    with pytest.raises(ConfigError, match=f"bind: {MISSING}, port 0: Cannot assign requested address"):
        uvloop.run(listen_and_close([HOST, MISSING]))
    with pytest.raises(ConfigError, match=f"bind: -{MISSING}: no such address on this machine"):
        uvloop.run(listen_and_close([f"-{MISSING}"]))


@pytest.fixture
def outgoing() -> Iterator[socket.socket]:
    """A connection to a server of ours, from a port that the system gives to no other one."""
    source = HOST, free_ports(1)
    with (
        socket.create_server((HOST, 0)) as server,
        socket.create_connection(server.getsockname(), source_address=source) as client,
    ):
        yield client


def test_a_port_that_an_outgoing_connection_has_is_waited_for(outgoing: socket.socket) -> None:
    port = outgoing.getsockname()[1]

    async def scenario() -> set[str]:
        waits = asyncio.create_task(listen_and_close([HOST], port))
        done, _ = await asyncio.wait([waits], timeout=4 * listener.RETRY_S)
        assert not done
        outgoing.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # closed at once
        outgoing.close()
        return await waits

    assert uvloop.run(scenario()) == {HOST}


def test_who_has_the_port_and_what_to_do_is_told(outgoing: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "BIND_TIMEOUT_S", 0.0)
    port = outgoing.getsockname()[1]
    told = f"peer-port: {port} at {HOST}: Address already in use: an outgoing connection uses it; choose a port outside"
    with pytest.raises(ConfigError, match=told):
        uvloop.run(listen_and_close([HOST], port, "peer-port"))


def test_a_port_that_a_server_has_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "BIND_TIMEOUT_S", 1e9)
    with socket.create_server((HOST, 0)) as server:
        port = server.getsockname()[1]
        told = f"tls-port: {port} at {HOST}: Address already in use: stop the process that listens there, or"
        with pytest.raises(ConfigError, match=told):
            uvloop.run(listen_and_close([HOST], port, "tls-port"))


def test_a_connection_of_ours_keeps_nobody_from_listening_on_its_port() -> None:
    async def scenario(close: bool) -> set[str]:
        with socket.create_server((HOST, 0)) as server:
            client = await connect(asyncio.get_running_loop(), HOST, server.getsockname()[1])
            with client:
                port = client.getsockname()[1]
                if close:  # it is remembered for a minute then
                    client.close()
                return await listen_and_close([HOST], port)

    def listens(close: bool) -> bool:
        try:
            return uvloop.run(scenario(close)) == {HOST}
        except ConfigError:
            return False

    for close in (False, True):  # once closed, the port may become that of somebody else's connection
        assert any(listens(close) for _ in range(5))
