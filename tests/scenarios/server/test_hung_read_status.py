"""What INFO and the Prometheus metrics report about a disk read that hangs."""

from respkv.reporting.histogram import Histogram
from respkv.server.metrics.gauges import node_metrics
from respkv.system.fetch_pool import HUNG_AFTER_S
from tests.sim import cold
from tests.sim.cluster import Sim


def test_a_node_is_degraded_while_a_read_hangs_and_then_reports_its_duration() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", "SET key value")
        cold.evict(sim)
        cold.hang(sim)
        waiting = sim.send("a", "GET key")
        sim.run_until("node_degraded")
        info = sim.info("a", "respkv")
        assert (info["degraded"], info["writes_refused"], info["cold_reads"]) == ("reads", "0", "0")
        metrics = {each.name: each for each in node_metrics(sim["a"].server.metric_sources, Histogram()).collect()}
        assert [each.labels for each in metrics["respkv_degraded"].samples if each.value] == [{"resource": "reads"}]

        cold.release(sim)
        assert waiting.reply() == b"value"
        sim.run_until("node_recovered")
        info = sim.info("a", "respkv")
        assert (info["degraded"], info["cold_read_share"], info["cold_reads_blocking"]) == ("", "1.0000", "0")
        assert int(info["cold_read_usec"]) >= HUNG_AFTER_S * 1e6
        metrics = {each.name: each for each in node_metrics(sim["a"].server.metric_sources, Histogram()).collect()}
        assert metrics["respkv_hung_reads"].samples[0].value == 1, "a later scrape must still show the hang"
