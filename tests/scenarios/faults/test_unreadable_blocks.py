"""Background work that is the first to read a bad sector starts a repair. See also `tests.crash.test_bad_sectors`."""

from __future__ import annotations

from itertools import chain

import pytest

from tests.sim.faults.corrupt_replicas import verify_data
from tests.sim.faults.corruption import deterministic_cluster, files_with, settle, store, value_of, wait_intact
from tests.sim.mutations import finds
from tests.sim.storage import SMALL_FILES
from tests.support.damage import UNREADABLE_MARK, Damage, read_errors

pytestmark = pytest.mark.slow
KEYS = [f"key:{number}" for number in range(16)]


@pytest.fixture(autouse=True)
def _read_errors():
    with read_errors():
        yield


def cluster(engine="bitcask"):
    return deterministic_cluster(engine, read_cache_bytes=0, **SMALL_FILES)


def make_unreadable(sim, name, key):
    part = value_of(key)[2000:2100]
    for file in files_with(sim, name, part, "shard-0"):
        sim[name].disk.damage(file, Damage.UNREADABLE, file.read_bytes().index(part))


def assert_repaired(sim, name):
    sim.run_until(lambda: sim.events("replica_damaged", on=name), "the bad sector is found", 10)
    wait_intact(sim, 30)
    sim.run(1)  # for the merge to delete the old file
    assert not files_with(sim, name, UNREADABLE_MARK, "shard-0")
    assert [sim.call(name, ["GET", key]) for key in KEYS] == [value_of(key) for key in KEYS]


@finds("comparison_ignores_read_errors", "repair_reads_dead_records")
def test_a_comparison_finds_a_bad_sector_of_a_follower():
    with cluster() as sim:
        store(sim, KEYS)
        sim.run(30)  # until no merge or hint is due
        make_unreadable(sim, "c", KEYS[5])
        sim.act("a", sim["a"].server.verifier.start)
        assert_repaired(sim, "c")


@finds("hints_not_verified")
def test_an_unreadable_hint_does_not_block_snapshots():
    with cluster() as sim:
        sim.kill("c")
        store(sim, KEYS)
        sim.run_until(lambda: sim.replica("a").engine.files[0].hinted)
        sim["a"].disk.damage(sim.replica("a").engine.files[0].hint_path, Damage.UNREADABLE)
        sim.start("c")
        sim.run_until("snapshot_installed", seconds=10)


def test_a_compaction_of_rocksdb_finds_a_bad_sector():
    with cluster("rocksdb") as sim:
        store(sim, KEYS)
        make_unreadable(sim, "c", KEYS[5])
        sim.call("c", "BGREWRITEAOF")
        sim.run_until(lambda: sim.info("c")["aof_rewrite_in_progress"] == "0")
        settle(sim)
        assert_repaired(sim, "c")


@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_replicas_with_different_bad_sectors_repair_each_other(engine):
    """RocksDB stores small values with their keys, so no replica can list all keys."""
    values = {f"small:{number}": value_of(f"small:{number}")[2000:3000] for number in range(100)}
    with cluster(engine) as sim:
        sim.call("a", ["MSET", *chain.from_iterable(values.items())])
        store(sim, KEYS)
        content = files_with(sim, "a", values["small:0"][:100])[0].read_bytes()
        in_file_order = sorted(values, key=lambda key: content.find(values[key][:100]))
        for name, key in zip("abc", in_file_order[25::25], strict=True):
            make_unreadable(sim, name, key)
            verify_data(sim[name])
        sim.run_until(lambda: all(sim.events("replica_damaged", on=name) for name in "abc"))
        assert_repaired(sim, "a")
        assert sim.call("a", ["MGET", *values]) == list(values.values())
