"""Tests how a node frees the memory of collections: their orphaned parts, and their cache."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.admin.client import parse_info
from respkv.constants.tunables import Tunables
from respkv.keyspace.system import PAGES_BUCKET
from respkv.replies import errors
from respkv.server.limits.eviction import COLLECTIONS_BYTES_MIN
from respkv.shard.pipeline.callers import OnReply
from tests.sim.cluster import Sim
from tests.support.replies import info
from tests.support.wire import Wire


def used(wire: Wire, what: str) -> int:
    """Returns a figure of INFO memory. That of `keys` includes the parts of collections."""
    return int(info(wire, "memory")[f"used_memory_{what}"])


def add(wire: Wire, key: bytes, count: int) -> None:
    for start in range(0, count, 10_000):
        assert wire([b"SADD", key, *[b"%d" % number for number in range(start, start + 10_000)]]) == 10_000


@pytest.mark.slow
def test_a_node_collects_orphans_in_the_background_and_after_a_restart(sim: Sim, wire: Wire) -> None:
    for key in (b"a", b"b"):
        add(wire, key, 200_000)
    full = used(wire, "keys")
    wire.send("DEL a", "INFO memory")
    assert wire.reply() == 1
    after = parse_info(wire.reply().decode())
    assert int(after["used_memory_keys"]) > 0.6 * full, "DEL must leave the parts to the background task"
    sim.run_until(lambda: used(wire, "keys") < 0.6 * full)
    assert wire("DEL b") == 1
    sim.restart("a")
    sim.wait_caught_up()
    wire = sim.connect("a")
    sim.run_until(lambda: used(wire, "keys") < 0.05 * full)


@pytest.mark.slow
def test_eviction_counts_the_memory_that_a_victims_pages_will_free(sim: Sim, wire: Wire) -> None:
    for key in (b"a", b"b", b"c", b"d"):
        add(wire, key, 100_000)
    full = used(wire, "keys")
    wire(f"CONFIG SET maxmemory-policy allkeys-random maxmemory {int(0.95 * full)} max-data-bytes 0")
    sim.run_until(lambda: used(wire, "keys") < 0.8 * full)
    sim.run(0.5)
    assert wire("DBSIZE") == 3


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru"])
def test_orphans_that_await_removal_cause_neither_eviction_nor_oom(sim: Sim, wire: Wire, policy: str) -> None:
    wire([b"RPUSH", b"large", *[bytes(1000)] * 1000])
    wire("MSET a 1 b 2 c 3")
    sim.run(1)
    replica = sim.replica("a", sim.shard_of("large"))
    with patch.object(replica.cleanup, "start"):
        wire("UNLINK large")
        wire(f"CONFIG SET max-data-bytes 500000 maxmemory-policy {policy}")
        sim.run(1)
        assert replica.engine.measure_data() > 1_000_000
        assert (wire("SET d 4"), wire("DBSIZE")) == (b"OK", 4)
    sim.run_until(lambda: not replica.engine.bucket_size(PAGES_BUCKET))


@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_no_page_is_left_after_refused_removals_and_leader_changes(engine: str) -> None:
    with Sim(nodes=3, shards=1, engine=engine, tunables=Tunables(page_items_max=4)) as sim:

        def pages() -> set[int]:
            return {sim.replica(name).engine.bucket_size(PAGES_BUCKET) for name in sim.running}

        sim.call("a", "XADD kept 1 f v")
        sim.run(1)
        kept, handle = pages(), sim.handle("a")
        sim.call("a", "RPUSH refused" + " x" * 1200)
        sim.call("a", "DEL refused")

        def refuse_once(_args: list[bytes], on_reply: OnReply) -> None:
            del handle.submit
            on_reply(errors.cluster_down())

        handle.submit = refuse_once
        sim.run_until(lambda: pages() == kept)
        for command in ("XADD before 1 f v", "XADD after 1 f v", "DEL before"):
            sim.call("a", command)
        sim.kill("a")
        leader = sim.leader()
        sim.run(1)
        sim.call(leader, "SET after v")
        sim.run_until(lambda: pages() == kept)
        assert len(sim.call(leader, "XRANGE kept - +")) == 1


def test_the_collection_cache_shrinks_to_make_room_for_keys(sim: Sim, wire: Wire) -> None:
    """The cache shrinks before any key is evicted or any write is rejected."""
    for number in range(200):
        wire([b"HSET", b"h%d" % number, *[b"%d" % word for word in range(1000)]])
    keys, collections = used(wire, "keys"), used(wire, "collections")
    assert collections > 10 << 20 > 10 * keys
    wire([b"CONFIG", b"SET", b"maxmemory", b"%d" % (keys + (5 << 20)), b"maxmemory-policy", b"allkeys-lru"])
    sim.run_until(lambda: used(wire, "collections") <= 5 << 20)
    assert wire("DBSIZE") == 200
    assert wire("SET more 1") == b"OK"
    wire("CONFIG SET maxmemory 0 collection-memory 0")
    sim.run_until(lambda: used(wire, "collections") <= 4 * COLLECTIONS_BYTES_MIN)
    assert wire("HGET h7 10") == b"11"
