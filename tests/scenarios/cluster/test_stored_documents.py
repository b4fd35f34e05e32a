"""JSON documents survive failovers, refills and migrations, and move between shards."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from respkv.documents.codec import serialize
from tests.sim.cluster import Sim

PADDING = "x" * 20_000


def create(sim: Sim, key: str, padding: str = PADDING) -> None:
    assert sim.call("a", ["JSON.SET", key, "$", serialize({"padding": padding, "log": []})]) == b"OK"


def append(sim: Sim, node: str, keys: list[str], number: int) -> None:
    """Appends the next number, counting from 0, to the array of each key."""
    wire = sim.send(node, *(f"JSON.ARRAPPEND {key} .log {number}" for key in keys))
    assert wire.replies(len(keys)) == [number + 1] * len(keys)


def assert_logs(sim: Sim, keys: list[str], count: int, padding: str = PADDING) -> None:
    expected = serialize({"padding": padding, "log": list(range(count))})
    assert all(sim.call(sim.running[0], f"JSON.GET {key}") == expected for key in keys)
    sim.wait_caught_up()
    sim.assert_replicas_equal()


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_changes_survive_a_failover_during_a_migration_a_refill_and_a_power_loss(engine: str) -> None:
    if engine == "rocksdb":
        pytest.importorskip("rocksdict")
    with Sim(nodes=3, shards=1, engine=engine, tunables=Tunables(migration_large_key_bytes=10_000)) as sim:
        keys = [f"k{number}" for number in range(6)]
        for key in keys:
            create(sim, key)
        for number in range(90):  # more deltas than a chain holds
            append(sim, "b", keys[:2], number)
        sim.send("b", *(f"COPY k0 {key} REPLACE" for key in keys[2:])).replies(4)
        sim.operate("ADD-SHARD 1", wait=False)
        sim.run_until("part_proposed")
        append(sim, "b", keys, 90)
        sim.kill("a")
        sim.leader(0)
        sim.rejoin("a")
        for number in range(91, 100):
            sim.run(0.2)
            append(sim, "c", keys, number)
        sim.wait_for_change()
        assert set(map(sim.shard_of, keys)) == {0, 1}
        append(sim, "a", keys, 100)
        assert_logs(sim, keys, 101)
        sim.restart("abc", power=True)
        sim.wait_ready()
        assert_logs(sim, keys, 101)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_a_migration_copies_a_large_document_once_while_it_changes(engine: str) -> None:
    if engine == "rocksdb":
        pytest.importorskip("rocksdict")
    with Sim(nodes=1, shards=2, engine=engine) as sim:
        (key,), padding = sim.keys_of_shard(1), "x" * (5 << 20)
        create(sim, key, padding)
        migration, count = sim.replica("a", 1).machine.migration, 0
        sim.operate("REMOVE-SHARD 1", wait=False)
        sim.run_until(lambda: migration.copy is not None and migration.copy.copied_keys > 0)
        copy = migration.copy
        assert sim.call("a", f"EXPIRE {key} 1000") == 1
        while sim.shard_of(key):
            append(sim, "a", [key], count)
            count += 1
            sim.run(0.02)
        sim.wait_for_change()
        assert copy.copied_keys > 1
        assert copy.copied_bytes < 1.1 * len(padding)
        assert sim.call("a", f"TTL {key}") > 0
        assert_logs(sim, [key], count, padding)


def test_a_document_is_copied_and_renamed_across_shards() -> None:
    with Sim(nodes=3, shards=3) as sim:
        first, second, third = (sim.keys_of_shard(shard)[0] for shard in range(3))
        create(sim, first)
        append(sim, "b", [first], 0)
        assert sim.call("b", f"EXPIRE {first} 1000") == 1
        assert sim.call("c", f"COPY {first} {second}") == 1
        assert sim.call("c", f"RENAME {first} {third}") == b"OK"
        append(sim, "a", [second, third], 1)
        assert_logs(sim, [second, third], 2)
        assert (sim.call("a", f"EXISTS {first}"), sim.call("a", f"TTL {third}") > 0) == (0, True)
        assert len(set(sim.call("a", f"DEBUG DIGEST-VALUE {first} {second} {third}"))) == 2
        assert b"encoding:raw" in sim.call("a", f"DEBUG OBJECT {second}")
        sim.call("a", f"PEXPIRE {second} 100")
        sim.run_until(lambda: second.encode() not in sim.replica("a", 1).machine.engine)


def test_documents_are_evicted() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", "CONFIG SET max-data-bytes 200000 maxmemory-policy allkeys-lru")
        for number in range(20):
            create(sim, f"k{number}")
            sim.run(0.2)
        assert 5 < sim.call("a", "DBSIZE") < 10
