"""Running nodes, the archiver and the archive follower follow a CA rotation without a signal."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
import trustme

from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.client import Address
from respkv.cli import main
from tests.support.archiving import archiving
from tests.support.cluster import ROOT, TLS_PORT_OFFSET, NodeProcess, environment, free_ports, wait_until
from tests.support.prometheus import scrape
from tests.support.running import stable_cluster


@contextmanager
def following(archive: Path, url: str) -> Iterator[None]:
    command = [sys.executable, "-m", "respkv", "restore", str(archive), "--follow", "--url", url]
    with subprocess.Popen(command, cwd=ROOT, env=environment({})) as process:
        try:
            yield
        finally:
            process.kill()


def test_a_standby_follows_through_a_ca_rotation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    own, trusted, archive = tmp_path / "own.pem", tmp_path / "ca.pem", tmp_path / "archive"
    old, new, now = trustme.CA(), trustme.CA(), datetime.now(UTC)

    def install(days: float, *authorities: trustme.CA) -> int:
        """Writes a certificate from the first CA, and returns its expiry."""
        expiry = now + timedelta(days)
        issued = authorities[0].issue_cert("127.0.0.1", not_after=expiry)
        trusted.write_bytes(b"".join(each.cert_pem.bytes() for each in authorities))
        issued.private_key_and_cert_chain_pem.write_to_path(own)
        return int(expiry.timestamp())

    def url(node: NodeProcess) -> str:
        return f"rediss://{node.host}:{node.port + TLS_PORT_OFFSET}?ssl_certfile={own}&ssl_ca_certs={trusted}"

    def has_loaded(node: NodeProcess, expiry: int) -> bool:
        metrics = scrape(int(node.options["METRICS_PORT"]))
        return metrics['respkv_tls_certificate_expiry_timestamp_seconds{role="node"}'] == expiry

    def status() -> str:
        wait_until(lambda: main(["status", "--json", "--url", url(source)]) == 0, "the node is healthy")
        return capsys.readouterr().out

    def write(value: bytes) -> None:
        source.call("SET", "key", value)
        wait_until(lambda: standby.call("GET", "key") == value, "the standby has the write")

    install(3.5, old)
    options = {"TLS_CERT_FILE": str(own), "TLS_CA_CERT_FILE": str(trusted)}
    with (
        stable_cluster(tmp_path / "source", 1, 1, start=False, **options) as first,
        stable_cluster(tmp_path / "standby", 1, 1, start=False, **options) as second,
    ):
        source, standby = nodes = first["n1"], second["n1"]
        for cluster, node in zip((first, second), nodes, strict=True):
            node.options |= {"TLS_PORT": str(node.port + TLS_PORT_OFFSET), "METRICS_PORT": str(free_ports(1))}
            cluster.start()
        assert "the TLS certificate of n1 expires in 3 days" in status()
        with archiving(DirectoryDestination(archive, creates=True), Address.parse(url(source))) as archiver:
            archiver.wait()
            with following(archive, url(standby)):
                write(b"before")
                for days, authorities in enumerate([(old, new), (new, old), (new,)], 90):
                    expiry = install(days, *authorities)
                    for node in nodes:
                        wait_until(partial(has_loaded, node, expiry), "the node has loaded the files")
                for node in nodes:
                    assert node.call("CLIENT", "KILL", "TYPE", "normal")
                write(b"after")
        assert "expires in" not in status()
        tool = tmp_path / "tool.pem"
        tool.write_bytes(own.read_bytes())
        own.write_text("not a certificate")
        own = tool  # `status` still needs a usable one
        wait_until(lambda: "n1 has rejected its new TLS files" in status(), "the status has a warning")
        assert scrape(int(source.options["METRICS_PORT"]))["respkv_tls_reload_failed"] == 1
