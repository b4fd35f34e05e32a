"""A probe that misses starts a read, so the event loop makes few of them while the disk's queue may be full."""

import pytest

from respkv.storage.fetching import BLOCKED_PROBE_S, COLD_S
from respkv.system.fetch_pool import CONGESTED_AFTER_S, REQUESTS_MAX
from tests.sim import cold
from tests.sim.cluster import Sim

KEYS = [f"key{number}" for number in range(3 * REQUESTS_MAX)]


def watch_probes(sim, on_miss=lambda: None):
    """Returns a list that receives the probes on the event loop of node a that miss."""
    node, misses = sim["a"], []
    read_cached = node.disk.read_cached

    def probe(*extent):
        data = read_cached(*extent)
        if data is None and not node.reads.is_in_thread:
            misses.append(extent)
            on_miss()
        return data

    for replica in node.replicas.values():
        replica.engine.fetcher._read_cached = probe
    return misses


def fill(sim, value="v"):
    sim.call("a", "MSET " + " ".join(f"{key} {value}" for key in KEYS))
    cold.evict(sim, page_bytes=1)


@pytest.mark.parametrize(
    ("command", "value", "reply"),
    [("GET {}", "v", b"v"), ("APPEND {} w", "v", 2), ("GETRANGE {} 1 1", "v" * 5000, b"v")],
    ids=["read", "write", "part"],
)
def test_many_clients_of_several_shards_share_one_limit(command, value, reply):
    with Sim(nodes=1, shards=3, engine="bitcask") as sim:
        fill(sim, value)
        misses = watch_probes(sim)
        cold.hang(sim)
        waiting = [sim.send("a", command.format(key)) for key in KEYS]
        sim.run(0.5)
        assert 0 < len(set(misses)) <= REQUESTS_MAX
        cold.release(sim)
        assert [each.reply() for each in waiting] == [reply] * len(KEYS)
        sim.run(0.5)
        assert not sim["a"].server.metric_sources.fetch_pool.is_congested
        assert sim.info("a", "respkv")["cold_reads_blocking"] == "0"


def test_one_command_is_limited_too():
    with Sim(nodes=1, engine="bitcask") as sim:
        fill(sim)
        misses = watch_probes(sim)
        cold.hang(sim)
        waiting = sim.send("a", "MGET " + " ".join(KEYS))
        sim.run(0.01)
        cold.release(sim, count=1)
        sim.run(0.01)
        assert 0 < len(set(misses)) <= REQUESTS_MAX
        cold.release(sim)
        assert waiting.reply() == [b"v"] * len(KEYS)


def test_behind_one_slow_read_the_loop_starts_none_and_serves_what_the_kernel_has():
    with Sim(nodes=1, engine="bitcask") as sim:
        fill(sim)
        sim.call("a", "MSET read 1 written 1")
        cold.hang(sim)
        sim.send("a", "GET key0")
        sim.run(CONGESTED_AFTER_S + 0.5)
        misses = watch_probes(sim)
        sim.send("a", "GET key1")
        sim.replica("a").engine.cache.clear()
        assert (sim.call("a", "GET read"), sim.call("a", "INCR written")) == (b"1", 2)
        assert (misses, sim.info("a", "respkv")["cold_reads"]) == ([], "0")
        cold.release(sim)


def test_a_probe_that_has_slept_counts_as_blocking_and_the_next_ones_are_deferred():
    with Sim(nodes=1, engine="bitcask") as sim:
        fill(sim)
        pool, slept = sim["a"].server.metric_sources.fetch_pool, []
        now = pool.now
        pool.now = lambda: now() + sum(slept)
        misses = watch_probes(sim, lambda: slept.append(2 * BLOCKED_PROBE_S))
        assert [sim.call("a", f"GET {key}") for key in KEYS[:5]] == [b"v"] * 5
        info = sim.info("a", "respkv")
        assert (len(misses), info["cold_reads_blocking"], info["cold_reads"]) == (1, "1", "5")
        sim.run(COLD_S + 0.5)
        assert not pool.is_congested
