"""Cold reads in INFO, in the Prometheus metrics and in the sample that `respkv top` shows."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from respkv.admin.client import Address
from respkv.admin.overview import Watcher
from respkv.admin.sample import sample_cluster
from respkv.reporting.histogram import BOUNDS_SECONDS, Histogram
from respkv.server.metrics.cold_reads import cold_read_fields
from tests.support.cluster import free_ports, running_cluster, wait_until
from tests.support.page_cache import evict, eviction_problem
from tests.support.prometheus import scrape


@pytest.mark.parametrize(("lookups", "share"), [(40, "0.2500"), (3, "1.0000"), (0, "0.0000")])
def test_the_fields_relate_cold_reads_to_lookups(lookups: int, share: str) -> None:
    pool = SimpleNamespace(latency=Histogram(), blocking_reads=2)
    for seconds in [0.001] * 8 + [0.1, 60]:
        pool.latency.observe(seconds)
    assert cold_read_fields(pool, lookups) == {
        "cold_reads": 10,
        "cold_reads_blocking": 2,
        "cold_read_share": share,
        "cold_read_usec": 60_108_000,
        "cold_read_p50_usec": 1300,  # the fifth of eight durations between 800 and 1,600
        "cold_read_p99_usec": round(BOUNDS_SECONDS[-1] * 1e6),
    }


@pytest.mark.slow
def test_reads_of_evicted_files_are_counted_until_resetstat(tmp_path: Path) -> None:
    if problem := eviction_problem(tmp_path):
        pytest.skip(problem)
    port, values = free_ports(1), {f"key{number}": b"x" * 3000 for number in range(200)}
    with running_cluster(tmp_path, nodes=1, shards=1, METRICS_PORT=str(port), READ_CACHE_BYTES="0") as cluster:
        node, client = cluster["n1"], cluster["n1"].client()
        client.mset(values)

        def has_cold_reads() -> bool:
            evict(tmp_path, sync=True)
            assert [client.get(key) for key in values] == list(values.values())
            return node.info()["cold_reads"] != "0"

        wait_until(has_cold_reads, "a read goes to the disk")
        info, served = node.info(), scrape(port)
        shown = sample_cluster(Watcher(Address(node.host, node.port)))["nodes"][0]["cold_reads"]
        assert shown["count"] == int(info["cold_reads"]) == served["respkv_cold_read_seconds_count"]
        assert shown["blocking"] == served["respkv_cold_reads_blocking_total"]
        assert shown["lookups"] % len(values) == 0, "a read that is repeated after its fetch is one lookup"
        assert min(shown["us"], shown["p99_us"], float(info["cold_read_share"])) > 0
        assert served['respkv_degraded{resource="reads"}'] == 0

        node.call("CONFIG", "RESETSTAT")
        assert {float(value) for name, value in node.info().items() if name.startswith("cold_read")} == {0}
        assert {value for name, value in scrape(port).items() if "cold_read" in name} == {0}
