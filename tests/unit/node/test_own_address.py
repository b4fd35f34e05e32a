"""A node whose own host name resolves to a loopback address, with a fake resolver and routing table."""

from __future__ import annotations

import asyncio
import errno
import itertools
import socket
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from respkv.cluster import map_store
from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.config import load
from respkv.config.guessable import EXAMPLE_SECRET
from respkv.fileio.disk import Disk
from respkv.net import resolver
from respkv.node import own_address
from respkv.peers.link_failures import FailureLog, connect_failure
from respkv.text.address import HostPort

OWN = "192.0.2.1"
HOSTS = {"db1": "127.0.1.1", "db2": "192.0.2.2", "alias": "127.0.0.1", "localhost": "127.0.0.1", "public": OWN}
LISTED = {"cluster-nodes": "n1=db1:7001,n2=db2:7001"}


@pytest.fixture(autouse=True)
def network(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(host: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        if host not in HOSTS:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (HOSTS[host], 0))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(resolver, "_names", {})
    monkeypatch.setattr(own_address, "_source_for", lambda address: OWN if address.startswith("192.0.2.") else None)


def start(directory: Path, flags: dict[str, str]) -> tuple[tuple[str, ...], list[str]]:
    """Returns the addresses on which the node would listen, and its warnings."""
    config = load(environ={}, flags={"dir": str(directory), "cluster-secret": "secret"} | flags)
    with capture_logs() as logs:
        config = asyncio.run(own_address.with_routed_addresses(config, 60))
    warnings = [f"{each['reason']}: {each['remedy']}" for each in logs if each["log_level"] == "warning"]
    return config.bind_addresses, warnings


@pytest.mark.parametrize(
    "flags",
    [
        LISTED,
        {"cluster-nodes": "n1=db1:7001,n2=db1:7002,n3=unknown:7001,n4=192.0.2.4:7001"},
        {"host": "db1", "join": "db2:7001"},
        {"host": "db1", "join": "unknown:1, rediss://db2:7001?cacert=ca.crt"},
    ],
)
def test_the_node_also_listens_where_its_peers_are_routed(tmp_path: Path, flags: dict[str, str]) -> None:
    assert start(tmp_path, flags) == (("db1", OWN), [])


def test_the_members_of_the_stored_map_count(tmp_path: Path) -> None:
    topology = Topology.from_config(load(environ={}, flags=LISTED | {"cluster-secret": "secret"}))
    map_store.path_in(tmp_path).parent.mkdir()
    map_store.write(tmp_path, map_store.StoredMap(map=ClusterMap.initial(topology)), Disk())
    assert start(tmp_path, {"host": "db1"}) == (("db1", OWN), [])


@pytest.mark.parametrize(
    "flags",
    [
        {},
        {"host": "db1", "cluster-secret": ""},
        {"cluster-nodes": "n1=db1:7001,n2=db1:7002,n3=alias:7003"},
        {"cluster-nodes": "n1=db1:7001,n2=public:7002"},
        {"cluster-nodes": "n1=localhost:7001,n2=db2:7001"},
        {"cluster-nodes": "n1=127.0.1.1:7001,n2=db2:7001"},
        {"cluster-nodes": "n1=public:7001,n2=db2:7001"},
    ],
)
def test_a_node_that_is_local_or_already_reachable_is_left_alone(tmp_path: Path, flags: dict[str, str]) -> None:
    addresses, warnings = start(tmp_path, flags)
    assert (len(addresses), warnings) == (1, [])


@pytest.mark.parametrize(
    "flags",
    [
        LISTED | {"bind": "db1"},
        LISTED | {"cluster-secret": EXAMPLE_SECRET},
        {"cluster-nodes": "n1=db1:7001,n2=unknown:7001"},
        {"cluster-nodes": "n1=db1:7001,n2=198.51.100.1:7001"},
        {"host": "db1"},
    ],
    ids=["bind", "example secret", "no peer resolves", "no route", "first node"],
)
def test_otherwise_the_log_has_the_cause_and_the_remedy(tmp_path: Path, flags: dict[str, str]) -> None:
    addresses, [warning] = start(tmp_path, flags)
    assert addresses == ("db1",)
    assert "db1 resolves to the loopback address 127.0.1.1" in warning
    assert "set bind" in warning


def test_a_loopback_bind_with_remote_members_is_reported(tmp_path: Path) -> None:
    addresses, [warning] = start(tmp_path, LISTED | {"bind": "127.0.0.1"})
    assert addresses == ("127.0.0.1",)
    assert "the member at 192.0.2.2 cannot reach" in warning


@pytest.mark.parametrize(
    ("host", "advice"), [("db2", "its bind includes 192.0.2.2"), ("db1", "db1 must not resolve to 127.0.1.1")]
)
def test_a_refused_dial_names_the_resolved_address(host: str, advice: str) -> None:
    asyncio.run(resolver.to_dial(host, 60))
    failures = FailureLog(itertools.count(step=10).__next__)
    with capture_logs() as logs:
        for _ in range(2):
            failures.dial_failed("n2", {HostPort(host, 1): connect_failure(OSError(errno.ECONNREFUSED, "refused"))})
    assert advice in logs[0]["remedy"]
