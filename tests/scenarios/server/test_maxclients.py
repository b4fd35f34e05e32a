"""What a new connection gets while `maxclients` is reached."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from respkv.admin.client_name import RESERVE_CLAIM
from respkv.net.pending import PENDING_MIN, RESERVED_CLIENTS
from respkv.server.clients.capacity import AUTH_GRACE_S
from tests.sim.cluster import Sim
from tests.support.replies import info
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
    others = [sim.connect("a") for _ in range(3 * PENDING_MIN + RESERVED_CLIENTS)]
    sim.run(0.01)
    assert sum(not other.socket.is_closed for other in others) == PENDING_MIN + RESERVED_CLIENTS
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


def tool(sim: Sim, login: str | None = "secret", node: str = "a") -> Wire:
    wire = sim.connect(node)
    wire.socket.sendall(RESERVE_CLAIM)
    sim.run(0.01)
    if login is not None:
        assert wire(f"AUTH {login}") == b"OK"
    return wire


def test_tools_get_the_reserve_and_other_clients_do_not(sim: Sim) -> None:
    admin = limit_to(sim, 1)
    tools = [tool(sim) for _ in range(RESERVED_CLIENTS - 1)]
    other = sim.connect("a")
    other.socket.sendall(b"AUTH secret\r\n")
    assert other.rest() == REFUSED
    tools.append(tool(sim))
    assert tool(sim, None).rest() == REFUSED
    sim["a"].server.close_surplus()
    assert [each("PING") for each in (admin, *tools)] == [b"PONG"] * (RESERVED_CLIENTS + 1)
    assert info(admin, "stats")["rejected_connections"] == "2"
    tools.pop()("QUIT")
    sim.run(0.01)
    assert tool(sim)("SET key value") == b"OK"


def test_a_tool_neither_skips_the_login_nor_takes_the_place_of_a_client(sim: Sim) -> None:
    first = limit_to(sim, 1)
    wire = tool(sim, None)
    assert str(wire("GET key")).startswith("NOAUTH")
    first("QUIT")
    sim.run(0.01)
    assert logged_in(sim)("PING") == b"PONG"


def test_a_tool_gets_in_after_the_limit_was_lowered_far_below_the_number_of_clients(sim: Sim) -> None:
    clients = [logged_in(sim) for _ in range(2 * RESERVED_CLIENTS)]
    clients[0]("CONFIG SET maxclients 1")
    assert tool(sim)("CONFIG SET maxclients 100") == b"OK"


@pytest.mark.parametrize("login", [None, "app password"])
def test_a_full_reserve_gives_up_a_connection_that_is_not_an_administrators(sim: Sim, login: str | None) -> None:
    limit_to(sim, 1)("ACL SETUSER app on >password +@all -@dangerous ~*")
    first = tool(sim)
    others = [tool(sim, login) for _ in range(RESERVED_CLIENTS - 1)]
    assert [tool(sim)("PING"), first("PING")] == [b"PONG"] * 2
    assert [other.socket.is_closed for other in others[:2]] == [True, False]


def test_a_relayed_query_gets_the_reserve() -> None:
    with Sim(nodes=3) as sim:
        client = sim.connect("b")
        assert client("CONFIG SET maxclients 1") == b"OK"
        assert b"reserved_clients:1" in sim.connect("a")("CLUSTER RELAY b INFO respkv")


def test_rejected_clients_displace_each_other_and_not_a_handshake(sim: Sim) -> None:
    limit_to(sim, 1)
    cancel = Mock()
    sim["a"].server.clients.capacity.pending.add("handshake", cancel)
    assert {other.rest() for other in [sim.connect("a") for _ in range(3 * RESERVED_CLIENTS)]} == {REFUSED}
    cancel.assert_not_called()
