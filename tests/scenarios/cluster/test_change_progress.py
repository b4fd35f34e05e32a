"""The percentage of a change does not run ahead if its last step has most of the data."""

from __future__ import annotations

from itertools import count

import pytest

from respkv.constants.tunables import Tunables
from respkv.control.planning import slot_plans
from respkv.keyspace.hash_slot import slot_of
from respkv.storage.engine import hash_of
from tests.scenarios.cluster.changes import progress
from tests.sim import cold
from tests.sim.cluster import Sim

TUNABLES = Tunables(page_items_max=8)
FEW = {f"key{number}": 1 for number in range(40)}
HUGE = f'"{"x" * (1 << 20)}"'


def last_tag(sim: Sim) -> str:
    """Returns a hash tag that the last migration to a second shard moves."""
    slots = slot_plans.to_new_shard(sim.world.cluster_map.topology, 1, 1024)[-1].slots
    return next(f"{{{number}}}" for number in count() if slot_of(b"%d" % number) in slots)


def run_to_step(sim: Sim, number: int) -> None:
    """Runs until the step `number` is the current one. A negative number counts from the end."""
    done = number % progress(sim).steps
    sim.run_until(lambda: progress(sim).steps_done == done)


@pytest.mark.slow
@pytest.mark.parametrize("database", [0, 3])
def test_keys_with_one_hash_tag_count_when_they_move(database: int) -> None:
    with Sim(nodes=1) as sim:
        tag = last_tag(sim)
        sim.client("a", db=database).mset(FEW | {f"{tag}{number}": 1 for number in range(400)})
        sim.operate("ADD-SHARD 1", wait=False)
        run_to_step(sim, -1)
        assert 0 < progress(sim).percent < 10
        sim.run_until("migration_handed_over")
        assert progress(sim).percent >= 60


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_an_uncached_large_collection_counts_by_its_pages(engine: str) -> None:
    with Sim(nodes=1, engine=engine, tunables=TUNABLES) as sim:
        sim.client("a").mset(FEW)
        sim.client("a").rpush(last_tag(sim), *range(3000))
        cold.evict(sim)
        sim.operate("ADD-SHARD 1", wait=False)
        run_to_step(sim, -1)
        assert progress(sim).percent == 0


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
@pytest.mark.parametrize("command", ["SET {}", "JSON.SET {} $", "HSET {} field"])
@pytest.mark.sample(3)
def test_an_uncached_huge_value_counts_by_its_bytes(engine: str, command: str) -> None:
    with Sim(nodes=1, engine=engine) as sim:
        sim.client("a").mset(FEW)
        sim.client("a").execute_command(*command.format(last_tag(sim)).split(), HUGE)
        cold.evict(sim)
        sim.operate("ADD-SHARD 1", wait=False)
        run_to_step(sim, -1)
        assert progress(sim).percent < 5


@pytest.mark.slow
def test_a_huge_value_that_the_sample_misses_holds_the_percentage_back() -> None:
    with Sim(nodes=1, engine="rocksdb") as sim:
        tag = last_tag(sim)
        *small, huge = sorted((f"{tag}{number}".encode() for number in range(200)), key=hash_of)
        sim.client("a").mset({f"key{number}": 1 for number in range(400)} | dict.fromkeys(small, 1) | {huge: HUGE})
        sim.operate("ADD-SHARD 1", wait=False)
        run_to_step(sim, -1)
        assert progress(sim).percent < 15


@pytest.mark.slow
def test_overwritten_values_do_not_count() -> None:
    with Sim(nodes=1) as sim:
        sim.client("a").set("key0", HUGE)
        sim.client("a").mset(FEW)
        sim.operate("ADD-SHARD 1", wait=False)
        run_to_step(sim, -1)
        assert progress(sim).percent >= 70


@pytest.mark.slow
def test_even_data_keeps_its_percentage_through_a_restart() -> None:
    with Sim(nodes=1) as sim:
        sim.client("a").mset({f"key{number}": 1 for number in range(1000)})
        sim.operate("ADD-SHARD 1", wait=False)
        run_to_step(sim, 5)
        sim.restart("a")
        run_to_step(sim, -1)
        assert 80 <= progress(sim).percent <= 87


def test_a_new_replica_counts_by_the_keys_of_its_shard() -> None:
    with Sim(nodes=1, shards=2) as sim:
        sim.client("a").mset(dict.fromkeys(sim.keys_of_shard(0, 10) + sim.keys_of_shard(1, 90), 1))
        sim.join()
        sim.operate("REPLICAS 2", wait=False)
        run_to_step(sim, -1)
        assert progress(sim).percent == 9  # the 90 keys also have 2 KiB


def test_a_new_replica_counts_by_the_bytes_of_its_shard() -> None:
    with Sim(nodes=1, shards=2) as sim:
        sim.client("a").mset(dict.fromkeys(sim.keys_of_shard(0, 10), 1) | dict.fromkeys(sim.keys_of_shard(1, 1), HUGE))
        sim.join()
        sim.operate("REPLICAS 2", wait=False)
        run_to_step(sim, -1)
        assert progress(sim).percent < 5
