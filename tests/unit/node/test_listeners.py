"""The client listeners: their addresses, and certificate renewal when file descriptors run out."""

from __future__ import annotations

import asyncio
import errno
import itertools
import socket
import ssl
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import trustme
import uvloop
from structlog.testing import capture_logs

from respkv.config import Config, ConfigError, Live, load
from respkv.net import listener, tls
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
    made = listeners.ClientListeners(
        loop, Live(config), lambda _: asyncio.Protocol(), PendingConnections(), time.monotonic
    )
    made.use_tls(tls.load(config).clients)
    return made


def test_listeners_can_be_renewed_and_closed(tmp_path: Path) -> None:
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
            assert await served_certificates(ports) == [old, old]
            new = issue_certificate(file)
            opened.use_tls(tls.for_clients(config))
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
        sockets = [sock for server in opened._listeners for sock in server.sockets]
        found = {sock.getsockname() for sock in sockets if sock.family == socket.AF_INET}
        opened.close()
        return found

    with ExitStack() as others, capture_logs() as logs:
        for port in ports if is_taken else ():
            others.enter_context(socket.create_server(("127.0.0.1", port)))
        assert uvloop.run(bound()) == set(itertools.product(expected, ports))
    assert [each["event"] for each in logs] == ["loopback_listener_failed"] * 2 * is_taken


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


async def hosts_by_port(config: Config) -> dict[int, set[str]]:
    opened, found = make_listeners(config), dict[int, set[str]]()
    try:
        await opened.open()
        await opened.open_sentinel(asyncio.Protocol, PendingConnections())
        await opened.open_shared(lambda: True, lambda: "id")
        for host, port, *_ in (sock.getsockname() for server in opened._listeners for sock in server.sockets):
            found.setdefault(port, set()).add(host)
    finally:
        opened.close()
    return found


@pytest.mark.skipif(not has_ipv6(), reason="needs IPv6")
@pytest.mark.parametrize("source", ["default", "host", "cluster-nodes", "bind"])
def test_every_client_port_is_opened_on_ipv6_loopback_unless_bind_is_set(source: str, tmp_path: Path) -> None:
    port, file = free_ports(4), tmp_path / "server.pem"
    issue_certificate(file)
    flags = {name: str(port + at) for at, name in enumerate(("port", "sentinel-port", "shared-port", "tls-port"))}
    flags |= {"tls-cert-file": str(file), "tls-auth-clients": "no"}
    if source != "default":
        flags[source] = f"n1=127.0.0.1:{port}" if source == "cluster-nodes" else "127.0.0.1"
    found = uvloop.run(hosts_by_port(load(environ={}, flags=flags)))
    assert list(found.values()) == [{"127.0.0.1"} if source == "bind" else {"127.0.0.1", "::1"}] * 5


@pytest.mark.skipif(not has_ipv6(), reason="needs IPv6")
def test_a_port_that_is_taken_on_ipv6_loopback_is_skipped_with_a_warning() -> None:
    config = load(environ={}, flags={"port": str(free_ports(1))})
    with socket.create_server(("::1", config.port), family=socket.AF_INET6), capture_logs() as logs:
        found = uvloop.run(hosts_by_port(config))
    assert found == {config.port: {"127.0.0.1"}, config.cluster_port: {"127.0.0.1", "::1"}}
    assert [(each["event"], each["option"]) for each in logs] == [("loopback_listener_failed", "port")]


@pytest.mark.skipif(not has_ipv6(), reason="needs IPv6")
def test_ipv6_loopback_is_left_alone_if_another_server_has_the_port_on_ipv4_loopback() -> None:
    config = load(environ={}, flags={"host": "192.0.2.1", "port": str(free_ports(1))})
    config = replace(config, bind="127.0.0.2")  # an address that this machine has
    with socket.create_server(("127.0.0.1", config.port)):
        found = uvloop.run(hosts_by_port(config))
    assert found == {config.port: {"127.0.0.2"}, config.cluster_port: {"127.0.0.2", "127.0.0.1", "::1"}}


@pytest.mark.parametrize("number", [errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.EPERM])
def test_a_machine_without_ipv6_starts_silently(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    bind = listener._bind_with_retry

    async def bind_ipv4(port: int, open_at):
        if open_at.args == ("::1",):
            raise OSError(number, "no IPv6")
        return await bind(port, open_at)

    monkeypatch.setattr(listener, "_bind_with_retry", bind_ipv4)
    with capture_logs() as logs:
        found = uvloop.run(hosts_by_port(load(environ={}, flags={"port": str(free_ports(1))})))
    assert (list(found.values()), logs) == ([{"127.0.0.1"}] * 2, [])


@pytest.mark.parametrize("flags", [{"host": "192.0.2.1"}, {"cluster-nodes": "n1=192.0.2.1:7001"}])
def test_an_address_that_no_interface_has_points_to_bind(flags: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="no interface of this machine has this address; set bind to"):
        uvloop.run(hosts_by_port(load(environ={}, flags=flags)))
