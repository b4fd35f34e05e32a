"""A corrupt leader cannot send a snapshot, and a replica that needs one cannot take over. One of them must give way."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.log import VoterStatus
from respkv.raft.messages import INTRODUCE, Introduce
from tests.sim.cluster import Sim
from tests.sim.faults.capacity import Capacity, refuse_opening, remove_limit
from tests.sim.faults.corruption import (
    corrupt_value,
    corrupt_value_and_checksum,
    has_intact_copy,
    store,
    value_of,
    wait_intact,
)
from tests.sim.faults.degraded import degrade
from tests.sim.mutations import finds
from tests.sim.storage import SMALL_FILES, edited, replace_directory, trim_logs
from tests.support.replies import error

pytestmark = pytest.mark.slow
KEYS = [f"key:{number}" for number in range(5)]


@contextmanager
def lagging_cluster(engine: str, *changes: str) -> Iterator[Sim]:
    """A cluster in which c is down, and has `KEYS` but will need a snapshot."""
    with Sim(3, read_cache_bytes=0, engine=engine, **SMALL_FILES) as sim:
        for change in changes:
            sim.operate(change)
            sim.transfer(0, "a")
        store(sim, KEYS)
        sim.connect("a").pipeline("APPEND key:3 tail", "EXPIRE key:3 9000")
        sim.wait_caught_up()
        sim.kill("c")
        sim.call("a", "SET missed 1")
        trim_logs(sim)
        yield sim


@pytest.fixture
def sim(request):
    with lagging_cluster(getattr(request, "param", "bitcask")) as sim:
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


def halt(sim: Sim, name: str) -> None:
    Capacity(sim[name].disk, 0, is_contended=True)
    sim.send("a", ["SET", "large", bytes(100_000)])
    sim.run_until("replica_halted", on=name)
    sim.run(1)


def lose_no_key_beside_a_halted_and_a_lagging_replica(engine: str) -> None:
    with lagging_cluster(engine) as sim:
        halt(sim, "b")
        corrupt_value_and_checksum(sim, "a", "key:2")
        sim.start("c")
        sim.run_until("replica_damaged", on="a")
        sim.run(3)
        assert not sim.events("damaged_files_kept")
        remove_limit(sim["b"].disk)
        sim.run_until("snapshot_installed", on="c")
        wait_intact(sim)
        assert sim.call("c", "GET key:2") == value_of("key:2")


@finds("halted_voter_not_awaited")
def test_a_key_that_is_intact_on_a_halted_and_a_lagging_replica_is_not_lost():
    lose_no_key_beside_a_halted_and_a_lagging_replica("bitcask")


@finds("halted_voter_not_awaited")
def test_a_block_that_is_intact_on_a_halted_and_a_lagging_replica_is_not_lost():
    lose_no_key_beside_a_halted_and_a_lagging_replica("rocksdb")


@finds("halted_voter_taken_for_lagging", "resumed_voter_taken_for_lagging")
def test_a_halted_replica_that_asks_for_a_snapshot_gets_none_with_a_marker_for_its_key():
    with Sim(
        3, read_cache_bytes=0, engine="bitcask", tunables=Tunables(halted_snapshot_after_s=3), **SMALL_FILES
    ) as sim:
        store(sim, KEYS)
        halt(sim, "b")
        corrupt_value_and_checksum(sim, "ac", "key:2")
        leader = sim.replica("a")
        sim.run_until(lambda: "b" in leader.group.needs_snapshot and leader.repair.keys.unreadable)
        sim.run(3)
        assert not sim.events("damaged_files_kept")
        remove_limit(sim["b"].disk)
        sim.run_until(lambda: "b" not in leader.group.learners)
        assert not leader.group.needs_snapshot
        wait_intact(sim)
        assert sim.call("b", "GET key:2") == value_of("key:2")


@finds("repair_source_stays_halted")
def test_a_replica_that_saves_its_last_space_resumes_to_repair_the_leader():
    for engine in ("bitcask", "rocksdb"):
        with lagging_cluster(engine) as sim:
            corrupt_value_and_checksum(sim, "a", "key:2")
            degrade(sim["b"], 0.1)
            sim.run(2)
            sim.start("c")
            sim.run_until("replica_halted", on="b")
            sim.run_until("snapshot_installed", seconds=20, on="c")
            assert sim.call("c", "GET key:2") == value_of("key:2")


def test_a_leader_does_not_wait_for_a_replica_that_has_lost_its_disk(sim):
    replace_directory(sim, "b", {})
    corrupt_value(sim, "a", "key:2")
    sim.start("bc")
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.call("b", "GET key:2") == value_of("key:2")


@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_a_leader_does_not_wait_for_a_wiped_replica_that_needs_a_commit_to_rejoin(engine):
    with lagging_cluster(engine, "REPLICAS 2", "REPLICAS 3") as sim:
        replace_directory(sim, "b", {})
        corrupt_value(sim, "a", "key:2")
        sim.start("bc")
        sim.run_until("snapshot_installed", on="c")
        sim.run_until("snapshot_installed", on="b")
        wait_intact(sim)
        assert sim.call("b", "GET key:2") == value_of("key:2")


def test_a_leader_waits_for_a_founder_that_has_lost_only_its_journal(sim):
    with edited(sim, "b") as root:
        shutil.rmtree(root / "journal")
    corrupt_value_and_checksum(sim, "a", "key:2")
    introductions = sim.hold(INTRODUCE, sources="b", targets="c")
    sim.start("bc")
    sim.run(10)
    assert not sim.events("damaged_files_kept")
    introductions.release()
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.call("c", "GET key:2") == value_of("key:2")


def attempt_copy(sim: Sim) -> None:
    """Makes a find its corrupt value, and prepare its files as a migration does, or a snapshot for a new replica."""
    sim.call("a", "GET key:2")
    sim.run(1)
    sim.act("a", sim.replica("a").repair.prepare_copy)
    sim.run(2)


@finds("marks_while_voters_are_away")
def test_another_copy_does_not_mark_a_key_that_a_halted_and_a_stopped_replica_have():
    with lagging_cluster("bitcask") as sim:
        halt(sim, "b")
        corrupt_value_and_checksum(sim, "a", "key:2")
        attempt_copy(sim)
        sim.start("c")
        sim.run(5)
        assert not sim.events("snapshot_sending")
        assert [each["voters"] for each in sim.events("repair_postponed")] == [["b", "c"]]
        remove_limit(sim["b"].disk)
        sim.run_until("snapshot_installed", on="c")
        wait_intact(sim)
        assert sim.call("c", "GET key:2") == value_of("key:2")


def test_a_key_with_a_marker_does_not_make_a_lagging_replica_wait_for_a_lost_node(sim):
    corrupt_value_and_checksum(sim, "ab", "key:2")
    attempt_copy(sim)
    sim.kill("b")
    sim.restart("a")
    sim.start("c")
    sim.run_until("snapshot_installed", on="c", seconds=10)
    assert sim.call("a", "DEL key:2") == 1


@pytest.mark.parametrize("sim", ["bitcask", "rocksdb"], indirect=True)
def test_a_leader_with_a_lost_key_does_not_wait_for_a_degraded_node_that_has_lost_its_disk(sim):
    replace_directory(sim, "c", {})
    corrupt_value_and_checksum(sim, "ab", "key:2")
    degrade(sim["c"], 0.7)
    sim.start("c")
    sim.run_until("snapshot_sending", peer="c")
    assert not sim.events("repair_postponed")


def test_a_leader_waits_for_a_replica_that_has_no_space_to_open_its_data(sim, monkeypatch):
    sim.kill("b")
    with monkeypatch.context() as patch:
        refuse_opening(sim["b"].disk, patch)
        sim.start("b")
        assert sim.events("replica_halted", on="b")
        corrupt_value_and_checksum(sim, "a", "key:2")
        sim.start("c")
        sim.run(15)
        assert not sim.events("damaged_files_kept")
    sim.run_until("snapshot_installed", on="c")
    wait_intact(sim)
    assert sim.call("c", "GET key:2") == value_of("key:2")


def test_an_outdated_introduction_does_not_keep_a_voter_from_taking_over():
    with Sim() as sim:
        leader, voter = sim.replica("a"), sim.replica("c").voter_recovery
        outdated = Introduce(INTRODUCE, 0, voter._since, voter._identity.incarnation, int(VoterStatus.NEW))
        leader.voter_recovery.receive("c", outdated)
        assert leader.group.may_lead("c")
