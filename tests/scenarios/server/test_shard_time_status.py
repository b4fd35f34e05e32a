"""What INFO and the Prometheus metrics report about a shard whose time is ahead."""

from types import SimpleNamespace

import pytest

from respkv.admin.client import parse_shards
from respkv.admin.summary import advice
from respkv.server.metrics import loop_gauges
from respkv.server.metrics.prometheus import Metrics
from respkv.shard.state import clock
from tests.sim.archiver import set_clocks
from tests.sim.cluster import Sim


def test_the_warning_uses_the_rate_at_which_shard_time_is_corrected():
    assert advice.SLEW == clock.SLEW


def test_a_shard_is_reported_as_ahead_after_the_clock_is_set_back(monkeypatch):
    monkeypatch.setattr(loop_gauges, "_LOOP_WAIT_S", 0)
    with Sim(nodes=1) as sim:
        set_clocks(sim, a=3600)
        sim.call("a", "SET k v")
        assert parse_shards(sim.info("a", "raft"))[0]["time_ahead_ms"] == "0"
        set_clocks(sim, a=0)
        ahead_ms = int(parse_shards(sim.info("a", "raft"))[0]["time_ahead_ms"])
        assert ahead_ms == pytest.approx(3_600_000, abs=5000)

        metrics, scheduled = Metrics(), []
        loop = SimpleNamespace(call_soon_threadsafe=lambda *call: scheduled.append(call))
        loop_gauges.register_loop_gauges(metrics, sim["a"].server.metric_sources.replicas, loop)
        keys, gauge = metrics.collect()
        assert keys.samples == gauge.samples == []  # a scrape neither reads them itself nor waits for a busy loop
        [(refresh, done)] = scheduled
        sim.act("a", lambda: refresh(done))
        keys, gauge = metrics.collect()
        assert [each.value for each in keys.samples] == [1]
        assert [(each.labels, each.value) for each in gauge.samples] == [({"shard": "0"}, ahead_ms / 1000)]
