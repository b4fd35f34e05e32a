"""Runs conf/haproxy.cfg in front of real nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.support.certificates import Authority
from tests.support.cluster import free_ports, running_cluster, wait_until
from tests.support.haproxy import running_haproxy
from tests.support.wire import Wire

pytestmark = pytest.mark.campaign

PASSWORD = "hunter2"
NO_RETURN = Tunables(placement_backoff_s=3600)  # a FAILOVER is not undone


def test_haproxy_routes_to_password_protected_nodes_and_drops_a_partitioned_one(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path / "pair", nodes=2, shards=2, REQUIREPASS=PASSWORD) as pair,
        running_cluster(tmp_path / "single", nodes=1, shards=1, REQUIREPASS=PASSWORD) as other,
    ):
        (cut, partner), [healthy] = pair.nodes, other.nodes
        with running_haproxy(tmp_path, [cut.port, healthy.port, healthy.port], password=PASSWORD) as proxy:
            proxy.wait_for_targets(cut, healthy)
            partner.kill()
            proxy.wait_for_targets(healthy)
            partner.start()
            proxy.wait_for_targets(cut, healthy)


def test_a_connection_outlasts_its_nodes_leadership_but_not_its_readiness(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path / "data", shards=1, tunables=NO_RETURN) as cluster,
        running_haproxy(tmp_path, cluster.ports) as proxy,
    ):
        first, second, third = cluster.nodes
        proxy.wait_for_targets(first)
        with Wire(proxy.port) as wire:
            assert wire("INCR k") == 1
            cluster.transfer_leadership(second)
            proxy.wait_for_targets(second)
            assert wire("INCR k") == 2
            second.kill()
            third.kill()
            assert wire.rest() == b""


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_a_new_connection_succeeds_right_after_the_leader_has_ended(tmp_path: Path, end: str) -> None:
    with running_cluster(tmp_path / "data", shards=1) as cluster, running_haproxy(tmp_path, cluster.ports) as proxy:
        first = cluster.nodes[0]
        proxy.wait_for_targets(first)
        getattr(first, end)()
        assert first.port not in proxy.targets()
        proxy.wait_for_targets(cluster.leader(0))


def test_followers_take_the_clients_of_an_unreachable_leader_while_they_are_ready(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "data", shards=1) as cluster:
        cluster.wait_preferred_leaders()
        _, second, third = cluster.nodes
        with running_haproxy(tmp_path, [free_ports(1), second.port, third.port]) as proxy:
            wait_until(lambda: "Running on backup" in proxy.log.read_text(), "HAProxy falls back")
            proxy.wait_for_targets(second, third)
            with Wire(proxy.port) as wire:
                assert wire("INCR k") == 1
                second.freeze()
                third.freeze()
                assert wire.rest() == b""
                second.thaw()
                third.thaw()


def test_a_leader_at_maxclients_keeps_its_clients(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "data", shards=1) as cluster, running_haproxy(tmp_path, cluster.ports) as proxy:
        first, *followers = cluster.nodes
        proxy.wait_for_targets(first)
        with Wire(proxy.port) as wire:
            assert wire("CONFIG SET maxclients 1") == b"OK"
            wait_until(lambda: "ready/n1 is DOWN" in proxy.log.read_text(), "the leader counts as full")
            proxy.wait_for_targets(*followers)
            assert wire("CONFIG SET maxclients 100") == b"OK"
        proxy.wait_for_targets(first)


@pytest.mark.parametrize("checked", ["TLS port", "metrics port"])
def test_tls_clients_reach_the_leader(tmp_path: Path, checked: str) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.issue("node")
    options = {"TLS_CERT_FILE": str(certificate), "TLS_KEY_FILE": str(key)}
    options["TLS_CA_CERT_FILE"] = str(authority.file)
    client = tmp_path / "both.pem"
    client.write_text("".join(file.read_text() for file in authority.issue("client")))
    tls = {"ssl": True, "ssl_ca_certs": str(authority.file), "ssl_certfile": str(client)}
    with running_cluster(tmp_path / "data", shards=1, start=False, **options) as cluster:
        ports = [free_ports(2) for _ in cluster.nodes]
        for node, port in zip(cluster.nodes, ports, strict=True):
            node.options |= {"TLS_PORT": str(port), "METRICS_PORT": str(port + 1)}
        cluster.start()
        edits = {"    default-server": f"    default-server check-ssl ca-file {authority.file} crt {client}"}
        if checked == "metrics port":
            edits = {f":{port} check": f":{port} check port {port + 1}" for port in ports}
        with running_haproxy(tmp_path, ports, edits, **tls) as proxy:
            proxy.wait_for_targets(cluster.nodes[0])
