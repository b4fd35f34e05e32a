"""A corrupt leader cannot send a snapshot, and a replica that needs one cannot take over. One of them must give way."""

from __future__ import annotations

import shutil

import pytest

from tests.sim.capacity import Capacity, remove_limit
from tests.sim.cluster import Sim
from tests.sim.corruption import corrupt_value, has_intact_copy, store, value_of, wait_intact
from tests.sim.storage import SMALL_FILES, edited, trim_logs
from tests.support.replies import error

pytestmark = pytest.mark.slow
KEYS = [f"key:{number}" for number in range(5)]


@pytest.fixture
def sim(request):
    """A cluster in which c is down, and has `KEYS` but will need a snapshot."""
    with Sim(3, read_cache_bytes=0, engine=getattr(request, "param", "bitcask"), **SMALL_FILES) as sim:
        store(sim, KEYS)
        sim.connect("a").pipeline("APPEND key:3 tail", "EXPIRE key:3 9000")
        sim.wait_caught_up()
        sim.kill("c")
        sim.call("a", "SET missed 1")
        trim_logs(sim)
        yield sim


@pytest.mark.parametrize("sim", ["bitcask", "rocksdb"], indirect=True)
def test_a_lagging_replica_supplies_the_keys_that_have_not_changed(sim):
    corrupt_value(sim, "ab", "key:2")
    corrupt_value(sim, "ab", "key:3")
    sim.call("a", "CLUSTER VERIFY START")
    sim.run(10)
    sim.start("c")
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.client("b").mget("key:2", "key:3") == [value_of("key:2"), value_of("key:3") + b"tail"]
    assert sim.call("b", "TTL key:3") > 8000


def test_a_leader_that_needs_a_lagging_replica_to_commit_gets_its_key_from_it(sim):
    with edited(sim, "b") as root:
        shutil.rmtree(root / "shard-0")
    corrupt_value(sim, "a", "key:2")
    sim.restart("a")
    sim.start("bc")
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.call("a", "GET key:2") == value_of("key:2")


def test_a_lagging_replica_does_not_supply_an_outdated_value(sim):
    sim.call("a", ["SET", "key:2", value_of("newer")])
    trim_logs(sim)
    corrupt_value(sim, "ab", "newer")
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
    assert sim.client("c").mget(KEYS[:3]) == list(map(value_of, KEYS[:3]))


@pytest.mark.parametrize("sim", ["bitcask", "rocksdb"], indirect=True)
def test_a_corrupt_leader_waits_for_a_replica_that_has_only_just_stopped(sim, monkeypatch):
    leader = sim.replica("a")
    corrupt_value(sim, "a", "key:2")
    with monkeypatch.context() as patch:
        patch.setattr(leader, "send_snapshots", lambda: None)
        sim.start("c")
        sim.run_until(lambda: "c" in leader.group.needs_snapshot and not leader.group.learners)
        sim.kill("b")
        sim.send("a", "GET key:2")
        sim.run(0.2)
    assert leader.group.is_responsive("b")
    sim.act("a", leader.send_snapshots)
    sim.run(3)
    assert not sim.events("damaged_files_kept")
    sim.start("b")
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.call("c", "GET key:2") == value_of("key:2")


@pytest.mark.parametrize("sim", ["bitcask", "rocksdb"], indirect=True)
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


@pytest.mark.parametrize("sim", ["bitcask", "rocksdb"], indirect=True)
@pytest.mark.campaign
def test_a_key_that_is_intact_on_a_halted_and_a_lagging_replica_is_not_lost(sim):
    Capacity(sim["b"].disk, 0, is_contended=True)
    sim.send("a", ["SET", "large", bytes(100_000)])
    sim.run_until("replica_halted", on="b")
    sim.run(1)
    corrupt_value(sim, "a", "key:2")
    sim.start("c")
    sim.run(40)
    remove_limit(sim["b"].disk)
    wait_intact(sim)
    assert sim.call("c", "GET key:2") == value_of("key:2")
