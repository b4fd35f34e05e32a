"""The sample of `respkv top` and the dashboard shows the clients' commands, however many others are watching."""

from __future__ import annotations

import pytest

from respkv.admin import probe
from respkv.admin.client import Address, Client
from respkv.admin.overview import Watcher
from respkv.admin.probe import first_answering
from respkv.admin.sample import SLOWLOG_ENTRIES, sample_cluster
from respkv.cli import main, top
from tests.support.cluster import free_ports
from tests.support.running import embedded_server


def test_monitoring_fills_neither_the_rates_nor_the_slow_commands() -> None:
    with embedded_server(slowlog_log_slower_than=0) as server, Client(address := Address.parse(server.url)) as client:
        before = sample_cluster(Watcher(address))
        client.call("SET", "key", "value")
        for _ in range(SLOWLOG_ENTRIES):
            now = sample_cluster(Watcher(address))
        assert "cmdstat_info:calls=" in client.text("INFO", "commandstats")
    [old], [new] = before["nodes"], now["nodes"]
    assert (new["commands"] - old["commands"], new["by_command"].keys() - old["by_command"].keys()) == (1, {"set"})
    assert new["monitoring"] - old["monitoring"] >= 4 * SLOWLOG_ENTRIES
    assert now["slow"][0]["command"] == "SET key value"


def test_top_names_a_noisy_client_and_its_key(capsys: pytest.CaptureFixture[str]) -> None:
    with embedded_server() as server, server.client() as client:
        client.client_setname("billing")
        for _ in range(5):
            pipeline = client.pipeline(transaction=False)
            for _ in range(400):
                pipeline.get(b"cart:\x1b[2J")
            pipeline.execute()
        assert top.run(server.url, 0, once=True) == 0
    rows = {row[0]: row[3] for row in map(str.split, reversed(capsys.readouterr().out.splitlines())) if len(row) > 3}
    assert [rows[kind] for kind in ("client", "user", "key")] == ["billing", "default", r'"cart:\x1b[2J"']


def test_a_slow_command_shows_where_each_argument_ends_or_is_cut() -> None:
    with embedded_server(slowlog_log_slower_than=0) as server, Client(address := Address.parse(server.url)) as client:
        client.call("MGET", "k" * 118, "a  b", "", "k" * 130, *"x" * 30)
        [entry, *_] = sample_cluster(Watcher(address))["slow"]
    cut = f'"{"k" * 128}"... (2 more bytes)'
    assert entry["command"] == f'MGET {"k" * 118} "a  b" "" {cut} {"x " * 26}... (4 more arguments)'


@pytest.mark.parametrize(("mode", "held", "status"), [("WRITE", "writes", 0), ("ALL", "all commands", 1)])
def test_the_tools_report_a_pause(
    mode: str, held: str, status: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with embedded_server(requirepass="secret") as server, Client(address := Address.parse(server.url)) as client:
        client.call("CLIENT", "PAUSE", "3600000", mode)
        for command, expected in ((["status"], status), (["top", "--once", "--every", "0"], 0)):
            assert main([*command, "--url", server.url]) == expected
            assert f"warning: CLIENT PAUSE holds {held} on n1 for another " in capsys.readouterr().out
        monkeypatch.setattr(probe, "ANSWER_S", 1.0)
        assert first_answering([Address(address.host, free_ports(1)), address])[0] == 1
