"""Tests how a node frees the memory of collections: their orphaned parts, and their cache."""

from __future__ import annotations

import pytest

from respkv.admin.client import parse_info
from respkv.server.limits.eviction import COLLECTIONS_BYTES_MIN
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
def test_eviction_waits_for_gc_to_free_the_memory_of_evicted_keys(sim: Sim, wire: Wire) -> None:
    """Otherwise eviction would remove more keys than necessary."""
    for key in (b"a", b"b", b"c", b"d"):
        add(wire, key, 100_000)
    full = used(wire, "keys")
    wire([b"CONFIG", b"SET", b"maxmemory-policy", b"allkeys-random", b"maxmemory", b"%d" % (0.95 * full)])
    sim.run_until(lambda: used(wire, "keys") < 0.8 * full)
    sim.run(0.5)
    assert wire("DBSIZE") == 3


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
