"""Tests how a client connection writes to its socket, and how it begins."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import MagicMock

import pytest

from respkv.resp.limits import Limits
from respkv.server.clients.connection import Connection
from respkv.server.clients.reply_writer import DIRECT_BYTES, ReplyWriter
from respkv.server.clients.slow_path import PAUSED


class Held:
    """A stub transport that buffers everything written to it."""

    def __init__(self) -> None:
        self.kept = b""
        self.closing = False

    def write(self, data: bytes) -> None:
        self.kept += data

    def get_write_buffer_size(self) -> int:
        return len(self.kept)

    def is_closing(self) -> bool:
        return self.closing


@pytest.fixture
def outlet() -> Iterator[tuple[Callable[[bytes], None], Held, socket.socket]]:
    """Yields a connection's send function, its transport, and the client's end of its socket."""
    here, there = socket.socketpair()
    with here, there:
        here.setblocking(False)
        there.setblocking(False)
        transport = Held()
        writer = ReplyWriter(SimpleNamespace(writes=0), wake=lambda: None)
        connection = cast("Any", SimpleNamespace(transport=transport, direct_fd=here.fileno(), writer=writer))
        connection.session = SimpleNamespace(sent_bytes=0)
        connection.is_quiet = False
        connection.send = lambda data: Connection.send(connection, data)

        def send(data: bytes) -> None:
            writer.post(connection, data)
            writer.send_queued()

        yield send, transport, there


def arrived(end: socket.socket) -> bytes:
    found = b""
    with suppress(BlockingIOError):
        while part := end.recv(1 << 20):
            found += part
    return found


Outlet = tuple[Callable[[bytes], None], Held, socket.socket]


def test_a_partial_socket_write_is_buffered_by_the_transport_in_order(outlet: Outlet) -> None:
    send, transport, client = outlet
    sent = b""
    while not transport.kept:
        part = b"%d " % len(sent) * 3000
        send(part)
        sent += part
    taken = arrived(client)
    assert taken + transport.kept == sent
    send(b"behind")  # the socket is writable again
    assert arrived(client) == b""
    assert taken + transport.kept == sent + b"behind"


def test_large_replies_go_through_the_transport(outlet: Outlet) -> None:
    send, transport, client = outlet
    send(bytes(DIRECT_BYTES))
    assert (len(arrived(client)), transport.kept) == (DIRECT_BYTES, b"")
    send(bytes(DIRECT_BYTES + 1))
    assert (arrived(client), len(transport.kept)) == (b"", DIRECT_BYTES + 1)


def test_a_closing_transport_gets_no_direct_socket_writes(outlet: Outlet) -> None:
    """The descriptor may already belong to another client."""
    send, transport, client = outlet
    transport.closing = True
    send(b"x")
    assert (arrived(client), transport.kept) == (b"", b"x")


def test_a_failed_direct_write_falls_back_to_the_transport(outlet: Outlet) -> None:
    send, transport, client = outlet
    client.close()
    send(b"x")
    assert transport.kept == b"x"


def test_a_pause_applies_to_a_client_that_is_still_connecting() -> None:
    """A pause can begin between the creation of the connection object and `connection_made`."""
    registry, access = MagicMock(slow_path_reasons=0), MagicMock(open=True)
    registry.admit.return_value = None
    connection = Connection(
        executor=MagicMock(), writer=MagicMock(), registry=registry, access=access, limits=Limits(), cluster_view=False
    )
    assert connection.batchable
    registry.slow_path_reasons = PAUSED
    transport = MagicMock()
    transport.get_extra_info.side_effect = {"sockname": "/socket"}.get
    connection.connection_made(transport)
    assert connection.slow_path_reasons == PAUSED
    assert not connection.batchable
