"""CLUSTER SLOTS, SHARDS and NODES and MOVED errors describe nodes in the same format as a real Redis Cluster."""

from __future__ import annotations

import re
import shutil
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import hiredis
import pytest
import trustme

from tests.support.cluster import STABLE_LEADERS, TestCluster, free_ports, running_cluster, running_redis, wait_until
from tests.support.wire import Wire

HOST = "127.0.0.1"

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")


class Ports(NamedTuple):
    """The ports of one node."""

    plain: int
    tls: int


Pair = tuple[Ports, Ports]
"""A leader that announces the name one.test, and a node that follows it."""


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a CA certificate and the certificate that it signed for all nodes."""
    directory, ca = tmp_path_factory.mktemp("authority"), trustme.CA()
    issued = ca.issue_cert("localhost", HOST)
    ca.cert_pem.write_to_path(directory / "ca")
    issued.cert_chain_pems[0].write_to_path(directory / "cert")
    issued.private_key_pem.write_to_path(directory / "key")
    return directory


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory, authority: Path) -> Iterator[Pair]:
    """A Redis Cluster of one master and one replica."""
    with ExitStack() as stack:
        ports = []
        for name in ("master", "replica"):
            tls = free_ports(1)
            plain = stack.enter_context(running_redis(
                tmp_path_factory.mktemp(name), "--cluster-enabled", "yes", "--cluster-node-timeout", "1000",
                "--tls-port", str(tls), "--cluster-port", str(tls + 10_000), "--tls-cluster", "yes",
                "--repl-ping-replica-period", "1",  # a replica is listed once its offset is above 0
                "--tls-replication", "yes", "--tls-auth-clients", "no", "--tls-cert-file", str(authority / "cert"),
                "--tls-key-file", str(authority / "key"), "--tls-ca-cert-file", str(authority / "ca"),
            ))  # fmt: skip
            ports.append(Ports(plain, tls))
        with Wire(ports[0].plain) as master, Wire(ports[1].plain) as replica:
            master("CONFIG SET cluster-announce-hostname one.test")
            master("CLUSTER ADDSLOTSRANGE 0 16383")
            replica(f"CLUSTER MEET {HOST} {ports[0].tls} {ports[0].tls + 10_000}")
            known = bytes(master("CLUSTER MYID"))  # type: ignore[call-overload]
            wait_until(lambda: replica([b"CLUSTER", b"REPLICATE", known]) == b"OK", "the replica knows its master")
            wait_until(lambda: len(first_row(master)) == 4, "the replica has caught up")
            wait_until(lambda: b"one.test" in bytes(replica("CLUSTER NODES")), "the name is known")  # type: ignore[call-overload]
            for wire in (master, replica):  # the short timeout sped up gossip, but would make a slow node fail
                wire("CONFIG SET cluster-node-timeout 3600000")
            for wire in (master, replica):
                wait_until(lambda wire=wire: b"cluster_state:ok" in wire("CLUSTER INFO"), "the cluster is up")
            wait_until(lambda: b"fail" not in master("CLUSTER NODES"), "the replica is online")
        yield ports[0], ports[1]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, authority: Path) -> Iterator[TestCluster]:
    """Three nodes with one shard."""
    files = {"TLS_CERT_FILE": "cert", "TLS_KEY_FILE": "key", "TLS_CA_CERT_FILE": "ca"}
    options = (
        {name: str(authority / file) for name, file in files.items()} | {"TLS_AUTH_CLIENTS": "no"} | STABLE_LEADERS
    )
    with running_cluster(tmp_path_factory.mktemp("respkv"), shards=1, start=False, **options) as cluster:
        for node in cluster.nodes:
            node.options["TLS_CLUSTER_PORT"] = str(node.cluster_port + 500)
        cluster.start()
        cluster.wait_preferred_leaders()
        yield cluster


@pytest.fixture(scope="module")
def ours(cluster: TestCluster) -> Pair:
    leader = cluster.leader(0)
    follower = cluster.followers(0)[0]
    leader.call("CONFIG", "SET", "cluster-announce-hostname", "one.test")
    wait_until(lambda: b"one.test" in follower.call("CLUSTER", "NODES"), "the name is known")
    return (
        Ports(leader.cluster_port, leader.cluster_port + 500),
        Ports(follower.cluster_port, follower.cluster_port + 500),
    )


def first_row(wire: Wire) -> Any:
    return wire("CLUSTER SLOTS")[0]  # type: ignore[index]


def pairs(reply: Any) -> dict[bytes, Any]:
    """Converts a map reply of either protocol to a dict."""
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


def form(reply: Any, ports: Pair) -> Any:
    """Strips the values that differ between clusters from a reply."""
    if isinstance(reply, list):
        return [form(item, ports) for item in reply]
    if isinstance(reply, dict):
        return [(name, "(offset)" if name == b"replication-offset" else form(reply[name], ports)) for name in reply]
    if isinstance(reply, int):
        return next((f"{who} {kind}" for who, each in zip(("leader", "follower"), ports, strict=True)
                     for kind, port in each._asdict().items() if port == reply), reply)  # fmt: skip
    return "(id)" if isinstance(reply, bytes) and re.fullmatch(rb"[0-9a-f]{40}", reply) else reply


@contextmanager
def connected(ports: Ports, authority: Path | None, protocol: int) -> Iterator[Wire]:
    """Opens a connection, over TLS if `authority` is given."""
    with Wire(ports.plain if authority is None else ports.tls) as wire:
        if authority is not None:
            context = ssl.create_default_context(cafile=authority / "ca")
            wire.socket = context.wrap_socket(wire.socket, server_hostname=HOST)
        wire(f"HELLO {protocol}")
        yield wire


def map_replies(ports: Pair, kind: str, protocol: int, authority: Path | None) -> list[Any]:
    """Returns the CLUSTER SLOTS and SHARDS entries of leader and follower, and the follower's redirection."""
    with connected(ports[0], authority, protocol) as leader, connected(ports[1], authority, protocol) as follower:
        for wire in (leader, follower):
            assert wire(f"CONFIG SET cluster-preferred-endpoint-type {kind}") == b"OK"
        row, moved = first_row(leader), follower("GET a")
        shard = pairs(leader("CLUSTER SHARDS")[0])  # type: ignore[index]
        leader("CONFIG SET cluster-preferred-endpoint-type ip")
        follower("CONFIG SET cluster-preferred-endpoint-type ip")
    followers = [node for node in row[3:] if node[1] in ports[1]]
    nodes = [pairs(node) for node in shard[b"nodes"]]
    nodes = [node for each in ports for node in nodes if node[b"port"] == each.plain]
    assert isinstance(moved, hiredis.ReplyError)
    address, _, port = str(moved).rpartition(":")
    return form([row[2], followers, list(shard), nodes, address, int(port)], ports)  # type: ignore[no-any-return]


@pytest.mark.sample(4)
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("kind", ["ip", "hostname", "unknown-endpoint"])
def test_endpoints_are_reported_as_in_redis(
    original: Pair, ours: Pair, authority: Path, kind: str, protocol: int, secure: bool
) -> None:
    theirs = map_replies(original, kind, protocol, authority if secure else None)
    assert map_replies(ours, kind, protocol, authority if secure else None) == theirs


def test_a_failed_replica_is_reported_as_in_redis(cluster: TestCluster) -> None:
    """As in Redis Cluster, it is `fail` in SHARDS, flagged and disconnected in NODES, and absent from SLOTS."""
    leader, gone = cluster.leader(0), cluster.followers(0)[0]
    gone.kill()
    try:
        with Wire(leader.cluster_port) as wire:
            wait_until(lambda: b"slave,fail " in wire.raw("CLUSTER NODES"), "the replica has failed")
            assert len(first_row(wire)) == 4
            nodes = map(pairs, pairs(wire("CLUSTER SHARDS")[0])[b"nodes"])  # type: ignore[index]
            health = {node[b"port"]: node[b"health"] for node in nodes}
            assert health.pop(gone.cluster_port) == b"fail"
            assert set(health.values()) == {b"online"}
    finally:
        gone.start()
        cluster.wait_ready()
