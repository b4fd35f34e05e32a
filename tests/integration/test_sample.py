"""The sample of `respkv top` and the dashboard shows the clients' commands, however many others are watching."""

from __future__ import annotations

from respkv.admin.client import Address, Client
from respkv.admin.overview import Watcher
from respkv.admin.sample import SLOWLOG_ENTRIES, sample_cluster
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
