"""The client listeners: their addresses, and certificate renewal when file descriptors run out."""

from __future__ import annotations

import asyncio
import itertools
import socket
import ssl
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import trustme
import uvloop
from structlog.testing import capture_logs

from respkv.config import Config, ConfigError, Live, load
from respkv.net.pending import PendingConnections
from respkv.node import listeners
from tests.support.cluster import free_ports


def issue_certificate(file: Path) -> bytes:
    """Writes a new key and certificate to `file`, and returns the certificate in PEM format."""
    issued = trustme.CA().issue_cert("localhost")
    issued.private_key_and_cert_chain_pem.write_to_path(file)
    return issued.cert_chain_pems[0].bytes()


async def served_certificates(ports: list[int]) -> list[bytes]:
    return [(await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))).encode() for port in ports]


def make_listeners(config: Config) -> listeners.ClientListeners:
    loop = asyncio.get_running_loop()
    return listeners.ClientListeners(loop, Live(config), lambda _: asyncio.Protocol(), PendingConnections())


def test_listeners_can_be_renewed_and_closed_after_a_failed_renewal(tmp_path: Path) -> None:
    file, first_port = tmp_path / "server.pem", free_ports(2)
    ports = [first_port, first_port + 1]
    flags = {"bind": "127.0.0.1", "tls-auth-clients": "no", "tls-cert-file": str(file)}
    flags |= dict.fromkeys(("port", "tls-port"), str(ports[0]))
    flags |= dict.fromkeys(("cluster-port", "tls-cluster-port"), str(ports[1]))

    async def scenario() -> None:
        old = issue_certificate(file)
        config = load(environ={}, flags=flags)
        opened = make_listeners(config)
        await opened.open()
        try:
            file.write_text("not a certificate")
            with pytest.raises(ConfigError, match="tls-cert-file"):
                opened.renew(config)
            assert await served_certificates(ports) == [old, old]
            new = issue_certificate(file)
            opened.renew(config)
            assert await served_certificates(ports) == [new, new]
        finally:
            opened.close()
        for port in ports:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port)).close()

    uvloop.run(scenario())


@pytest.mark.parametrize(
    ("flags", "is_taken", "expected"),
    [
        ({"host": "192.0.2.1"}, False, {"127.0.0.1", "127.0.0.2"}),
        ({"host": "192.0.2.1"}, True, {"127.0.0.2"}),
        ({"host": "127.0.0.2"}, False, {"127.0.0.2"}),
        ({"host": "127.0.0.1"}, False, {"127.0.0.1"}),
        ({"host": "127.0.0.2", "bind": "127.0.0.2"}, False, {"127.0.0.2"}),
        ({"host": "127.0.0.2", "join": "127.0.0.1:1", "cluster-secret": "s"}, False, {"127.0.0.2"}),
    ],
)
def test_host_without_bind_keeps_the_loopback_listeners(
    flags: dict[str, str], is_taken: bool, expected: set[str]
) -> None:
    config = load(environ={}, flags=flags | {"port": str(free_ports(1))})
    assert any("127.0.0.1" in each.reason for each in config.warnings) == (flags == {"host": "127.0.0.2"})
    config = replace(config, bind=config.bind.replace("192.0.2.1", "127.0.0.2"))  # an address that this machine has
    ports = config.port, config.cluster_port

    async def bound() -> set[tuple[str, int]]:
        opened = make_listeners(config)
        await opened.open()
        found = {sock.getsockname() for server in opened._listeners for sock in server.sockets}
        opened.close()
        return found

    with ExitStack() as others, capture_logs() as logs:
        for port in ports if is_taken else ():
            others.enter_context(socket.create_server(("127.0.0.1", port)))
        assert uvloop.run(bound()) == set(itertools.product(expected, ports))
    assert [each["event"] for each in logs] == ["loopback_listener_failed"] * 2 * is_taken
