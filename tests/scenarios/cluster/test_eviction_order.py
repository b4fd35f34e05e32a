"""A cache evicts the keys that Redis would, also if they are on different shards."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim
from tests.support.wire import Wire

VALUE = "x" * 1000
ROOM = 300  # the limit, in keys with that value


def cache(policy: str, nodes: int = 1, shards: int = 1) -> Sim:
    return Sim(nodes=nodes, shards=shards, engine="bitcask", max_data_bytes=ROOM * 1040, maxmemory_policy=policy)


def names(pattern: str, count: int) -> list[str]:
    return [pattern % number for number in range(count)]


def write(sim: Sim, wire: Wire, keys: list[str], options: str = "") -> None:
    """Writes 200 keys a second, none of which may be refused."""
    for start in range(0, len(keys), 20):
        assert set(wire.pipeline(*(f"SET {key} {VALUE} {options}" for key in keys[start : start + 20]))) == {b"OK"}
        sim.run(0.1)


def count(wire: Wire, keys: list[str]) -> int:
    return int(str(wire(f"EXISTS {' '.join(keys)}")))


@pytest.mark.parametrize("shards", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_lru_keeps_the_keys_that_a_script_reads_on_one_shard(shards: int) -> None:
    hot = names("{hot}%d", ROOM // 2)
    read = b"for number = 0, %d do redis.call('GET', '{hot}' .. number) end" % (len(hot) - 1)
    with cache("allkeys-lru", shards, shards) as sim, sim.connect("a") as wire:
        write(sim, wire, hot)
        for number in range(2 * ROOM // 20):
            assert wire([b"EVAL", read, b"1", b"{hot}0"]) is None
            write(sim, wire, names(f"page:{number}:%d", 20))
        assert count(wire, hot) >= 0.9 * len(hot)
        assert int(str(wire("DBSIZE"))) < 1.2 * ROOM


@pytest.mark.slow
def test_lfu_evicts_unread_keys_first_also_after_a_restart() -> None:
    unread, wanted = names("old:%d", 130), names("use:%d", 130)
    with cache("allkeys-lfu") as sim:
        write(sim, sim.connect("a"), unread + wanted)
        sim.kill("a")
        sim.rejoin("a")
        wire = sim.connect("a")
        wire(f"MGET {' '.join(wanted)}")
        sim.run(130)
        write(sim, wire, names("new:%d", 100))
        assert count(wire, wanted) >= 125


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_keys_of_all_shards_are_compared(nodes: int) -> None:
    sessions = names("{app}:session:%d", ROOM // 2)
    with cache("volatile-ttl", nodes, 3) as sim, sim.connect("a") as wire:
        write(sim, wire, sessions, "EX 1000000")
        write(sim, wire, names("page:%d", 3 * ROOM), "EX 3600")
        assert count(wire, sessions) >= 0.95 * len(sessions)
        assert int(str(wire("DBSIZE"))) < 1.2 * ROOM


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-random"])
def test_no_write_is_refused_while_another_leader_has_victims(policy: str) -> None:
    with cache(policy, 3, 3) as sim, sim.connect("a") as wire:
        write(sim, wire, names("job:%d", ROOM // 4))
        write(sim, wire, names("{cache}:%d", 2 * ROOM), "EX 3600")
        assert int(str(wire("DBSIZE"))) < 1.2 * ROOM
        assert sim.leaders == "abc"


@pytest.mark.slow
def test_a_node_is_full_if_the_leader_that_has_its_victims_does_not_evict() -> None:
    with Sim(nodes=3, shards=3, engine="bitcask") as sim, sim.connect("a") as wire:
        write(sim, wire, sim.keys_of_shard(1, 20), "EX 3600")
        wire("CONFIG SET max-data-bytes 10kb maxmemory-policy volatile-lru")
        sim.run_until(lambda: sim["a"].server.resources.evictor.is_full, seconds=15)
        assert wire("DBSIZE") == 20


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["volatile-lru", "allkeys-random"])
def test_a_leader_below_its_limit_evicts_for_a_node_that_holds_other_shards(policy: str) -> None:
    with Sim(nodes=4, shards=4, engine="bitcask", max_data_bytes=ROOM * 1040, maxmemory_policy=policy) as sim:
        placement = [each.replicas for each in sim.world.cluster_map.topology.live_shards]
        cached = next(shard for shard in range(4) if sim.leader(shard) != "a" and "a" in placement[shard])
        other = next(shard for shard in range(4) if sim.leader(cached) not in placement[shard])
        if sim.leader(other) != "a":
            sim.transfer(other, "a")
        wire, jobs = sim.connect("a"), sim.keys_of_shard(other, ROOM // 2, "job")
        write(sim, wire, jobs)
        write(sim, wire, sim.keys_of_shard(cached, 9 * ROOM // 10), "EX 3600")
        sim.run(12)
        used = [int(sim.info(name, "memory")["used_data_bytes"]) for name in sim.running]
        assert 0.9 * ROOM * 1040 < max(used) <= ROOM * 1040
        assert count(wire, jobs) >= (1 if policy == "volatile-lru" else 0.3) * len(jobs)
        assert not sim.events("node_degraded")
