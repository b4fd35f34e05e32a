"""Follows the manual's TLS runbooks for links between nodes, while every node takes writes."""

from __future__ import annotations

import re
import shlex
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import trustme

from respkv.admin.client import ClientError
from tests.support.cluster import NodeProcess, TestCluster, wait_until
from tests.support.runbooks import sections, steps
from tests.support.running import stable_cluster


@contextmanager
def writes_through(nodes: list[NodeProcess]) -> Iterator[None]:
    """Increments a counter through each node, and checks that every increment succeeds and is applied once."""
    done = threading.Event()

    def write(node: NodeProcess) -> None:
        with node.client() as client:
            count = int(client.get(node.name) or 0)
            while not done.wait(0.002):
                count += 1
                assert client.incr(node.name) == count

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, node) for node in nodes]
        try:
            yield
        finally:
            done.set()
        for writer in writers:
            writer.result()


def install(node: NodeProcess, issuer: trustme.CA, *trusted: trustme.CA) -> None:
    issued = issuer.issue_cert("unrelated.test")  # the host name is not checked
    issued.cert_chain_pems[0].write_to_path(node.directory / "node.crt")
    issued.private_key_pem.write_to_path(node.directory / "node.key")
    (node.directory / "ca.crt").write_bytes(b"".join(each.cert_pem.bytes() for each in trusted))


def run(node: NodeProcess, script: str) -> str:
    """Runs the `respkv` command of a step once, against `node`, and returns its error output."""
    script = script.replace("\\\n", "").replace("/etc/respkv", str(node.directory))
    [command] = re.findall(r"\brespkv (.*) --url", script)
    done = node.operate(*shlex.split(command))
    assert bool(done.returncode) == bool(done.stderr), done
    return done.stderr


def wait_for_links(cluster: TestCluster, *, tls: int) -> None:
    def links() -> set[tuple[str, str]]:
        return {(info["peers_connected"], info["peers_tls"]) for info in (node.info() for node in cluster.nodes)}

    wait_until(lambda: links() == {("2", str(tls))}, f"each node has two links, {tls} with TLS")


def wait_for_renewal(node: NodeProcess, count: int) -> None:
    wait_until(lambda: node.log().count("certificates_renewed") > count, "the certificates are reloaded")


def test_tls_is_enabled_rotated_and_disabled_under_writes(tmp_path: Path) -> None:
    [block] = sections("security.md")["Enable TLS between running nodes"]
    first, second = steps(block)
    old, new = trustme.CA(), trustme.CA()
    with stable_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        with writes_through(cluster.nodes):
            with pytest.raises(ClientError, match="tls-cert-file"):
                n1.call("CONFIG", "SET", "tls-cluster", "optional")
            for node in cluster.nodes:
                install(node, old, old)
                assert run(node, first.script) == ""
                if node is not n3:
                    assert "n3 without TLS" in run(node, second.script)
            wait_for_links(cluster, tls=2)
            for node in cluster.nodes:
                assert run(node, second.script) == ""
            for issuer, *trusted in ((old, old, new), (new, old, new), (new, new)):
                counts = [node.log().count("certificates_renewed") for node in cluster.nodes]
                for node in cluster.nodes:
                    install(node, issuer, *trusted)
                for node, count in zip(cluster.nodes, counts, strict=True):
                    wait_for_renewal(node, count)
        with writes_through([n1, n2]):
            n3.stop()
            n3.start()  # with the rewritten file; its links need the new certificates on both ends
            wait_for_links(cluster, tls=2)
        assert n3.call("CONFIG", "GET", "tls-cluster")[1] == b"yes"
        with writes_through(cluster.nodes):
            for mode in ("optional", "no"):
                for node in cluster.nodes:
                    node.call("CONFIG", "SET", "tls-cluster", mode)
            wait_for_links(cluster, tls=0)


@pytest.mark.campaign
def test_tls_is_enabled_by_rolling_restarts_under_writes(tmp_path: Path) -> None:
    [block] = sections("security.md")["Enable TLS by rolling restarts"]
    authority = trustme.CA()
    with stable_cluster(tmp_path, shards=1) as cluster:
        for step in steps(block):
            edit, _ = step.script.split("systemctl restart respkv")
            for node in cluster.nodes:
                install(node, authority, authority)
                subprocess.run(["sh", "-ec", edit.replace("/etc/respkv", str(node.directory))], check=True)
                with writes_through([other for other in cluster.nodes if other is not node]):
                    node.stop()
                    node.start()
                    wait_until(lambda node=node: node.info()["peers_connected"] == "2", "it has reconnected")
        wait_for_links(cluster, tls=2)
        assert {node.call("CONFIG", "GET", "tls-cluster")[1] for node in cluster.nodes} == {b"yes"}
