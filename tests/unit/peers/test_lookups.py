"""Peer links and listeners with a slow or failing resolver, and the log of failed dials."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from respkv.cluster.topology import Node, Topology
from respkv.config import ConfigError
from respkv.net import resolver
from respkv.net.listener import connect, listen
from respkv.peers.link_failures import (
    DIAL_LOG_DELAY_S,
    DIAL_LOG_INTERVAL_S,
    REFUSED_REASONS_MAX,
    FailureLog,
    LinkFailure,
)
from respkv.server.metrics.prometheus import Metrics, serve
from respkv.text.address import HostPort
from tests.support.clock import LONG_S
from tests.support.loop import in_a_loop, until
from tests.unit.peers.links import End, changed, end_with, peer_ports, started

LOCAL = "127.0.0.1"


class FakeResolver:
    """Replaces `socket.getaddrinfo`. Lookups of the names in `slow` wait for `answers`."""

    def __init__(self) -> None:
        self.records = {"n1.test": [LOCAL], "n2.test": [LOCAL]}
        self.error = socket.EAI_NONAME
        self.slow: set[str] = set()
        self.answers = threading.Event()
        self.lookups: Counter[str] = Counter()

    def __call__(self, host: str, _port: Any, **_options: Any) -> list[Any]:
        host.encode("idna")
        self.lookups[host] += 1
        if host in self.slow:
            self.answers.wait()
        if host not in self.records:
            raise socket.gaierror(self.error, "no answer")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in self.records[host]]


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeResolver]:
    fake = FakeResolver()
    monkeypatch.setattr(socket, "getaddrinfo", fake)
    monkeypatch.setattr(resolver, "_names", {})
    yield fake
    fake.answers.set()


def named(ports: list[int], suffix: str = "test") -> Topology:
    nodes = [Node(f"n{n}", f"n{n}.{suffix}", 1, 2, port) for n, port in enumerate(ports, 1)]
    return Topology.build(nodes, 1, len(nodes), cluster_id="c")


def pair(**tunables: float) -> list[End]:
    nodes = named(peer_ports(2))
    return [end_with(nodes, name, changed(nodes), link_lookup_s=0.01, **tunables) for name in ("n1", "n2")]


@in_a_loop
async def test_peers_connect_when_a_lookup_outlasts_many_dials(dns: FakeResolver) -> None:
    dns.slow = set(dns.records)
    one, two = pair()
    async with started(one, two):
        await until(lambda: bool(one.peers.latest_failures() and two.peers.latest_failures()))
        assert one.peers.latest_failures()["n2"].reason.startswith("cannot resolve n2.test: the name server has not")
        await until(lambda: dns.lookups == {"n1.test": 1, "n2.test": 1})
        dns.answers.set()
        await until(lambda: bool(one.peers.links and two.peers.links))
        assert not one.peers.latest_failures()


@pytest.mark.parametrize("fault", ["silent", "failing"])
@in_a_loop
async def test_a_node_that_has_only_accepted_redials_while_the_resolver_is_down(dns: FakeResolver, fault: str) -> None:
    one, two = pair(dial_head_start_s=0.01)
    two.peers.use(changed(Topology.build([Node("n2", LOCAL, 1, 2, two.port)], 1, 1, cluster_id="c")))
    two.vetter = Mock(link_up=lambda name, _version: two.peers.unblock(name))  # accepts an unlisted node
    async with started(two, one):
        await until(lambda: bool(one.peers.links and two.peers.links))
        assert not resolver.known("n1.test")
        two.peers.use(one.peers._map)
        await until(lambda: bool(resolver.known("n1.test")))
        dns.slow = set(dns.records) if fault == "silent" else set()
        dns.records, dns.error = {}, socket.EAI_AGAIN
        one.peers._connector._dialers["n2"].cancel()
        one.peers.links["n2"].abort()
        await until(lambda: two.events == ["+n1", "-n1", "+n1"])


@in_a_loop
async def test_a_stuck_lookup_does_not_hide_the_other_address_of_a_peer(dns: FakeResolver) -> None:
    ports = peer_ports(2)
    dns.slow = {"n1.old", "n2.old"}
    ends = [end_with(named(ports), name, changed(named(ports, "old")), link_lookup_s=0.01) for name in ("n1", "n2")]
    async with started(*ends):
        await until(lambda: all(end.peers.links for end in ends))


@in_a_loop
async def test_stuck_lookups_do_not_delay_that_of_another_name(dns: FakeResolver) -> None:
    dns.slow = {f"stuck{number}.test" for number in range(50)}
    for host in dns.slow:
        resolver.refresh(host)
    assert await resolver.to_bind("n1.test") == (LOCAL,)


@in_a_loop
async def test_a_dial_follows_a_changed_record_and_tries_each_address(dns: FakeResolver) -> None:
    assert await resolver.to_bind("n1.test") == (LOCAL,)
    dns.records["n1.test"] = ["127.0.0.2", "127.0.0.3"]
    resolver.refresh("n1.test")
    await until(lambda: len(resolver.known("n1.test")) == 2)
    with socket.create_server(("127.0.0.3", 0)) as server:
        sock = await connect(asyncio.get_running_loop(), "n1.test", server.getsockname()[1], LONG_S, lookup_s=LONG_S)
        with sock:
            assert sock.getpeername() == server.getsockname()


@in_a_loop
async def test_all_listeners_share_one_lookup_and_a_failed_one_names_the_host(dns: FakeResolver) -> None:
    loop = asyncio.get_running_loop()
    for port in peer_ports(3):
        for server in await listen(loop, asyncio.Protocol, ["n1.test"], port, 1):
            server.close()
    assert dns.lookups == {"n1.test": 1}
    for host in ("unknown.test", "empty..label"):
        with pytest.raises(ConfigError, match=f"bind: .*cannot resolve {host}"):
            await listen(loop, asyncio.Protocol, [host], 0, 1)


@in_a_loop
async def test_the_metrics_port_opens_without_a_reverse_lookup(
    dns: FakeResolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostbyaddr", Mock(side_effect=AssertionError))
    stop = await serve(Metrics().application(), peer_ports(1)[0], ["n1.test"])
    stop()
    assert dns.lookups == {"n1.test": 1}


@in_a_loop
async def test_a_failed_dial_is_logged_with_its_address_and_cause(dns: FakeResolver) -> None:
    one, two = pair()
    two.peers.secret = b"another"

    def logged(reason: str) -> bool:
        one.time.advance(DIAL_LOG_DELAY_S)
        dials = [(each["address"], each["reason"]) for each in logs if each["event"] == "peer_dial_failed"]
        return (f"n2.test:{two.port}", reason) in dials

    with capture_logs() as logs:
        async with started(one):
            await until(lambda: logged("connection refused"))
            async with started(two):
                await until(lambda: logged("wrong cluster secret"))


def test_failed_dials_are_logged_when_they_last_and_then_rarely() -> None:
    now = 0.0
    failures = FailureLog(lambda: now)

    def is_logged(after_s: float, reason: str) -> bool:
        nonlocal now
        now += after_s
        with capture_logs() as logs:
            failures.dial_failed("n2", {HostPort("n2.test", 1): LinkFailure(reason)})
        return bool(logs)

    assert [is_logged(0, "a"), is_logged(DIAL_LOG_DELAY_S, "a"), is_logged(0, "b")] == [False, True, False]
    assert [is_logged(DIAL_LOG_DELAY_S, "a"), is_logged(0, "b")] == [False, True]
    assert [is_logged(DIAL_LOG_INTERVAL_S - 1, "b"), is_logged(1, "b")] == [False, True]
    failures.connected("n2")
    assert not is_logged(DIAL_LOG_INTERVAL_S, "b")


def test_the_reasons_for_refused_handshakes_are_bounded() -> None:
    failures = FailureLog(lambda: 0.0)
    for number in range(REFUSED_REASONS_MAX + 1):
        failures.refused(f"a frame of {number} bytes", None)
    assert len(failures._refused) == REFUSED_REASONS_MAX
