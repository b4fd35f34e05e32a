"""A migration of data that is not cached neither blocks the event loop nor reads one record at a time."""

from __future__ import annotations

import pytest

from respkv.keyspace.system import PAGES_BUCKET
from respkv.shard.migration import rows
from respkv.shard.protocol.migration import not_caught_up
from tests.scenarios.shard.migration.support import MigrationSim, movers_paused
from tests.sim import cold
from tests.sim.slot_moves import finish_move

LATENCY_S = 0.02
KEYS = [f"{{g}}{number}" for number in range(200)]
ENGINES = pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])


def evict(sim):
    sim.run(1.5)  # maintenance reads new records once
    cold.evict(sim, page_bytes=1)
    cold.set_latency(sim, LATENCY_S)


@ENGINES
def test_the_reads_of_large_values_overlap(engine):
    with MigrationSim(engine=engine) as sim:
        values = [key.ljust(5000, "v") for key in KEYS]
        sim("MSET " + " ".join(map("{} {}".format, KEYS, values)))
        evict(sim)
        began_at = sim.world.now
        sim.stage("g")
        assert cold.counts(sim, "a").requests >= len(KEYS)
        assert sim.world.now - began_at < len(KEYS) * LATENCY_S / 5
        finish_move(sim)
        assert sim("MGET " + " ".join(KEYS)) == [value.encode() for value in values]


@ENGINES
def test_every_step_of_a_migration_may_find_its_data_evicted(engine):
    with MigrationSim(engine=engine, page_items_max=8, migration_large_key_bytes=8192, large_string_bytes=8192) as sim:
        fields = " ".join(f"f{number} v" for number in range(50))
        for command in (f"HSET {{g}}hash {fields}", f"HSET {{s}}stays {fields}", "HEXPIRE {g}hash 999 FIELDS 1 f1"):
            sim(command)
        sim("SETRANGE {g}large 50000 x")
        sim("APPEND {g}large y")
        sim("SCRIPT LOAD return(1)")
        reads = ("HGETALL {g}hash", "HGETALL {s}stays", "GET {g}large")
        before, pages = list(map(sim, reads)), sim.machine(1).engine.bucket_size(PAGES_BUCKET)
        evict(sim)
        sim.stage("g")
        evict(sim)
        with movers_paused():
            assert sim.try_handover() is None
            evict(sim)
        finish_move(sim)
        assert list(map(sim, reads)) == before
        assert sum(sim.machine(shard).engine.bucket_size(PAGES_BUCKET) for shard in (1, 2)) == pages


def test_keys_that_change_while_their_part_waits_for_the_disk_are_copied_again():
    with MigrationSim(engine="bitcask") as sim:
        old = "o" * 5000  # too large for a bulk read
        sim(f"MSET {{g}}cold {old} {{g}}deleted {old}")
        sim.run(0.01)
        cold.evict(sim, page_bytes=1)
        sim(f"MSET {{g}}kept {old} {{g}}written {old}")
        sim.begin("g")
        copy = sim.run_until(lambda: sim.machine(1).migration.copy)
        sim.run_until(lambda: copy.copied_keys)
        cold.hang(sim)
        sim.run(0.5)
        assert (copy.copied_keys, copy.parts) == (2, 0)
        assert (sim("SET {g}written new"), sim("DEL {g}deleted")) == (b"OK", 1)
        cold.release(sim)
        finish_move(sim)
        assert sim("MGET {g}cold {g}deleted {g}kept {g}written") == [old.encode(), None, old.encode(), b"new"]


@ENGINES
def test_a_handover_is_refused_until_the_last_changes_are_fetched(engine):
    with MigrationSim(engine=engine) as sim:
        sim.stage("g")
        with movers_paused():
            sim("MSET " + " ".join(f"{key} v" for key in KEYS[:20]))
            evict(sim)
            assert sim.try_handover() == not_caught_up()
            sim.run(3 * LATENCY_S)
            assert sim.try_handover() is None
        assert sim("MGET " + " ".join(KEYS[:20])) == [b"v"] * 20


def test_a_copy_prefetches_a_bounded_number_of_bytes(monkeypatch):
    monkeypatch.setattr(rows, "PREFETCH_BYTES", 300_000)
    with MigrationSim(engine="bitcask") as sim:
        for key in KEYS[:20]:
            sim(f"SETRANGE {key} 100000 v")
        evict(sim)
        sim.begin("g")
        sim.run_until("part_proposed")
        assert cold.counts(sim, "a").size_bytes < 1_200_000
