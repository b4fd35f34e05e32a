"""Prometheus, `respkv top` and the dashboard's sample have the request latency that a real client measures."""

from __future__ import annotations

import re
import time

import pytest

from respkv.admin.client import Address
from respkv.admin.overview import Watcher
from respkv.admin.sample import sample_cluster
from respkv.cli import main
from tests.support.cluster import free_ports, wait_until
from tests.support.prometheus import scrape
from tests.support.running import stable_cluster
from tests.support.wire import Wire

pytestmark = pytest.mark.slow


def test_the_wait_in_the_socket_of_a_busy_follower_is_measured(tmp_path, capsys):
    with stable_cluster(tmp_path, shards=1, start=False, ENABLE_DEBUG_COMMAND="yes") as cluster:
        node, port = cluster["n2"], free_ports(2)
        node.options["METRICS_PORT"], cluster["n1"].options["METRICS_PORT"] = str(port), str(port + 1)
        cluster.start()
        cluster.wait_preferred_leaders()
        address, waits_s = Address(node.host, node.port), []

        def sample_after_slow_write():
            other.send("DEBUG SLEEP 0.4")
            time.sleep(0.1)
            began_at = time.monotonic()
            client("INCR n")
            waits_s.append(time.monotonic() - began_at)
            other.reply()
            latency = sample_cluster(Watcher(address))["latency"]["write"]
            return latency and latency["p99_us"] > 200_000 and latency

        with Wire(node.port) as client, Wire(node.port) as other:
            assert wait_until(sample_after_slow_write, "a write is sampled")["p99_us"] < 1.1e6 * max(waits_s)
        metrics = scrape(port)
        total_s, count = (metrics[f'respkv_request_seconds_{name}{{kind="write"}}'] for name in ("sum", "count"))
        assert 0.2 / len(waits_s) < total_s / count < max(waits_s)
        assert scrape(port + 1)['respkv_follower_round_trip_seconds{follower="n3",shard="0"}'] > 0
        assert main(["top", "--once", "--every", "0", "--url", str(address)]) == 0
    assert re.match(r"latency, last 10 s: writes [\d,.]+ ms median, [\d,.]+ ms p99\n", capsys.readouterr().out)
