"""The tools where the nodes' announced addresses are unreachable, or where only the address in --url is reachable."""

from __future__ import annotations

import io
import socket
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from respkv.admin import client, overview
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.client import Address, ClientError
from respkv.admin.overview import Watcher, gather, own_address
from respkv.admin.sample import sample_cluster
from respkv.admin.summary import Summary, check
from respkv.admin.transfer.export import snapshots
from respkv.admin.transfer.export.exporting import write_export
from respkv.admin.transfer.pipeline import Pipeline
from respkv.admin.transfer.source import slot_owners
from respkv.admin.transfer.target.connection import nodes_of
from respkv.cli.backup import run_forget
from respkv.shard.protocol.backup import EXPORT_RIGHTS
from tests.support.archiving import archiving
from tests.support.cluster import TestCluster, free_ports, wait_until
from tests.support.running import stable_cluster

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"
DATA = {f"key{number}".encode(): b"value" for number in range(20)}
Open = Callable[..., list[int]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Each node leads the only replica of a shard, and announces a port that is closed."""
    with stable_cluster(tmp_path_factory.mktemp("nat"), nodes=2, shards=2, replicas=1) as cluster:
        for node in cluster.nodes:
            node.call("CONFIG", "SET", "cluster-announce-port", str(free_ports(1)))
        cluster["n1"].call("MSET", *(word for pair in DATA.items() for word in pair))
        yield cluster


@pytest.fixture
def only_open(monkeypatch: pytest.MonkeyPatch) -> Open:
    """Returns a function that maps outside ports to real ones, closes all others, and returns the refused ports."""
    connect = client.connect
    monkeypatch.setattr(overview, "_bypassed", {})

    def install(mapping: dict[int, int]) -> list[int]:
        refused = []

        def through_nat(address: Address, _timeout_s: float) -> socket.socket:
            if address.port not in mapping:
                refused.append(address.port)
                raise ConnectionRefusedError("closed")
            return connect(replace(address, port=mapping[address.port]), 60)

        monkeypatch.setattr(client, "connect", through_nat)
        return refused

    return install


@pytest.fixture
def url(cluster: TestCluster, only_open: Open) -> Address:
    only_open({1: cluster["n1"].port})
    return Address(HOST, 1)


def status(address: Address) -> Summary:
    return check(partial(gather, address))[1]


def export(address: Address) -> int:
    return write_export(address, io.BytesIO(), lambda *_: None, pytest.fail, with_users=not address.user)


def test_the_addresses_of_the_cluster_map_are_tried_before_a_relay(cluster: TestCluster) -> None:
    first = Address(HOST, cluster["n1"].port)
    assert [own_address(node, first) for node in gather(first)] == [Address(HOST, port) for port in cluster.ports]
    assert [each.port for each in nodes_of(first)] == cluster.ports
    assert export(first) == len(DATA)


def test_status_and_top_have_the_reports_of_all_nodes(url: Address) -> None:
    summary = status(url)
    assert (summary.healthy, [node.state for node in summary.nodes]) == (True, ["up", "up"])
    assert sum(shard.keys for shard in summary.shards) == len(DATA)
    assert any("the report of n2 was relayed" in warning for warning in summary.warnings)
    watcher = Watcher(url)
    assert all(node["memory"] for _ in range(2) for node in sample_cluster(watcher)["nodes"])


def test_export_backup_and_import_need_only_the_url(url: Address, tmp_path: Path) -> None:
    assert export(url) == len(DATA)
    with archiving(DirectoryDestination(tmp_path, creates=True), url) as archiver:
        with Pipeline(url) as server:
            server.checked([("SET", key, "later") for key in DATA])
        archiver.assert_holds(dict.fromkeys(DATA, b"later"))
    assert run_forget(str(url)) == 0
    assert nodes_of(url) == [url]


def test_an_import_does_not_write_to_another_server_at_a_node_s_inside_port(
    cluster: TestCluster, only_open: Open
) -> None:
    n1, n2 = cluster.nodes
    announced = int(n2.call("CONFIG", "GET", "cluster-announce-port")[1])
    only_open({1: n1.port, announced: n2.cluster_port, n2.port: n1.port})
    assert nodes_of(Address(HOST, 1)) == [Address(HOST, 1)]


def test_tools_that_cannot_work_say_why(cluster: TestCluster, url: Address, monkeypatch: pytest.MonkeyPatch) -> None:
    with Pipeline(url) as server:
        server.call("ACL", "SETUSER", "limited", "on", ">secret", *EXPORT_RIGHTS.split())
    limited = replace(url, user="limited", password="secret")
    summary = status(limited)
    assert (summary.healthy, summary.nodes[1].state, summary.down_since) == (False, "unreachable", {})
    monkeypatch.setattr(snapshots, "_LEADER_TIMEOUT_S", 0.0)
    with pytest.raises(ClientError, match=r"n2 cannot be queried: .* cannot relay .*cluster\|relay"):
        export(limited)
    with Pipeline(url) as server:
        server.call("CONFIG", "SET", "strict-standalone", "no")  # only this port is reachable
        owners = slot_owners(url)
        server.call("CONFIG", "SET", "strict-standalone", "yes")
    with pytest.raises(ClientError, match=f"{url} announces this address"):
        Pipeline(owners[0])


def test_an_address_that_is_slow_to_fail_is_not_tried_at_every_query(
    cluster: TestCluster, only_open: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overview, "_SLOW_FAILURE_S", 0.0)
    refused, first = only_open({1: cluster["n1"].port}), Address(HOST, 1)
    for _ in range(3):
        assert [own_address(node, first).relay_to for node in gather(first)] == ["n1", "n2"]
    assert len(refused) == len(set(refused))


def test_status_fails_for_a_node_that_is_down(cluster: TestCluster, url: Address) -> None:
    cluster["n2"].kill()
    try:
        wait_until(lambda: status(url).nodes[1].state == "down", "n2 is down")
        assert not status(url).healthy
    finally:
        cluster["n2"].start()
    wait_until(lambda: status(url).healthy, "n2 has returned")
