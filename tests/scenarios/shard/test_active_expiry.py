"""The pace of active expiry."""

from __future__ import annotations

import pytest

from respkv.shard.pipeline.jobs.background import WINDOW_S
from respkv.shard.pipeline.jobs.expiry import REQUEST_KEYS
from tests.sim.cluster import Sim

BACKLOG = 3 * REQUEST_KEYS + 1
_WRITE = b"for i = 1, ARGV[2] do redis.call('SET', ARGV[1] .. i, 'v', 'PX', 1) end"


@pytest.fixture
def sim():
    with Sim(nodes=1, shards=2, engine="bitcask") as sim:
        yield sim


def write(sim, count):
    """Writes keys to shard 0 that expire at once."""
    tag = "{" + sim.keys_of_shard(0)[0] + "}"
    sim.call("a", [b"EVAL", _WRITE, b"1", tag.encode(), f"{tag}{sim.world.now}:".encode(), b"%d" % count])


def load_other_shard(sim):
    for _ in range(20):
        sim.send("a", *[f"GET {sim.keys_of_shard(1)[0]}"] * 10)
        sim.run(WINDOW_S / 8)


def test_an_idle_node_removes_a_backlog_without_waiting_for_ticks(sim):
    write(sim, BACKLOG)
    handle = sim.handle("a")
    sim.run_until(lambda: handle.expiry.removed)
    sim.run(0.03)
    assert (handle.expiry.removed, handle.expiry.limit_hits) == (BACKLOG, 3)


def test_a_client_pause_stops_the_removal_of_a_backlog(sim):
    write(sim, BACKLOG)
    sim.slow_disk("a", 0.02)
    sim.run_until(lambda: sim.handle("a").expiry.removed)
    sim.call("a", "CLIENT PAUSE 1000 WRITE")
    sim.run(0.9)
    assert sim.handle("a").expiry.removed <= 2 * REQUEST_KEYS
    sim.run_until(lambda: sim.handle("a").expiry.removed == BACKLOG)


def test_a_busy_node_removes_it_in_small_requests(sim):
    load_other_shard(sim)
    write(sim, BACKLOG)
    sim.run(0.3)
    assert (sim.handle("a").expiry.removed, sim.handle("a").expiry.limit_hits) == (BACKLOG, 12)


def test_expiry_keeps_up_with_writes_on_a_busy_node(sim):
    load_other_shard(sim)
    sim.slow_disk("a", 0.02)
    for _ in range(20):
        write(sim, 300)
    assert len(sim.replica("a").engine) < 3000
