"""The addresses that a node advertises depend on how the client connected to it."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.cluster.topology import Topology
from respkv.config import load
from respkv.config.machine import Machine
from respkv.server.clients.sockets import address_of
from respkv.server.identity.endpoints import Announce, Endpoints
from respkv.server.session.session import Session
from tests.support.peer_services import FakePeers

TWO = {"cluster-nodes": "n1=10.0.0.1:7000,n2=10.0.0.2:7000", "cluster-secret": "s"}
TWO_LOCAL = {"cluster-nodes": "n1=127.0.0.1:7000,n2=127.0.0.1:7001", "cluster-secret": "s"}


def client(local_address: str, *, tls: bool = False) -> Session:
    """Returns the session of a client that connected to n1 at `local_address`. A path means the Unix socket."""
    session = Session(cluster_view=True, user=MagicMock(), authenticated=True)
    session.is_unix, session.is_tls = local_address.startswith("/"), tls
    session.local_address = address_of(local_address if session.is_unix else (local_address, 8000))
    return session


def endpoints(**flags: str) -> Endpoints:
    """Returns the `Endpoints` of node n1 with the given options."""
    config = load(environ={}, flags={"port": "7000"} | {name.replace("_", "-"): text for name, text in flags.items()})
    found = Endpoints(Topology.from_config(config), FakePeers("n1").messenger, lambda _: None)
    found.configure(config)
    return found


@pytest.mark.parametrize(
    ("bind", "local_address", "advertised"),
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
def test_a_single_node_advertises_the_address_that_the_client_used(
    bind: str, local_address: str, advertised: str
) -> None:
    endpoint = endpoints(bind=bind).of("n1", client(local_address))
    assert (endpoint.ip, endpoint.port, endpoint.preferred) == (advertised, 8000, advertised)


@pytest.mark.parametrize(
    ("nodes", "local_address", "advertised"),
    [
        (TWO, "10.0.0.1", ["10.0.0.1", "10.0.0.2"]),
        (TWO, "127.0.0.1", ["10.0.0.1", "10.0.0.2"]),  # the same on every node
        (TWO_LOCAL, "10.0.0.1", ["10.0.0.1", "10.0.0.1"]),
        (TWO_LOCAL, "127.0.0.1", ["127.0.0.1", "127.0.0.1"]),
        (TWO_LOCAL, "::1", ["::1", "::1"]),
        (TWO | {"cluster-nodes": "n1=localhost:7000,n2=localhost:7001"}, "10.0.0.1", ["10.0.0.1", "10.0.0.1"]),
        (TWO | {"cluster-nodes": "n1=localhost:7000,n2=localhost:7001"}, "127.0.0.1", ["localhost", "localhost"]),
        (TWO | {"cluster-nodes": "n1=one.test:7000,n2=127.0.0.2:7000"}, "127.0.0.1", ["one.test", "127.0.0.2"]),
    ],
)
def test_only_nodes_on_this_machine_are_advertised_at_the_address_that_the_client_used(
    nodes: dict[str, str], local_address: str, advertised: list[str]
) -> None:
    known = endpoints(bind="0.0.0.0", **nodes)
    assert [known.of(name, client(local_address)).ip for name in ("n1", "n2")] == advertised


def test_a_single_node_advertises_its_configured_host() -> None:
    known = endpoints(bind="0.0.0.0", cluster_nodes="n1=192.0.2.1:7000")
    assert known.of("n1", client("10.0.0.1")).ip == "192.0.2.1"


def test_an_announced_address_overrides_the_address_that_the_client_used() -> None:
    known = endpoints(bind="0.0.0.0", cluster_announce_ip="192.0.2.1", cluster_announce_port="77")
    endpoint = known.of("n1", client("10.0.0.1"))
    assert (endpoint.ip, endpoint.port) == ("192.0.2.1", 77)
    others = endpoints(bind="0.0.0.0", **TWO)
    others.receive("n2", Announce(0, "192.0.2.2", 78, ""))
    assert str(others.moved(5, "n2", client("10.0.0.1"))) == "MOVED 5 192.0.2.2:78"


@pytest.mark.parametrize(
    ("tls_cluster_port", "plain", "secure"),
    [("0", (8000, 8000, 0), (8000, 8000, 0)), ("8500", (8000, 8000, 8500), (8500, 8000, 8500)),
     ("8000", (8000, 0, 8000), (8000, 0, 8000))],
)  # fmt: skip
def test_a_tls_client_is_given_the_tls_port(
    tls_cluster_port: str, plain: tuple[int, ...], secure: tuple[int, ...]
) -> None:
    files: dict[str, Any] = {"tls_cert_file": "c", "tls_key_file": "k", "tls_ca_cert_file": "a"}
    known = endpoints(tls_port="7001", tls_cluster_port=tls_cluster_port, **files)
    for uses_tls, ports in ((False, plain), (True, secure)):
        found = known.of("n1", client("127.0.0.1", tls=uses_tls))
        assert (found.port, found.plain_port, found.tls_port) == ports


@pytest.mark.parametrize("flags", [{}, TWO_LOCAL])
def test_a_client_of_the_default_ipv6_listener_is_given_the_ipv4_addresses(flags: dict[str, str]) -> None:
    assert endpoints(**flags).of("n2" if flags else "n1", client("::1")).ip == "127.0.0.1"


@pytest.mark.parametrize("option", ["cluster-announce-port", "replica-announce-port", "sentinel-announce-port"])
def test_each_process_of_a_machine_announces_its_own_ports(option: str, tmp_path: Path) -> None:
    file = tmp_path / "machine.toml"
    file.write_text(f"shared-port = 6000\n{option} = 9000\n")
    generated = Machine(file, {}).process_files([1, 2], 1 << 30)
    assert [tomllib.loads(each)[option] for each in generated.values()] == [9000, 9001]
