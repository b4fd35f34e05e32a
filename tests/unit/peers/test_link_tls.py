"""TLS on peer links: which values of `tls-cluster` connect, and how links follow a change of it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import ssl
from unittest.mock import AsyncMock

import pytest
import trustme
from structlog.testing import capture_logs

from respkv.config import Config, ConfigError
from respkv.net.pending import PENDING_MAX
from respkv.net.tls import PeerTls
from tests.support.clock import LONG_S
from tests.support.loop import in_a_loop, until
from tests.unit.peers.links import End, changed, end_with, peer_ports, reasons, started, topology

CA, OTHER_CA = trustme.CA(), trustme.CA()
MODES = ("no", "optional", "yes")


def settings(mode: str, issuer: trustme.CA = CA) -> PeerTls:
    if mode == "no":
        return PeerTls()
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    for context in contexts:
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        issuer.issue_cert("any.test").configure_cert(context)
        CA.configure_trust(context)
    return PeerTls(mode, *contexts)


def pair(*tls: PeerTls, **tunables: float) -> list[End]:
    nodes = topology(peer_ports(2))
    ends = [end_with(nodes, name, changed(nodes), **tunables) for name in ("n1", "n2")]
    for end, each in zip(ends, tls, strict=True):
        end.peers.use_tls(each)
    return ends


def uses_tls(*ends: End) -> list[bool]:
    return [link.is_tls for end in ends for link in end.peers.links.values()]


@pytest.mark.parametrize(("dialer", "acceptor"), list(itertools.product(MODES, MODES)))
@in_a_loop
async def test_nodes_connect_unless_one_requires_tls_and_the_other_lacks_it(dialer: str, acceptor: str) -> None:
    one, two = pair(settings(dialer), settings(acceptor), dial_head_start_s=LONG_S)  # n2 does not redial
    with capture_logs() as logs:
        async with started(two, one):
            if {dialer, acceptor} == {"no", "yes"}:
                await until(lambda: "n2" in one.peers.latest_failures())
                await until(lambda: f"tls-cluster is {acceptor} on this node" in reasons(logs))
                assert "tls-cluster" in one.peers.latest_failures()["n2"].remedy
                assert one.events == two.events == []
            else:
                await until(lambda: uses_tls(one, two) == ["no" not in (dialer, acceptor)] * 2)
                # If both nodes have dialed, one link replaces the other, and loses the messages in transit.
                await until(lambda: one.say("n2", (1, 0, "hello")) and bool(two.got))
                assert two.got[0] == ("n1", [1, 0, "hello"])


@in_a_loop
async def test_a_link_is_replaced_only_when_the_peer_accepts_the_new_one() -> None:
    one, two = pair(settings("no"), settings("no"))
    two.peers._connector._dial_each = AsyncMock()  # a link that n2 has dialed could replace n1's at any moment
    async with started(one, two):
        await until(lambda: uses_tls(one, two) == [False, False] and not one.peers._handshaking)
        for first, second, mode, is_tls in ((one, two, "optional", True), (one, two, "no", False)):
            link = first.peers.links["n2"]
            first.peers.use_tls(settings(mode))
            await until(lambda: "n2" in one.peers.latest_failures())
            assert first.peers.links["n2"] is link
            second.peers.use_tls(settings("optional"))
            first.peers.use_tls(settings(mode))
            await until(lambda is_tls=is_tls: uses_tls(one, two) == [is_tls, is_tls])
            second.peers.use_tls(settings("yes" if is_tls else "no"))


@pytest.mark.parametrize("untrusted", [0, 1])
@in_a_loop
async def test_an_untrusted_certificate_leaves_the_plaintext_link_and_prevents_requiring_tls(untrusted: int) -> None:
    one, two = pair(*(settings("optional", OTHER_CA if index == untrusted else CA) for index in range(2)))
    with capture_logs() as logs:
        async with started(two, one):
            await until(lambda: uses_tls(one, two) == [False, False])
            one.peers.use_tls(one.peers._connector.tls)
            await until(lambda: "n2" in one.peers.latest_failures())
            assert "certificate is not accepted" in reasons(logs) + one.peers.latest_failures()["n2"].reason
            with pytest.raises(ConfigError, match="connected to n2 without TLS"):
                one.peers.check_tls(Config(tls_cluster="yes"))
            one.peers.use_tls(one.peers._connector.tls._replace(mode="yes"))
            await until(lambda: uses_tls(one, two) == [])


@pytest.mark.parametrize("sent", [b"", b"\x16\x03"])
@in_a_loop
async def test_stalled_connections_are_limited_and_keep_no_peer_out(sent: bytes) -> None:
    one, two = pair(settings("yes"), settings("yes"))
    async with started(two):
        stalled = [await asyncio.open_connection("127.0.0.1", two.port) for _ in range(PENDING_MAX)]
        for _, writer in stalled:
            writer.write(sent)
        await until(lambda: len(two.peers.pending) == PENDING_MAX)
        async with started(one):
            await until(lambda: uses_tls(one, two) == [True, True])
            with contextlib.suppress(ConnectionError):
                assert await stalled[0][0].read() == b""
        for _, writer in stalled:
            writer.close()
