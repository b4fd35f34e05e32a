"""What a new connection gets while `maxclients` is reached."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.net.pending import PENDING_MIN
from respkv.server.clients.capacity import AUTH_GRACE_S
from tests.sim.cluster import Sim
from tests.support.wire import Wire

REFUSED = b"-ERR max number of clients reached\r\n"


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, requirepass="secret", sentinel_port=26379, sentinel_password="secret") as sim:
        yield sim


def logged_in(sim: Sim, *, sentinel: bool = False) -> Wire:
    wire = sim.connect("a", sentinel=sentinel)
    assert wire("AUTH secret") == b"OK"
    return wire


def limit_to(sim: Sim, count: int) -> Wire:
    admin = logged_in(sim)
    assert admin(f"CONFIG SET maxclients {count}") == b"OK"
    return admin


@pytest.mark.parametrize(
    ("sent", "start", "end"),
    [
        (b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1 200", b"ok\n"),
        (b"GET /readyz HTTP/1.0\r\n\r\n", b"HTTP/1.1 503", b"max number of clients reached\n"),
        (b"GET /readyz?balance HTTP/1.0\r\n\r\n", b"HTTP/1.1 404", b"max number of clients reached\n"),
        (b"AUTH secret\r\nSET key value\r\n", REFUSED, REFUSED),
    ],
)
def test_a_probe_is_answered_and_a_command_is_not(sim: Sim, sent: bytes, start: bytes, end: bytes) -> None:
    admin, other = limit_to(sim, 1), sim.connect("a")
    other.socket.sendall(sent)
    reply = other.rest()
    assert reply.startswith(start)
    assert reply.endswith(end)
    assert admin("GET key") is None


def test_all_silent_connections_get_the_error_and_only_a_few_wait_for_it(sim: Sim) -> None:
    limit_to(sim, 1)
    others = [sim.connect("a") for _ in range(3 * PENDING_MIN)]
    sim.run(0.01)
    assert sum(not other.socket.is_closed for other in others) == PENDING_MIN
    assert {other.rest() for other in others} == {REFUSED}
    sim.run(0.01)
    assert not sim["a"].server.clients.capacity.pending


@pytest.mark.parametrize("sentinel", [False, True])
def test_a_client_replaces_the_oldest_connection_that_has_not_authenticated_in_time(sim: Sim, sentinel: bool) -> None:
    admin = limit_to(sim, 3)
    first = logged_in(sim, sentinel=True) if sentinel else admin
    silent = [sim.connect("a", sentinel=sentinel) for _ in range(2)]
    assert sim.connect("a", sentinel=sentinel).rest() == REFUSED
    sim.run(AUTH_GRACE_S)
    second = logged_in(sim, sentinel=sentinel)
    assert silent[0].rest() == b""
    assert silent[1]("AUTH secret") == b"OK"
    sim.run(AUTH_GRACE_S)
    assert sim.connect("a", sentinel=sentinel).rest() == REFUSED
    assert [each("PING") for each in (first, second, silent[1])] == [b"PONG"] * 3


def test_sentinel_clients_give_up_their_descriptors_too(sim: Sim) -> None:
    clients = [logged_in(sim, sentinel=True) for _ in range(3)]
    limit_to(sim, 1)
    sim["a"].server.close_surplus()
    assert [client.socket.is_closed for client in clients] == [True, True, False]
