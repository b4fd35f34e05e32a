"""Expiry, eviction, garbage collection and scans of data that is not cached. A blocking read fails the scenario."""

from __future__ import annotations

from itertools import repeat
from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.system import PAGES_BUCKET
from tests.sim import cold
from tests.sim.cluster import Sim

LATENCY_S = 0.05
KEYS = 100
OVERLAPPED_S = KEYS * LATENCY_S / 5


@pytest.fixture(params=["bitcask", "rocksdb"])
def sim(request):
    with Sim(nodes=1, engine=request.param, tunables=Tunables(page_items_max=4)) as sim:
        yield sim


def for_each_key(sim, *commands):
    client = sim.send("a", *(command.format(f"k{number}") for number in range(KEYS) for command in commands))
    for _ in range(KEYS * len(commands)):
        client.reply()


def evict(sim):
    sim.run(0.01)
    cold.evict(sim, page_bytes=1)
    cold.set_latency(sim, LATENCY_S)


def test_keys_and_fields_expire(sim):
    for_each_key(sim, "SET s{} v PX 100", "HSET {} f v", "HPEXPIRE {} 100 FIELDS 1 f")
    evict(sim)
    sim.run(OVERLAPPED_S)
    assert len(sim.replica("a").engine) == 0


def test_orphans_are_found_among_many_collections(sim):
    for_each_key(sim, "RPUSH {} 1 2 3 4 5 6 7 8 9")
    sim.call("a", "SET k7 overwritten")
    evict(sim)
    engine = sim.replica("a").engine
    pages = engine.bucket_size(PAGES_BUCKET)
    sim.act("a", sim.replica("a").cleanup.stop)  # like a leader change, so that only a scan can find them
    sim.act("a", sim.replica("a").cleanup.start)
    sim.run(OVERLAPPED_S)
    assert engine.bucket_size(PAGES_BUCKET) == pages // KEYS * (KEYS - 1) > 0


def test_overwriting_cold_collections_needs_no_scan(sim):
    for_each_key(sim, "RPUSH {} 1 2 3 4 5 6 7 8 9")
    sim.run(1)
    evict(sim)
    engine = sim.replica("a").engine
    pages = engine.bucket_size(PAGES_BUCKET)
    with patch.object(engine, "scan", side_effect=AssertionError):
        for command in ("SET k1 v", "DEL k2", "PEXPIRE k3 1", "SET k4 v"):
            sim.call("a", command)
        sim.run_until(lambda: engine.bucket_size(PAGES_BUCKET) == pages // KEYS * (KEYS - 4))


@pytest.mark.parametrize("sim", ["bitcask"], indirect=True)
def test_eviction_neither_waits_for_the_scan_nor_overshoots(sim):
    sim.call("a", "CONFIG SET max-data-bytes 100mb maxmemory-policy allkeys-lru")
    for_each_key(sim, "XADD {} * f " + "v" * 3000)
    evict(sim)
    engine = sim.replica("a").engine
    sim.run(0.3)
    limit_bytes = engine.measure_data() * 3 // 4
    with patch.object(Orphans, "find", lambda _self: repeat([])):  # a scan that never reaches them
        sim.act("a", sim.replica("a").cleanup.stop)
        evict(sim)
        sim.call("a", f"CONFIG SET max-data-bytes {limit_bytes}")
        sim.run_until(lambda: engine.measure_data() <= limit_bytes)
        sim.run(0.5)
    assert len(engine) >= KEYS * 3 // 4 - 2


def test_keys_are_listed_by_type_and_expiry(sim):
    sim.call("a", "DEBUG SET-ACTIVE-EXPIRE 0")
    for_each_key(sim, "SET {} v EX 1000", "SET expired{} v PX 1")
    sim.call("a", "HSET hash f v")
    evict(sim)
    assert len(sim.call("a", "KEYS *")) == KEYS + 1
    evict(sim)
    began_at = sim.world.now
    assert sim.call("a", "SCAN 0 COUNT 1000 TYPE hash") == [b"0", [b"hash"]]
    assert sim.world.now - began_at < OVERLAPPED_S


def test_info_samples_the_expiries_that_are_cached(sim):
    for_each_key(sim, "SET {} v EX 1000")
    evict(sim)
    assert f"expires={KEYS}," in sim.info("a", "keyspace")["db0"]
    sim.run(OVERLAPPED_S)
    assert "avg_ttl=99" in sim.info("a", "keyspace")["db0"]


@pytest.mark.parametrize("sim", ["bitcask"], indirect=True)
def test_eviction_reads_no_data(sim):
    sim.call("a", "CONFIG SET max-data-bytes 100mb maxmemory-policy volatile-lru")
    for_each_key(sim, "SET {} " + "v" * 5000 + " EX 1000")
    sim.run(1.5)
    evict(sim)
    engine = sim.replica("a").engine
    sim.call("a", f"CONFIG SET max-data-bytes {engine.measure_data() - KEYS // 2 * 5000}")
    sim.run(OVERLAPPED_S)
    assert len(engine) == KEYS // 2
