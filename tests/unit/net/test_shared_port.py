"""The shared port: who may listen on it, and when a node opens it."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trustme
import uvloop

from respkv.config import ConfigError, Live, load
from respkv.net import tls
from respkv.net.pending import PendingConnections
from respkv.net.shared_port import SharedPort
from respkv.node.listeners import ClientListeners
from respkv.system import platform
from tests.support.cluster import free_ports

HOST = "127.0.0.1"


def open_shared(stack: ExitStack, port: int, cluster: str, host: str = HOST) -> None:
    uvloop.run(stack.enter_context(closing(SharedPort())).open([host], port, 8, cluster))


def test_processes_of_one_cluster_share_the_port_and_another_cluster_is_refused() -> None:
    port = free_ports(1)
    with ExitStack() as stack:
        open_shared(stack, port, "ours")
        open_shared(stack, port, "ours")
        with pytest.raises(ConfigError, match=f"another cluster or program listens on port {port}"):
            open_shared(stack, port, "theirs")
        assert len(platform.tcp_listeners(port)) == 2
        open_shared(stack, port, "theirs", host="127.0.0.2")
    with ExitStack() as stack:
        open_shared(stack, port, "theirs")


@pytest.mark.parametrize("reuse_port", [False, True])
@pytest.mark.parametrize("host", [HOST, ""])
def test_a_port_of_another_program_is_refused(host: str, reuse_port: bool) -> None:
    port = free_ports(1)
    with ExitStack() as stack, socket.create_server((host, port), reuse_port=reuse_port):
        with pytest.raises(ConfigError, match="shared-port: "):
            open_shared(stack, port, "ours")
        assert len(platform.tcp_listeners(port)) == 1


def make_listeners(port: int, **flags: str) -> ClientListeners:
    config = load(environ={}, flags={"shared-port": str(port)} | {k.replace("_", "-"): v for k, v in flags.items()})
    return ClientListeners(
        asyncio.get_running_loop(), Live(config), lambda _: asyncio.Protocol(), PendingConnections(), time.monotonic
    )


def test_the_port_opens_only_when_the_node_is_ready() -> None:
    port = free_ports(1)
    listeners_per_poll = []

    def is_ready() -> bool:
        listeners_per_poll.append(len(platform.tcp_listeners(port)))
        return len(listeners_per_poll) == 3

    async def scenario() -> None:
        with closing(make_listeners(port)) as listeners:
            await listeners.open_shared(is_ready, lambda: "ours")
            assert listeners_per_poll == [0, 0, 0]
            assert len(platform.tcp_listeners(port)) in (1, 2)  # also on ::1, if the machine has it

    uvloop.run(scenario())
    assert not platform.tcp_listeners(port)


def test_a_node_that_stops_before_it_is_ready_never_opens_the_port() -> None:
    async def scenario() -> None:
        listeners = make_listeners(free_ports(1))
        opening = asyncio.create_task(listeners.open_shared(lambda: False, lambda: "ours"))
        await asyncio.sleep(0)
        listeners.close()
        with pytest.raises(asyncio.CancelledError):
            await opening

    uvloop.run(scenario())


def test_the_port_uses_tls_and_renewed_certificates_if_the_node_has_a_tls_port(tmp_path: Path) -> None:
    port, file = free_ports(1), tmp_path / "server.pem"
    flags = {"tls_port": "6379", "tls_cert_file": str(file), "tls_auth_clients": "no"}
    config = load(environ={}, flags={k.replace("_", "-"): v for k, v in flags.items()})

    def issue() -> str:
        issued = trustme.CA().issue_cert("localhost")
        issued.private_key_and_cert_chain_pem.write_to_path(file)
        return issued.cert_chain_pems[0].bytes().decode()

    async def scenario() -> None:
        with closing(make_listeners(port, **flags)) as listeners, closing(SharedPort()) as sibling:
            first = issue()
            listeners.use_tls(tls.for_clients(config))
            await listeners.open_shared(lambda: True, lambda: "ours")
            assert await asyncio.to_thread(ssl.get_server_certificate, (HOST, port)) == first
            second = issue()
            listeners.use_tls(tls.for_clients(config))
            assert await asyncio.to_thread(ssl.get_server_certificate, (HOST, port)) == second
            await sibling.open([HOST], port, 8, "ours")  # the renewed listener is still registered

    uvloop.run(scenario())
