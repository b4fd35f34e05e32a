"""Runs the tools against a cluster with `strict-standalone`, of which they can use only the standalone ports."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.client import Address, Client, ClientError
from respkv.admin.overview import find_warnings, gather, own_address
from respkv.admin.transfer.target.connection import nodes_of
from respkv.cli import keyslot
from respkv.shard.protocol.backup import EXPORT_RIGHTS
from tests.support.archiving import ArchiverProcess, archiving, wait_restorable, write
from tests.support.certificates import Authority
from tests.support.cluster import REPLY_S, ROOT, TestCluster, free_ports, wait_until
from tests.support.running import embedded_server, stable_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Two nodes that lead one shard each. Their cluster ports need TLS, which the tools are not given."""
    tls = Authority(tmp_path_factory.mktemp("tls")).node_options()
    with stable_cluster(tmp_path_factory.mktemp("nodes"), 2, 2, start=False) as cluster:
        for node in cluster.nodes:
            node.options |= tls | {"TLS_PORT": "0", "TLS_CLUSTER": "no", "TLS_CLUSTER_PORT": str(node.cluster_port)}
            node.options["METRICS_PORT"] = str(free_ports(1))
        cluster.start()
        cluster.wait_preferred_leaders()
        yield cluster


@pytest.fixture
def first(cluster: TestCluster) -> Address:
    return Address(cluster["n1"].host, cluster["n1"].port)


def run(cluster: TestCluster, *words: str) -> str:
    done = cluster.operate(*words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_all_nodes_are_found(cluster: TestCluster, first: Address, capsys: pytest.CaptureFixture[str]) -> None:
    def dashboard_errors() -> list[str]:
        with urlopen(f"http://127.0.0.1:{cluster['n2'].options['METRICS_PORT']}/overview", timeout=REPLY_S) as page:
            return [node["error"] for node in json.load(page)["nodes"]]

    wait_until(lambda: dashboard_errors() == ["", ""], "the dashboard shows both nodes")
    wait_until(lambda: [each.port for each in nodes_of(first)] == cluster.ports, "an import can use both nodes")
    assert keyslot.run("a", str(first)) == 0
    assert "slot 15495, shard " in capsys.readouterr().out
    assert cluster["n1"].call("CLUSTER", "VERIFY", "STATUS")


def test_a_backup_needs_no_further_permission(cluster: TestCluster, first: Address, tmp_path: Path) -> None:
    cluster["n1"].call("FLUSHALL")
    cluster["n1"].call("ACL", "SETUSER", "backup", "on", ">secret", *EXPORT_RIGHTS.split())
    user = Address(first.host, first.port, "secret", "backup")
    with archiving(DirectoryDestination(tmp_path, creates=True), user) as archiver:
        archiver.assert_holds(write(cluster["n1"]))


def test_mixed_settings_work_and_are_reported(cluster: TestCluster, first: Address) -> None:
    cluster["n1"].call("CONFIG", "SET", "strict-standalone", "no")
    try:
        nodes = wait_until(lambda: (found := gather(first)) and not any(node.error for node in found) and found)
    finally:
        cluster["n1"].call("CONFIG", "SET", "strict-standalone", "yes")
    assert [own_address(node, first).port for node in nodes] == cluster.ports
    assert "strict-standalone is off only on n1," in find_warnings(nodes)[0]


@pytest.mark.campaign
def test_the_commands_that_inspect_and_copy(cluster: TestCluster, first: Address, tmp_path: Path) -> None:
    data, file = write(cluster["n1"]), str(tmp_path / "export.rdb")
    assert "cluster view" not in run(cluster, "status")
    for command in ("top --once", "verify", "change status"):
        assert "n2" in run(cluster, *command.split())
    for command in ("health", "config set strict-standalone yes --rewrite", "config get port", f"export {file}"):
        run(cluster, *command.split())
    cluster["n1"].call("FLUSHALL")
    run(cluster, "import", file)
    assert cluster["n2"].call("MGET", *data) == list(data.values())
    run(cluster, "compare", str(first))


@pytest.mark.campaign
def test_the_cluster_is_the_standby_of_an_embedded_server(cluster: TestCluster, first: Address, tmp_path: Path) -> None:
    cluster["n1"].call("FLUSHALL")
    with embedded_server() as server, Client(source := Address.parse(server.url)) as client:
        with pytest.raises(ClientError, match="cluster support disabled"):
            client.call("CLUSTER", "INFO")
        with archiving(DirectoryDestination(tmp_path, creates=True), source) as archiver:
            archiver.wait()
            command = [sys.executable, "-m", "respkv", "restore", str(tmp_path), "--follow", "--url", str(first)]
            with subprocess.Popen(command, cwd=ROOT) as follower:
                try:
                    client.call("SET", "key", "value")
                    wait_until(lambda: cluster["n2"].call("GET", "key"), "the standby has the key")
                finally:
                    follower.kill()
    cluster["n1"].call("SET", "respkv:standby", "promoted")  # later tests write to it


@pytest.mark.campaign
def test_the_backup_commands(cluster: TestCluster, tmp_path: Path) -> None:
    cluster["n1"].call("FLUSHALL")
    data, archive = write(cluster["n1"]), tmp_path / "archive"
    with ArchiverProcess(str(archive), tmp_path / "log") as archiver:
        archiver.start(cluster["n1"])
        wait_restorable(DirectoryDestination(archive, creates=True), archiver.check_running)
    run(cluster, "backup", "forget")
    cluster["n1"].call("FLUSHALL")
    run(cluster, "restore", str(archive))
    assert cluster["n2"].call("MGET", *data) == list(data.values())


@pytest.mark.campaign
def test_a_node_with_a_shared_port_joins_and_leaves(cluster: TestCluster) -> None:
    shared = Address("127.0.0.1", free_ports(1))
    node = cluster.join("n3", SHARED_PORT=str(shared.port))
    cluster.change("shard", "move", "1", "n2", "n3")
    with wait_until(lambda: Client(shared)) as client, pytest.raises(ClientError, match="cluster support disabled"):
        client.call("CLUSTER", "SLOTS")
    assert own_address(gather(shared)[0], shared).port == node.port
    cluster.change("node", "remove", "n3")


def test_an_import_with_the_rules_in_the_manual_finds_all_nodes(cluster: TestCluster, first: Address) -> None:
    rules = (ROOT / "docs/reference/transfer.md").read_text().split("## At the target")[1].split("```")[1].split()[1:]
    cluster["n1"].call("ACL", "SETUSER", "importer", "on", ">secret", *rules)
    restricted = Address(first.host, first.port, "secret", "importer")
    wait_until(lambda: [each.port for each in nodes_of(restricted)] == cluster.ports[:2], "it can use both nodes")
