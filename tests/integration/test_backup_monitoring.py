"""Tests that an archiver's report reaches `respkv status` and the Prometheus metrics of a real node."""

from __future__ import annotations

import re
import urllib.request

import pytest

from respkv.cli import main
from tests.scenarios.server.archiver import report
from tests.support.cluster import START_S, free_ports
from tests.support.running import embedded_server


def backup_metrics(port: int) -> dict[str, float]:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=START_S) as response:
        samples = re.findall(r"^respkv_backup_(\w+) (.*)", response.read().decode(), re.M)
    return {name: float(value) for name, value in samples}


@pytest.mark.slow
def test_a_backup_is_shown_from_its_first_report_until_it_is_forgotten(capsys: pytest.CaptureFixture[str]) -> None:
    port = free_ports(1)
    with embedded_server(metrics_port=port) as server, server.client() as client:

        def status() -> str:
            assert main(["status", "--url", server.url]) == 0
            return capsys.readouterr().out

        assert client.dbsize() == 0  # waits for the first election, before which the status fails
        assert backup_metrics(port) == {}
        client.execute_command(*report(restorable_ms=1_600_000_000_000, problem="the disk is full"))
        metrics = backup_metrics(port)
        assert (metrics["restorable_timestamp_seconds"], metrics["failing"]) == (1_600_000_000, 1)
        assert metrics["report_age_seconds"] < 86400 < metrics["restorable_age_seconds"]
        assert re.search(r"warning: .* days old, and the archiver is failing \(the disk is full\)", status())
        client.execute_command(*report())
        assert backup_metrics(port)["failing"] == 0
        client.execute_command("BACKUP", "FORGET")
        assert backup_metrics(port) == {}
        assert not re.search("backup|warning", status())
