"""Many TLS handshakes at once, on a clock that advances only with their steps."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest.mock import patch

import pytest
import uvloop

from respkv.config import Live, load
from respkv.net import tls
from respkv.net.handshakes import attach
from respkv.net.pending import PendingConnections
from respkv.net.tls_steps import SLICE_S_MAX, SLICE_S_MIN, StepQueue
from respkv.node.listeners import ClientListeners
from tests.support.certificates import Authority
from tests.support.clock import LONG_S
from tests.support.cluster import free_ports
from tests.support.wire import HOST

CLIENTS = 12
STEP_S = 0.6 * SLICE_S_MIN  # the shortest time slice has room to begin two


class Client:
    """A connection whose handshake advances only when the test says so."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        sock.setblocking(False)
        self.sock = context.wrap_socket(sock, server_hostname="localhost", do_handshake_on_connect=False)
        self.is_done = False

    def advance(self) -> bool:
        with suppress(ssl.SSLWantReadError):
            self.sock.do_handshake()
            self.is_done = True
        return self.is_done


class Site(ExitStack):
    """A node's listeners, which require client certificates.

    Attributes:
        steps: the number of handshake steps in each loop iteration.
        received: what the clients have sent after their handshakes.
        other_work_s: how long the rest of each loop iteration takes.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.port = free_ports(2)
        self.pending = PendingConnections()
        self.steps: Counter[int] = Counter()
        self.received: list[bytes] = []
        self.other_work_s = self._now = 0.0
        self._iteration = 0
        authority = Authority(directory)
        certificate, key = authority.issue("node")
        flags = dict.fromkeys(("port", "tls-port"), self.port) | {"sentinel-port": self.port + 1, "cluster-port": 0}
        files = {"tls-cert-file": certificate, "tls-key-file": key, "tls-ca-cert-file": authority.file}
        self._config = load(environ={}, flags={"bind": HOST} | {k: str(v) for k, v in (flags | files).items()})
        self._dials = ssl.create_default_context(cafile=authority.file)
        self._dials.load_cert_chain(certificate, key)

    async def open(self) -> None:
        site, loop = self, asyncio.get_running_loop()

        class CountedSteps(ssl.SSLObject):
            def do_handshake(self) -> None:
                site.steps[site._iteration] += 1
                site._now += STEP_S
                super().do_handshake()

        class Receiver(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                site.pending.discard(self)
                site.callback(transport.abort)

            def data_received(self, data: bytes) -> None:
                site.received.append(data)

        context = tls.for_clients(self._config)
        context.sslobject_class = CountedSteps
        listeners = ClientListeners(loop, Live(self._config), lambda _: Receiver(), self.pending, lambda: self._now)
        listeners.use_tls(context)
        self.callback(listeners.close)
        await listeners.open()
        await listeners.open_sentinel(Receiver, PendingConnections())

    def dial(self, port: int) -> Client:
        client = Client(socket.create_connection((HOST, port), LONG_S), self._dials)
        self.enter_context(client.sock)
        return client

    async def connect(self, count: int = CLIENTS) -> list[Client]:
        """Returns clients that have been accepted, and have sent nothing."""
        clients, total = [self.dial(self.port) for _ in range(count)], len(self.pending) + count
        await self.run_until(lambda: len(self.pending) == total)
        await self.run(5)
        return clients

    async def run(self, iterations: int) -> None:
        for _ in range(iterations):
            await asyncio.sleep(0)
            self._iteration += 1
            self._now += self.other_work_s

    async def run_until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(LONG_S):
            while not condition():
                await self.run(1)

    async def finish(self, clients: list[Client]) -> list[int]:
        """Completes the handshakes of `clients`, and returns their positions in the order of completion."""
        order: dict[int, None] = {}

        def are_done() -> bool:
            order.update((at, None) for at, client in enumerate(clients) if client.advance())
            return len(order) == len(clients)

        await self.run_until(are_done)
        return list(order)


def on_site(scenario):
    """Turns a coroutine function that takes an open `Site` into a test."""

    def test(tmp_path: Path) -> None:
        async def run() -> None:
            with Site(tmp_path) as site:
                await site.open()
                await scenario(site)
            await site.run(5)

        uvloop.run(run())

    return test


async def greet(site: Site, clients: list[Client]) -> None:
    for client in clients:
        client.advance()
    await site.run_until(site.steps.total)


@on_site
async def test_simultaneous_hellos_and_certificates_are_spread_over_loop_iterations(site: Site) -> None:
    clients = await site.connect()
    await greet(site, clients)
    await site.run_until(lambda: site.steps.total() == CLIENTS)
    await site.finish(clients)
    await site.run_until(lambda: not site.pending)
    assert site.steps.total() >= 2 * CLIENTS
    assert max(site.steps.values()) == 2


@on_site
async def test_handshakes_get_a_longer_but_limited_time_slice_on_a_busy_node(site: Site) -> None:
    site.other_work_s = 10 * SLICE_S_MAX
    await site.finish(await site.connect(2 * CLIENTS))
    assert max(site.steps.values()) == pytest.approx(SLICE_S_MAX / STEP_S, abs=1)


@on_site
async def test_silent_and_stalled_clients_delay_no_handshake(site: Site) -> None:
    await site.connect()
    await greet(site, await site.connect())
    await site.finish(await site.connect(1))
    await site.run_until(lambda: len(site.pending) == 2 * CLIENTS)


@on_site
async def test_hellos_are_answered_newest_first_only_while_clients_give_up(site: Site) -> None:
    clients = await site.connect()
    for client in clients:
        client.advance()
    for client in clients[:4]:
        client.sock.close()
    order = await site.finish(clients[4:])
    assert order[0] in {6, 7}
    assert order[-1] in {0, 1}
    await site.run_until(lambda: not site.pending)
    assert site.steps.total() == 2 * len(order)  # none for the departed clients
    assert await site.finish(await site.connect()) == list(range(CLIENTS))


@on_site
async def test_the_sentinel_port_does_not_wait_for_the_client_ports(site: Site) -> None:
    clients = await site.connect(3 * CLIENTS)
    await greet(site, clients)
    await site.finish([site.dial(site.port + 1)])
    assert site.steps.total() < len(clients)


@on_site
async def test_a_client_that_sends_a_command_and_closes_while_it_is_queued_is_served(site: Site) -> None:
    clients = await site.connect()
    await greet(site, clients)
    await site.run_until(lambda: site.steps.total() == CLIENTS)
    await site.finish(clients)
    for client in clients:
        client.sock.send(b"PING")
        client.sock.shutdown(socket.SHUT_WR)
    await site.run_until(lambda: site.received == [b"PING"] * CLIENTS)


@on_site
async def test_the_time_limit_of_a_handshake_runs_only_while_it_waits_for_the_client(site: Site) -> None:
    deadlines = []

    def timeout(delay_s: float) -> asyncio.Timeout:
        deadlines.append(asyncio.timeouts.timeout(delay_s))
        return deadlines[-1]

    with patch.object(asyncio, "timeout", timeout):
        clients = await site.connect()
    deadlines = deadlines[-CLIENTS:]
    await greet(site, clients)
    assert [deadline.when() for deadline in deadlines].count(None) == CLIENTS - site.steps.total() > 0
    await site.run_until(lambda: site.steps.total() == CLIENTS)
    assert all(deadline.when() for deadline in deadlines)


def test_a_handshake_that_is_cancelled_at_any_point_does_not_stop_the_queue(tmp_path: Path) -> None:
    """A listener cancels one when it closes, and when a new connection displaces it."""
    site, errors = Site(tmp_path), []
    context, steps = tls.for_clients(site._config), StepQueue(lambda: 0.0)

    def begin(listener: socket.socket) -> tuple[Client, asyncio.Task[None]]:
        client = Client(socket.create_connection(listener.getsockname()), site._dials)
        site.callback(client.sock.close)
        client.advance()
        return client, asyncio.create_task(attach(asyncio.Protocol(), listener.accept()[0], context, LONG_S, steps))

    async def run(listener: socket.socket) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _loop, error: errors.append(error))
        for iterations in range(1, 8):
            _, task = begin(listener)
            for _ in range(iterations):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        client, task = begin(listener)
        while not (task.done() or errors):
            client.advance()
            await asyncio.sleep(0)
        assert errors == []
        await task

    with site, socket.create_server((HOST, 0)) as listener:
        uvloop.run(run(listener))
