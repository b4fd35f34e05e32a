"""A corrupt leader cannot send a snapshot, and a replica that needs one cannot take over. One of them must give way."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim
from tests.sim.corruption import corrupt_value, has_intact_copy, store, value_of, wait_intact
from tests.sim.storage import SMALL_FILES, trim_logs
from tests.support.replies import error

KEYS = [f"key:{number}" for number in range(5)]


@pytest.fixture
def sim():
    """A cluster in which c is down, and has `KEYS` but will need a snapshot."""
    with Sim(3, read_cache_bytes=0, engine="bitcask", **SMALL_FILES) as sim:
        store(sim, KEYS)
        sim.kill("c")
        sim.call("a", "SET missed 1")
        trim_logs(sim)
        yield sim


def test_a_replica_catches_up_although_only_it_has_a_key_intact(sim):
    corrupt_value(sim, "ab", "key:2")
    sim.start("c")
    sim.run_until("snapshot_installed", on="c")
    assert "the value is corrupt on disk" in error(sim.call("c", "GET key:2"))
    assert has_intact_copy(sim, "c", "key:2")
    sim.kill("b")
    assert sim.call("c", "SET key:2 new") == b"OK"


def test_a_replica_catches_up_although_both_others_must_replace_their_files(sim):
    for name, key in zip("ab", KEYS, strict=False):
        for hint in sim[name].disk.root.glob("shard-0/*.hint"):
            sim[name].disk.flip_bit(hint, 0)
        corrupt_value(sim, name, key)
    sim.start("c")
    sim.run_until("replica_damaged", on="a")
    sim.call("b", "CLUSTER VERIFY START")
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.client("c").mget(KEYS) == list(map(value_of, KEYS))


def test_a_key_that_is_intact_on_an_absent_and_a_lagging_replica_is_not_lost(sim):
    sim.kill("b")
    corrupt_value(sim, "a", "key:2")
    sim.start("c")
    sim.run(20)
    assert not sim.events("damaged_files_kept")
    sim.start("b")
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.call("c", "GET key:2") == value_of("key:2")
