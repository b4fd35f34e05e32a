"""What an operator sees while a prepared shard waits for shard 0 to regain its majority."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.admin.client import Address
from respkv.admin.overview import gather
from respkv.admin.summary import summarize
from tests.support.cluster import START_S, free_ports, running_cluster, wait_until
from tests.support.prometheus import scrape

pytestmark = pytest.mark.campaign

# Shard 0's leader must still lead when the transaction arrives, and the waiting write must outlast the outage.
OPTIONS = {"CLUSTER_FOLLOW_CLIENTS": "no", "ELECTION_TIMEOUT_MS": "5000", "CLUSTER_TIMEOUT_MS": "120000"}


def test_status_info_metrics_and_log_report_a_shard_that_awaits_an_outcome(tmp_path: Path) -> None:
    port = free_ports(1)
    with running_cluster(tmp_path, nodes=3, shards=3, replicas=2, start=False, **OPTIONS) as cluster:
        n1, n2, n3 = cluster.nodes
        n3.options["METRICS_PORT"] = str(port)
        cluster.start()
        cluster.wait_preferred_leaders()
        assert set(n2.shards()) == {0, 1}  # so shard 2 keeps its majority without n2
        [on_0], [on_2, other_on_2] = cluster.keys_of_shard(0, 1), cluster.keys_of_shard(2, 2)
        n1.call("MSET", on_0, "old", on_2, "old")
        n3.call("SET", other_on_2, "old")  # waits until that round is settled
        n3.call("CONFIG", "RESETSTAT")

        with n1.connect() as transaction, n3.connect(START_S) as waiting:
            n2.freeze()
            transaction.sendall(f"MSET {on_0} new {on_2} new\r\n".encode())
            wait_until(lambda: n3.shards()[2]["prepared"] == "1", "shard 2 is prepared")
            waiting.sendall(f"SET {other_on_2} new\r\n".encode())
            n2.kill()

            def warning() -> str | None:
                warnings = summarize(gather(Address(n3.host, n3.port))).warnings
                return next((each for each in warnings if each.startswith("shard 2 accepts no writes")), None)

            wait_until(lambda: (warning() or "").endswith("restore the majority of shard 0"), "status warns")
            wait_until(lambda: "shard_awaiting_outcome" in n3.log(), "the wait is logged")
            served = scrape(port)
            assert served['respkv_shard_prepared{shard="2"}'] == 1
            assert served['respkv_shard_prepared_seconds{shard="2"}'] >= 5

            n2.start()
            assert waiting.recv(100) == b"+OK\r\n"
        wait_until(lambda: "shard_wait_ended" in n3.log(), "the end of the wait is logged")
        assert int(n3.info()["cross_shard_lock_waits"]) >= 1
