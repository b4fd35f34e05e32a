"""The cross-shard counters in INFO and in the Prometheus metrics."""

from __future__ import annotations

from pathlib import Path

from respkv.server.metrics.counters import CROSS_SHARD_COUNTERS, cross_shard_fields
from respkv.server.metrics.prometheus import Metrics
from respkv.shard.cross_shard.stats import CrossShardStats
from tests.support.cluster import free_ports, running_cluster, wait_until
from tests.support.prometheus import scrape


def test_each_counter_has_a_field_and_a_metric() -> None:
    stats, metrics = (
        CrossShardStats(commands=10, rounds=4, aborts=3, direct_calls=7, lock_waits=2, locked_s=0.5),
        Metrics(),
    )
    CROSS_SHARD_COUNTERS.register(metrics, stats)
    expected = {"commands": 10, "rounds": 4, "aborts": 3, "direct_calls": 7, "lock_waits": 2, "locked_seconds": 0.5}
    served = {sample.name: sample.value for metric in metrics.collect() for sample in metric.samples}
    assert served == {f"respkv_cross_shard_{name}_total": value for name, value in expected.items()}
    fields = {f"cross_shard_{name}": value for name, value in expected.items()}
    assert cross_shard_fields(stats, 40) == fields | {"cross_shard_share": "0.2500"}


def test_only_cross_shard_commands_are_counted_until_resetstat(tmp_path: Path) -> None:
    port = free_ports(1)
    with running_cluster(tmp_path, nodes=1, shards=3, METRICS_PORT=str(port)) as cluster:
        node, (one, same), [other] = cluster["n1"], cluster.keys_of_shard(1, 2), cluster.keys_of_shard(2, 1)
        node.call("MSET", one, "1", same, "2")
        node.call("MSET", one, "3", other, "4")
        wait_until(lambda: all(each["prepared"] == "0" for each in node.shards().values()), "the round is settled")
        info, served = node.info(), scrape(port)
        assert (info["cross_shard_commands"], info["cross_shard_rounds"]) == ("1", "1")
        assert 0 < float(info["cross_shard_share"]) < 1
        assert served["respkv_cross_shard_commands_total"] == served["respkv_cross_shard_rounds_total"] == 1
        assert served['respkv_shard_prepared{shard="1"}'] == served['respkv_shard_prepared_seconds{shard="1"}'] == 0

        for key in (one, other):  # a shard takes this write only after it has counted the round's duration
            node.call("SET", key, "5")
        node.call("CONFIG", "RESETSTAT")
        assert {float(value) for name, value in node.info().items() if name.startswith("cross_shard_")} == {0}
        assert {value for name, value in scrape(port).items() if "cross_shard" in name} == {0}
