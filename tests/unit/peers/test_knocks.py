"""After a link has closed, a node finds out whether its peer is gone."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from respkv.peers import connector
from tests.support.clock import LONG_S
from tests.support.loop import in_a_loop, until
from tests.unit.peers.links import End, RawPeer, peer_ports, started, topology


@asynccontextmanager
async def after_a_reset() -> AsyncIterator[tuple[End, socket.socket]]:
    """Yields n2, which does not dial, once it has lost its link to n1 and has knocked. Also yields n1's end of that."""
    cluster = topology(peer_ports(2))
    two = End(cluster, "n2")
    with socket.create_server(("127.0.0.1", cluster.node("n1").peer_port)) as listener:
        listener.setblocking(False)
        async with started(two):
            (await (await RawPeer().dial(two.port)).hello(two, "n1")).close()
            knock, _ = await asyncio.get_running_loop().sock_accept(listener)
            with knock:
                yield two, knock


@in_a_loop
async def test_a_peer_that_refuses_connections_is_gone() -> None:
    two = End(topology(peer_ports(2)), "n2")
    async with started(two):
        (await (await RawPeer().dial(two.port)).hello(two, "n1")).close()
        await until(lambda: two.gone == ["n1"])
        assert two.events == ["+n1", "-n1"]


@in_a_loop
async def test_a_peer_is_gone_if_its_proxy_closes_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connector, "KNOCK_S", LONG_S)
    async with after_a_reset() as (two, knock):
        knock.close()
        await until(lambda: two.gone == ["n1"])


@in_a_loop
async def test_a_peer_that_keeps_the_connection_open_is_not_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connector, "KNOCK_S", 0.2)
    async with after_a_reset() as (two, knock):
        assert await asyncio.get_running_loop().sock_recv(knock, 1) == b""
        await asyncio.sleep(0.01)
        assert not two.gone


@in_a_loop
async def test_a_new_link_ends_the_knock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy's next reload would otherwise close the link and the knock together."""
    monkeypatch.setattr(connector, "KNOCK_S", LONG_S)
    async with after_a_reset() as (two, knock):
        _peer = await (await RawPeer().dial(two.port)).hello(two, "n1")
        assert await asyncio.get_running_loop().sock_recv(knock, 1) == b""
        assert not two.gone


@in_a_loop
async def test_a_reset_of_the_link_between_two_nodes_is_no_evidence_and_logs_no_warning() -> None:
    cluster = topology(peer_ports(2))
    one, two = End(cluster, "n1"), End(cluster, "n2")
    async with started(one, two):
        await until(lambda: bool(one.peers.links and two.peers.links))
        with capture_logs() as logs:
            one.peers.links["n2"].abort()
            await until(lambda: len(one.events) == len(two.events) == 3)
        assert one.gone == two.gone == []
        assert {each["log_level"] for each in logs} == {"info"}


@in_a_loop
async def test_a_peer_is_assumed_to_use_a_lease_unless_its_greeting_denies_it() -> None:
    cluster = topology(peer_ports(3))
    one, two = End(cluster, "n1"), End(cluster, "n2")
    one.peers.uses_lease = False
    async with started(one, two):
        _older = await (await RawPeer().dial(two.port)).hello(two, "n3")
        await until(lambda: "n1" in two.peers.links)
        assert [two.peers.links[name].greeting.uses_lease for name in ("n1", "n3")] == [False, True]
