"""Index memory counts toward `maxmemory`."""

from __future__ import annotations

from tests.scenarios.search.support import RED, found, red
from tests.sim.cluster import Sim


def fill_with_terms(sim: Sim) -> tuple[int, int]:
    """Returns the memory of the keys, and that of an index that is much larger."""
    wire = sim.connect("a")
    wire("FT.CREATE docs PREFIX 1 doc: SCHEMA color TAG body TEXT")
    for number in range(100):
        wire(["HSET", f"doc:{number}", "color", "red", "body", " ".join(f"w{number}x{each}" for each in range(100))])
    assert len(found(wire(RED))) == 100
    info = sim.info("a")
    assert info["used_memory_indexes"] == info["search_used_memory_indexes"]
    return int(info["used_memory_keys"]), int(info["used_memory_indexes"])


def test_index_memory_counts_toward_maxmemory() -> None:
    with Sim(nodes=1, engine="bitcask") as sim:
        keys_bytes, index_bytes = fill_with_terms(sim)
        assert index_bytes > 5 * keys_bytes
        sim.call("a", f"CONFIG SET maxmemory {keys_bytes + index_bytes // 2}")
        sim.run(0.5)
        assert str(sim.call("a", "HSET doc:x color red")).startswith("OOM")
        assert len(red(sim)) == 100
        assert sim.call("a", "FT.DROPINDEX docs") == b"OK"
        sim.run(0.5)
        assert sim.call("a", "HSET doc:x color red") == 1


def test_eviction_stops_once_the_index_is_small_enough() -> None:
    with Sim(nodes=1, engine="bitcask") as sim:
        limit_bytes = sum(fill_with_terms(sim)) // 2
        sim.call("a", f"CONFIG SET maxmemory-policy allkeys-random maxmemory {limit_bytes}")
        sim.run(3)
        assert int(sim.info("a")["used_memory_indexes"]) < limit_bytes
        assert 35 <= len(red(sim)) == sim.call("a", "DBSIZE") <= 50
