"""The caches of a node's replicas share the node's limits."""

from __future__ import annotations

from tests.sim.cluster import Sim

LIMIT_BYTES = 6 << 20


def test_a_new_shard_halves_the_caches_of_the_other_replica():
    with Sim(nodes=1, engine="rocksdb", read_cache_bytes=LIMIT_BYTES) as sim:
        cache = sim.replica("a").engine.cache
        before = cache.limit_bytes
        sim.operate("ADD-SHARD 1", wait=False)
        sim.run_until("shard_founded")
        assert cache.limit_bytes == before // 2


def test_the_pages_for_reads_beside_a_slow_command_follow_the_limit():
    with Sim(nodes=1) as sim:
        assert sim.call("a", f"CONFIG SET collection-memory {LIMIT_BYTES}") == b"OK"
        sim.run(1)
        assert sim.replica("a").machine.reader().db.pages.limit_bytes == LIMIT_BYTES // 4
