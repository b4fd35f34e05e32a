"""Where a node tells its clients to go, by the way in which they came."""

from __future__ import annotations

from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.cluster.topology import Topology
from respkv.config import load
from respkv.server.clients.sockets import address_of
from respkv.server.host.endpoints import ANNOUNCE, Endpoints
from respkv.server.session.session import Session

TWO = {"cluster-nodes": "n1=10.0.0.1:7000,n2=10.0.0.2:7000", "cluster-secret": "s"}
TWO_HERE = {"cluster-nodes": "n1=127.0.0.1:7000,n2=127.0.0.1:7001", "cluster-secret": "s"}


def client(reached: str, *, tls: bool = False) -> Session:
    """One that has connected to the address `reached` of node n1; a path is the Unix socket."""
    session = Session(cluster_view=True, user=MagicMock(), authenticated=True)
    session.is_unix, session.is_tls = reached.startswith("/"), tls
    session.local_address = address_of(reached if session.is_unix else (reached, 8000))
    return session


def endpoints(**flags: str) -> Endpoints:
    """Those of node n1."""
    config = load(environ={}, flags={"port": "7000"} | {name.replace("_", "-"): text for name, text in flags.items()})
    found = Endpoints(Topology.from_config(config), "n1", lambda _: None)
    found.configure(config)
    return found


@pytest.mark.parametrize(
    ("bind", "reached", "told"),
    [
        ("127.0.0.1", "127.0.0.1", "127.0.0.1"),
        ("0.0.0.0", "127.0.0.1", "127.0.0.1"),
        ("0.0.0.0", "10.0.0.7", "10.0.0.7"),
        ("::", "::1", "::1"),
        ("::", "fd00::7", "fd00::7"),
        ("::", "::ffff:10.0.0.7", "10.0.0.7"),
        ("::", "::ffff:127.0.0.1", "127.0.0.1"),
        ("127.0.0.1 10.0.0.7", "10.0.0.7", "10.0.0.7"),
        ("10.0.0.7 192.168.0.7", "192.168.0.7", "192.168.0.7"),
        ("10.0.0.7 192.168.0.7", "/run/respkv.sock", "10.0.0.7"),
        ("* -::*", "fd00::7", "fd00::7"),
        ("-10.0.0.7 -192.168.0.7", "192.168.0.7", "192.168.0.7"),
        ("0.0.0.0", "/run/respkv.sock", "127.0.0.1"),
    ],
)
def test_clients_of_a_single_node_are_told_the_address_by_which_they_came(bind: str, reached: str, told: str) -> None:
    endpoint = endpoints(bind=bind).of("n1", client(reached))
    assert (endpoint.ip, endpoint.port, endpoint.preferred) == (told, 8000, told)


@pytest.mark.parametrize(
    ("nodes", "reached", "told"),
    [
        (TWO, "10.0.0.1", ["10.0.0.1", "10.0.0.2"]),
        (TWO, "127.0.0.1", ["10.0.0.1", "10.0.0.2"]),  # as all nodes say
        (TWO_HERE, "10.0.0.1", ["10.0.0.1", "10.0.0.1"]),
        (TWO_HERE, "127.0.0.1", ["127.0.0.1", "127.0.0.1"]),
        (TWO_HERE, "::1", ["::1", "::1"]),
        (TWO | {"cluster-nodes": "n1=localhost:7000,n2=localhost:7001"}, "10.0.0.1", ["10.0.0.1", "10.0.0.1"]),
        (TWO | {"cluster-nodes": "n1=localhost:7000,n2=localhost:7001"}, "127.0.0.1", ["localhost", "localhost"]),
        (TWO | {"cluster-nodes": "n1=one.test:7000,n2=127.0.0.2:7000"}, "127.0.0.1", ["one.test", "127.0.0.2"]),
    ],
)
def test_of_several_nodes_only_those_on_this_machine_are_where_the_client_came(
    nodes: dict[str, str], reached: str, told: list[str]
) -> None:
    known = endpoints(bind="0.0.0.0", **nodes)
    assert [known.of(name, client(reached)).ip for name in ("n1", "n2")] == told


def test_the_host_that_the_configuration_gives_a_single_node_is_told() -> None:
    known = endpoints(bind="0.0.0.0", cluster_nodes="n1=192.0.2.1:7000")
    assert known.of("n1", client("10.0.0.1")).ip == "192.0.2.1"


def test_what_a_node_announces_comes_before_how_the_client_came() -> None:
    known = endpoints(bind="0.0.0.0", cluster_announce_ip="192.0.2.1", cluster_announce_port="77")
    endpoint = known.of("n1", client("10.0.0.1"))
    assert (endpoint.ip, endpoint.port) == ("192.0.2.1", 77)
    others = endpoints(bind="0.0.0.0", **TWO)
    others.receive("n2", (ANNOUNCE, 0, "192.0.2.2", 78, ""))
    assert str(others.moved(5, "n2", client("10.0.0.1"))) == "MOVED 5 192.0.2.2:78"


@pytest.mark.parametrize(
    ("tls_cluster_port", "plain", "secure"),
    [("0", (8000, 8000, 0), (8000, 8000, 0)), ("8500", (8000, 8000, 8500), (8500, 8000, 8500)),
     ("8000", (8000, 0, 8000), (8000, 0, 8000))],
)  # fmt: skip
def test_who_speaks_tls_is_told_the_port_of_tls_in_both_views(
    tls_cluster_port: str, plain: tuple[int, ...], secure: tuple[int, ...]
) -> None:
    files: dict[str, Any] = {"tls_cert_file": "c", "tls_key_file": "k", "tls_ca_cert_file": "a"}
    known = endpoints(tls_port="7001", tls_cluster_port=tls_cluster_port, **files)
    for speaks_tls, ports in ((False, plain), (True, secure)):
        found = known.of("n1", client("127.0.0.1", tls=speaks_tls))
        assert (found.port, found.plain_port, found.tls_port) == ports
