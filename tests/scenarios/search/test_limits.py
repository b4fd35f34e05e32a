"""The time and memory that search may take."""

from __future__ import annotations

from tests.scenarios.search.support import CREATE, RED, add_red, found, red
from tests.sim.cluster import Sim
from tests.sim.executions import slow_down

LOADING = "FT.SEARCH docs * LIMIT 0 1000"  # it checks the time after each document


def test_a_slow_query_blocks_neither_reads_nor_other_shards() -> None:
    with Sim(nodes=1, shards=2) as sim:
        sim.call("a", CREATE)
        keys, replica = add_red(sim, 40, "doc:{a}"), sim.replica("a", sim.shard_of("{a}"))
        (elsewhere,) = sim.keys_of_shard(1 - sim.shard_of("{a}"))
        assert red(sim) == keys
        slow_down(replica, lambda: True)
        slow = sim.send("a", f"{LOADING} TIMEOUT 0")
        sim.run_until(lambda: replica.leader_role.is_suspended)
        assert sim.connect("a").pipeline("HGET doc:{a}1 color", f"SET {elsewhere} 1") == [b"red", b"OK"]
        assert replica.leader_role.is_suspended
        write = sim.send("a", "DEL doc:{a}1")
        assert (slow.reply()[0], write.reply()) == (40, 1)


def test_a_query_past_its_time_limit_fails_and_returns_nothing(sim: Sim) -> None:
    sim.call("a", CREATE)
    keys = add_red(sim, 200)
    assert red(sim) == keys
    slow_down(sim.replica("a"), lambda: True)
    assert "Timeout limit was reached after 100 ms" in str(sim.call("b", f"{LOADING} TIMEOUT 100"))
    assert "Timeout limit was reached after 2000 ms" in str(sim.call("b", LOADING))
    assert (sim.leaders, sim.call("b", "DEL doc:0")) == ("a", 1)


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
    with Sim(nodes=1) as sim:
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
    with Sim(nodes=1) as sim:
        limit_bytes = sum(fill_with_terms(sim)) // 2
        sim.call("a", f"CONFIG SET maxmemory-policy allkeys-random maxmemory {limit_bytes}")
        sim.run(3)
        assert int(sim.info("a")["used_memory_indexes"]) < limit_bytes
        assert 35 <= len(red(sim)) == sim.call("a", "DBSIZE") <= 50
