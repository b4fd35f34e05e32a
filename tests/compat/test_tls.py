"""Tests TLS with real clients and a test CA: client connections, peer connections and certificate renewal."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from respkv.admin.client import Address, Client, ClientError
from tests.support.certificates import Authority
from tests.support.cluster import NodeProcess, TestCluster, running_cluster, wait_until
from tests.support.running import stable_cluster

HOST = "127.0.0.1"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def other_authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """A second CA that no node trusts."""
    return Authority(tmp_path_factory.mktemp("other_authority"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[TestCluster]:
    """Three nodes that use TLS between peers and on separate client ports."""
    directory = tmp_path_factory.mktemp("tls")
    with stable_cluster(directory, start=False, TLS_CLUSTER="yes", **authority.node_options()) as cluster:
        for node in cluster.nodes:
            node.options |= {"TLS_PORT": str(node.port + 500), "TLS_CLUSTER_PORT": str(node.cluster_port + 500)}
        cluster.start()
        cluster.wait_preferred_leaders()
        yield cluster


@pytest.fixture
def node(cluster: TestCluster) -> NodeProcess:
    return cluster.nodes[0]


def secure(
    node: NodeProcess, authority: Authority, client: tuple[Path, Path] | None, port_shift: int = 500
) -> redis.Redis:
    certificate, key = client or (None, None)
    return redis.Redis(
        node.host,
        node.port + port_shift,
        ssl=True,
        ssl_ca_certs=str(authority.file),
        ssl_certfile=certificate and str(certificate),
        ssl_keyfile=key and str(key),
        socket_timeout=20,
        retry=None,
    )


def test_a_client_with_a_certificate_is_served(node: NodeProcess, authority: Authority) -> None:
    client = secure(node, authority, authority.issue("client"))
    value = "x" * 3_000_000
    assert client.set("long", value)
    assert client.get("long") == value.encode()
    with client.pipeline(transaction=False) as pipe:
        for number in range(2000):
            pipe.set(f"k{number}", number)
        for number in range(2000):
            pipe.get(f"k{number}")
        assert pipe.execute()[2000:] == [b"%d" % number for number in range(2000)]


def test_missing_or_untrusted_client_certificates_are_rejected_unless_optional(
    node: NodeProcess, authority: Authority, other_authority: Authority
) -> None:
    for certificate in (None, other_authority.issue("client")):
        with pytest.raises((redis.ConnectionError, ssl.SSLError)):
            secure(node, authority, certificate).ping()
    try:
        node.call("CONFIG", "SET", "tls-auth-clients", "optional")
        wait_until(lambda: secure(node, authority, None).ping(), "clients without a certificate are served")
        with pytest.raises((redis.ConnectionError, ssl.SSLError)):
            secure(node, authority, other_authority.issue("client")).ping()
        node.call("CONFIG", "SET", "tls-auth-clients", "no")
        wait_until(
            lambda: secure(node, authority, other_authority.issue("client")).ping(),
            "client certificates are not verified",
        )
    finally:
        node.call("CONFIG", "SET", "tls-auth-clients", "yes")


def test_the_server_presents_a_certificate_that_clients_can_verify(
    node: NodeProcess, authority: Authority, other_authority: Authority
) -> None:
    with pytest.raises(redis.ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
        secure(node, other_authority, authority.issue("client")).ping()


def test_plaintext_on_a_tls_port_is_rejected(node: NodeProcess) -> None:
    with socket.create_connection((HOST, node.port + 500), 10) as plain:
        plain.sendall(b"PING\r\n")
        assert b"PONG" not in plain.recv(100)
    assert node.answers()


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not in PATH")
def test_redis_cli_connects_over_tls(node: NodeProcess, authority: Authority) -> None:
    certificate, key = authority.issue("cli")
    command = ["redis-cli", "-h", HOST, "--tls", "--cacert", str(authority.file), "--cert", str(certificate)]
    command += ["--key", str(key)]
    shown = subprocess.run(
        [*command, "-p", str(node.port + 500), "SET", "cli", "works"], capture_output=True, text=True, timeout=20
    )
    assert shown.stdout == "OK\n", shown
    for i in range(20):  # keys on any shard: the client follows MOVED to TLS ports
        shown = subprocess.run(
            [*command, "-p", str(node.cluster_port + 500), "-c", "SET", f"cli{i}", "works"],
            capture_output=True, text=True, timeout=20,
        )  # fmt: skip
        assert shown.stdout == "OK\n", shown


def test_cluster_view_clients_get_the_ports_of_their_own_transport(
    cluster: TestCluster, node: NodeProcess, authority: Authority
) -> None:
    certificate, key = authority.issue("cluster-client")
    client = redis.RedisCluster(
        HOST, node.cluster_port + 500, ssl=True, ssl_ca_certs=str(authority.file), ssl_certfile=str(certificate),
        ssl_keyfile=str(key),
    )  # fmt: skip
    for number in range(50):
        assert client.set(f"c{number}", number)
        assert client.get(f"c{number}") == b"%d" % number
    assert {known.port for known in client.get_nodes()} == {each.cluster_port + 500 for each in cluster.nodes}
    plain = redis.RedisCluster(HOST, node.cluster_port)
    assert {known.port for known in plain.get_nodes()} == {each.cluster_port for each in cluster.nodes}


def test_certificates_are_reloaded_without_disconnecting_clients(
    node: NodeProcess, authority: Authority, other_authority: Authority
) -> None:
    """A reload is triggered by CONFIG SET, or by SIGHUP after the files changed."""
    client = secure(node, authority, authority.issue("client"))
    stays = client.connection_pool.get_connection()
    files = {name: node.call("CONFIG", "GET", name)[1] for name in ("tls-cert-file", "tls-key-file")}

    def shown() -> bytes:
        with socket.create_connection((HOST, node.port + 500), 10) as plain:
            context = ssl.create_default_context(cafile=authority.file)
            context.load_cert_chain(*authority.issue("client"))
            with context.wrap_socket(plain, server_hostname=HOST) as wrapped:
                return wrapped.getpeercert(binary_form=True) or b""

    before = shown()
    try:
        certificate, key = authority.issue("renewed")
        node.call("CONFIG", "SET", "tls-cert-file", str(certificate), "tls-key-file", str(key))
        wait_until(lambda: shown() != before, "the new certificate is shown")
        by_config = shown()
        authority.issue("renewed")
        node.signal(signal.SIGHUP)
        wait_until(lambda: shown() not in (before, by_config), "the newest certificate is shown")
        stays.send_command("PING")
        assert stays.read_response() == b"PONG"
        with pytest.raises(ClientError, match=r"CONFIG SET failed .*tls-cert-file"):
            node.call(
                "CONFIG", "SET", "tls-cert-file", str(certificate), "tls-key-file", str(other_authority.issue("x")[1])
            )
        assert shown() not in (before, by_config)
    finally:
        node.call("CONFIG", "SET", *(word for pair in files.items() for word in pair))


def test_peer_connections_use_tls(cluster: TestCluster, authority: Authority, other_authority: Authority) -> None:
    """A node with a certificate from another CA is rejected while the others serve, and rejoins with a valid one."""
    node, others = cluster.nodes[2], cluster.nodes[:2]
    peer = others[0].peer_port
    with socket.create_connection((HOST, peer), 10) as plain:
        context = ssl.create_default_context(cafile=authority.file)
        context.load_cert_chain(*authority.issue("spy"))
        with context.wrap_socket(plain, server_hostname=HOST) as wrapped:
            assert wrapped.version() in ("TLSv1.2", "TLSv1.3")
    with socket.create_connection((HOST, peer), 10) as plain:
        plain.settimeout(1)
        with pytest.raises(TimeoutError):
            plain.recv(1)  # the node sends no plaintext
    good = dict(node.options)
    node.stop()
    certificate, key = other_authority.issue("node")
    node.options |= {"TLS_CERT_FILE": str(certificate), "TLS_KEY_FILE": str(key)}
    node.start()
    wait_until(lambda: others[0].call("SET", "without", "it") == b"OK", "two of three serve")
    assert [line for line in others[0].call("CLUSTER", "NODES").splitlines() if b",fail" in line]
    node.stop()
    node.options = good
    node.start()
    cluster.wait_ready()
    assert node.call("GET", "without") == b"it"


def test_a_single_node_grows_over_tls_to_a_node_with_a_host_name(tmp_path: Path, authority: Authority) -> None:
    certificate, key = authority.issue("growing")
    files = {"TLS_CERT_FILE": str(certificate), "TLS_KEY_FILE": str(key), "TLS_CA_CERT_FILE": str(authority.file)}
    with running_cluster(tmp_path, nodes=1, shards=1, TLS_CLUSTER="yes", **files) as cluster:
        assert cluster["n1"].call("SET", "key", "value") == b"OK"
        joined = cluster.join("n2", HOST="localhost")
        wait_until(lambda: joined.call("GET", "key") == b"value", "the new node reaches the leader")


@pytest.mark.sample(1)
@pytest.mark.parametrize("in_cluster_view", [True, False])
def test_a_port_can_be_tls_only(tmp_path: Path, authority: Authority, in_cluster_view: bool) -> None:
    certificate, key = authority.issue("only")
    files = {"TLS_CERT_FILE": str(certificate), "TLS_KEY_FILE": str(key), "TLS_AUTH_CLIENTS": "no"}
    with running_cluster(tmp_path, nodes=1, shards=1, start=False, **files) as cluster:
        node = cluster.nodes[0]
        node.options["TLS_CLUSTER"] = "no"  # it has no CA
        node.options |= (
            {"TLS_CLUSTER_PORT": str(node.cluster_port)} if in_cluster_view else {"TLS_PORT": str(node.port)}
        )
        node.start()
        wait_until(secure(node, authority, None, port_shift=0).ping, "it answers over TLS")
        status = subprocess.run(
            [sys.executable, "-m", "respkv", "status", "--url", f"rediss://{HOST}:{node.port}"],
            env=os.environ | {"SSL_CERT_FILE": str(authority.file)}, capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        assert status.returncode == 0, status
        assert "leader" in status.stdout
        for port in (node.port, node.cluster_port):
            with pytest.raises(ClientError), Client(Address(HOST, port), 5.0) as plain:
                plain.call("PING")


def test_a_node_without_its_certificate_does_not_start(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1, start=False, TLS_PORT="9") as cluster:
        node = cluster.nodes[0]
        node.start()
        assert node.process is not None
        assert node.process.wait(60) == 2
        assert "tls-cert-file: is required for TLS" in node.log()
