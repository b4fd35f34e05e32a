"""Tests `/healthz`, `/readyz` and their consumers on real nodes: `respkv.health` and `status`."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from respkv import cli, health
from respkv.config.guessable import EXAMPLE_SECRET
from tests.support.certificates import Authority
from tests.support.cluster import NodeProcess, running_cluster, wait_until
from tests.support.wire import Wire

METRICS_OFFSET = 500
PASSWORD = "hunter2"


def get(port: int, path: str, method: str = "GET") -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def wait_for_readiness(node: NodeProcess, status: int) -> None:
    wait_until(lambda: get(node.port, "/readyz")[0] == status, f"/readyz of {node.name} answers {status}")


def health_of(node: NodeProcess) -> str | None:
    return health.main(["--config", str(node.directory / "respkv.toml")])


def test_probes_follow_the_majority_on_leaders_followers_and_nodes_without_a_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with running_cluster(tmp_path, nodes=4, shards=1, start=False, REQUIREPASS=PASSWORD) as cluster:
        for node in cluster.nodes:
            node.options["METRICS_PORT"] = str(node.port + METRICS_OFFSET)
        first = cluster.nodes[0]
        first.start()
        wait_for_readiness(first, 503)
        cluster.start()
        for node in cluster.nodes:
            wait_for_readiness(node, 200)
            wait_until(lambda node=node: health_of(node) is None, "respkv.health passes")
        monkeypatch.setenv("RESPKVCLI_AUTH", PASSWORD)

        def passes_without_a_warning() -> bool:
            status = cli.main(["status", "--url", f"127.0.0.1:{first.port}"])
            return "warning" not in capsys.readouterr().out and status == 0

        wait_until(passes_without_a_warning, "status passes without a warning")
        [outsider] = [node for node in cluster.nodes if not node.shards()]
        leader = cluster.leader(0)
        followers = [node for node in cluster.nodes if node not in (leader, outsider)]

        def role_checks(node: NodeProcess) -> set[int]:
            ports = (node.port, node.cluster_port, node.port + METRICS_OFFSET)
            return {get(port, f"/readyz?{role}")[0] for port in ports for role in ("leader", "balance")}

        wait_until(lambda: role_checks(cluster.leader(0)) == {200}, "the leader passes the role checks")
        wait_until(lambda: role_checks(outsider) == {404}, "a node without a replica fails them")

        for node in followers:  # their connections stay open
            node.freeze()
        for node in (leader, outsider):
            wait_for_readiness(node, 503)
        for node in followers:
            node.thaw()
        for node in cluster.nodes:
            wait_for_readiness(node, 200)

        survivor = next(node for node in cluster.followers(0) if node is not outsider)
        for node in {leader, *followers} - {survivor}:
            node.kill()
        for node in (survivor, outsider):
            wait_until(lambda node=node: node.info()["peers_connected"] == "1", "the links are down")
            wait_for_readiness(node, 503)
            for port in (node.port, node.cluster_port, node.port + METRICS_OFFSET):
                status, reason = get(port, "/readyz")
                assert (status, "shard 0" in reason) == (503, True)
                assert get(port, "/healthz") == (200, "ok\n")
            assert str(health_of(node)).startswith("not ready: ")
            assert "respkv_commands_total" in get(node.port + METRICS_OFFSET, "/any/other/path")[1]
        assert cli.main(["status", "--url", f"127.0.0.1:{survivor.port}"]) == 1
        assert f"{survivor.name}: cut off from the majority of shard 0" in capsys.readouterr().out


def test_unsafe_settings_are_reported_at_startup_and_by_status(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with running_cluster(tmp_path, nodes=2, shards=1, replicas=1) as cluster:
        cluster.stop()
        for node in cluster.nodes:
            node.options["CLUSTER_SECRET"] = EXAMPLE_SECRET  # with which it could not have been founded
        cluster.start()
        wait_until(lambda: cli.main(["status", "--url", f"127.0.0.1:{cluster.port}"]) == 0, "status passes")
        output, log = " ".join(capsys.readouterr().out.split()), cluster.nodes[0].log()
        assert "only one replica, so losing a disk loses keys" in output
        assert "keeps one replica" in log
        assert "example secret" in output
        assert "example secret" in log


def test_nothing_after_the_request_line_is_executed(single: NodeProcess) -> None:
    for line, expected in ((b"GET /readyz?verbose", b"HTTP/1.1 200 OK"), (b"POST /readyz", b"")):
        with single.connect() as connection, connection.makefile("rb") as response:
            connection.sendall(line + b" HTTP/1.1\r\nSET a 1\r\n\r\nSET b 1\r\n")
            assert response.read().partition(b"\r\n")[0] == expected
    assert single.call("DBSIZE") == 0
    assert single.call("GET", "/readyz") is None
    assert get(single.port, "/readyz", "HEAD") == (200, "")
    with Wire(single.port) as wire:  # any other path is an ordinary command, as in Redis
        wire.socket.sendall(b"GET /other HTTP/1.1\r\n")
        assert wire.rest_of_line() == b"-ERR wrong number of arguments for 'get' command\r\n"
        wire.socket.sendall(b"Host: example.org\r\nPING\r\n")
        assert wire.rest() == b""


def test_the_health_check_passes_on_a_tls_only_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.issue("node")
    with running_cluster(tmp_path / "data", nodes=1, shards=1, start=False) as cluster:
        [node] = cluster.nodes
        node.options |= {"TLS_CERT_FILE": str(certificate), "TLS_KEY_FILE": str(key), "TLS_PORT": str(node.port)}
        node.options |= {"TLS_CA_CERT_FILE": str(authority.file), "REQUIREPASS": PASSWORD}
        for name, value in node.options.items():
            monkeypatch.setenv(f"RESPKV_{name}", value)
        assert "cannot connect" in str(health_of(node))
        node.start()
        wait_until(lambda: health_of(node) is None, "respkv.health passes")
