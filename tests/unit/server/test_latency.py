"""Tests the latency monitor and per-command timing."""

from __future__ import annotations

import pytest

import respkv.server.commands  # noqa: F401 - fills the table
from respkv.commands.core.table import COMMANDS
from respkv.config import Config
from respkv.server.metrics.histograms import LatencyHistogram
from respkv.server.metrics.latency import Event, LatencyMonitor, Sample, graph, report
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.shard.protocol.transaction import exec_args
from tests.support.clock import stopped_clock


def test_the_monitor_records_only_when_enabled_and_at_or_above_the_threshold() -> None:
    monitor = LatencyMonitor(stopped_clock())
    monitor.note("command", 5.0)
    assert monitor.events == {}
    monitor.threshold_ms = 100
    monitor.note("command", 0.099)
    assert monitor.events == {}
    monitor.note("command", 0.1)
    assert [sample.millis for sample in monitor.events["command"].samples] == [100]


def test_an_event_keeps_the_maximum_per_second_and_drops_the_oldest_samples() -> None:
    event = Event()
    for at_s, millis in ((1, 5), (1, 9), (1, 7), (2, 3)):
        event.add(at_s, millis)
    assert (list(event.samples), event.max_ms) == ([Sample(1, 9), Sample(2, 3)], 9)
    for at_s in range(3, 500):
        event.add(at_s, 1)
    assert (len(event.samples), event.samples[0].at_s, event.max_ms) == (160, 340, 9)


def test_reset_clears_the_named_events_or_all_events() -> None:
    monitor = LatencyMonitor(stopped_clock())
    monitor.threshold_ms = 1
    for name in ("a", "b", "c"):
        monitor.note(name, 1.0)
    assert monitor.reset(["a", "nothing"]) == 1
    assert monitor.reset([]) == 2
    assert monitor.events == {}


def test_a_recorded_event_explains_one_loop_stall() -> None:
    monitor = LatencyMonitor(stopped_clock())
    monitor.threshold_ms = 1
    monitor.note("command", 0.4)
    assert monitor.explains(0.5)
    assert not monitor.explains(0.5)


def test_the_graph_matches_the_redis_format() -> None:
    event = Event()
    now = 1000
    for ago, millis in ((3, 100), (2, 300), (1, 200)):
        event.add(now - ago, millis)
    lines = graph("command", event, now).splitlines()
    assert lines[0] == "command - high 300 ms, low 100 ms (all time high 300 ms)"
    assert lines[1] == "-" * 80
    assert lines[2:7] == [" # ", " |_", " ||", "_||", "   "]
    assert lines[8] == "sss"


def test_latency_doctor_reports_spikes_and_gives_advice() -> None:
    monitor = LatencyMonitor(stopped_clock())
    assert "latency monitor is off" in report(monitor, 10_000)
    monitor.threshold_ms = 50
    assert "No latency spikes" in report(monitor, 10_000)
    monitor.note("command", 0.2)
    text = report(monitor, 100_000)
    assert "1. command: 1 latency spikes, one every 0.00 s, 200 ms on average (mean deviation 0 ms)" in text
    assert "CONFIG SET slowlog-log-slower-than 50000" in text
    assert "CONFIG SET slowlog" not in report(monitor, 10_000)


# --- command timing ---


def test_a_slow_transaction_is_recorded_as_a_command_event() -> None:
    timekeeper = Timekeeper(Stats(stopped_clock()), stopped_clock())
    timekeeper.configure(Config(latency_monitor_threshold_ms=1))
    timing = timekeeper.executed(exec_args([], [[b"SET", b"k", b"v"]]), 1.0)
    assert timing is not None
    timekeeper.record("n2", timing)
    assert list(timekeeper.latency.events) == ["command"]
    assert [(entry.args[0], entry.address) for entry in timekeeper.slowlog.newest(-1)] == [(b"EXEC", b"node n2")]


def test_percentiles_overestimate_by_at_most_an_eighth() -> None:
    times = LatencyHistogram()
    for micros in range(1, 1001):
        times.add(micros / 1e6)
    for percent, exact in ((50, 500), (99, 990), (100, 1000)):
        found = times.percentiles([percent])[0]
        assert exact <= found <= exact * 1.126
    assert LatencyHistogram().percentiles([50]) == [0.0]


def test_the_histogram_is_cumulative_in_powers_of_two() -> None:
    times = LatencyHistogram()
    for micros in (0.5, 1.0, 3.0, 3.5, 100.0):
        times.add(micros / 1e6)
    assert times.histogram() == {1: 2, 4: 4, 131: 5}
    assert LatencyHistogram().histogram() == {}


def test_batched_commands_share_the_execution_time_equally() -> None:
    stats, get, incr = Stats(stopped_clock()), COMMANDS[b"GET"], COMMANDS[b"INCR"]
    stats.batched |= {get: 2, incr: 1}
    stats.batched_s = 0.3
    called = stats.commands_called()
    assert {spec: (found.calls, found.times.count) for spec, found in called.items()} == {get: (2, 2), incr: (1, 1)}
    assert (called[get].seconds, called[incr].seconds) == pytest.approx((0.2, 0.1))
    assert stats.commands_called() == called
