"""A replica whose data cannot be opened keeps its Raft log and its vote, and never passes its empty data on."""

from __future__ import annotations

import os

import pytest

from respkv.raft.messages import SNAPSHOT_BEGIN
from respkv.shard.replica.quarantine import quarantines_of
from tests.sim.cluster import Sim
from tests.sim.faults.capacity import Capacity, refuse_opening, remove_limit
from tests.sim.faults.corruption import break_metadata, corrupt_value, has_intact_copy, store, value_of, wait_intact
from tests.sim.mutations import finds
from tests.sim.storage import SMALL_FILES, trim_logs

KEYS = [f"key:{number}" for number in range(10)]
on_both_engines = pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])


def cluster(engine="bitcask"):
    return Sim(read_cache_bytes=0, engine=engine, disk_headroom_bytes=1 << 16, **SMALL_FILES)


def assert_all_values(sim):
    wait_intact(sim)
    assert [sim.call("a", ["GET", key]) for key in KEYS] == [value_of(key) for key in KEYS]


def quarantines(sim, name):
    return quarantines_of(sim[name].disk.root / "shard-0")


@pytest.mark.slow
@on_both_engines
def test_one_replica_refills_a_majority(engine):
    with cluster(engine) as sim:
        store(sim, KEYS)
        break_metadata(sim, "ab")
        sim.start("ab")
        assert_all_values(sim)


@pytest.mark.slow
@finds("empty_replica_drops_log", "empty_leader_keeps_leading")
def test_an_empty_replica_passes_its_log_to_the_one_that_has_the_data():
    with cluster() as sim:
        store(sim, KEYS)
        sim.kill("c")
        assert sim.call("a", "SET recent value") == b"OK"
        break_metadata(sim, "ab")
        sim.start("abc")
        assert_all_values(sim)
        assert sim.call("c", "GET recent") == b"value"


def test_replicas_that_have_their_whole_log_refill_themselves():
    with Sim(engine="bitcask") as sim:
        assert sim.call("a", "SET key value") == b"OK"
        sim.wait_caught_up()
        break_metadata(sim, "abc")
        sim.start("abc")
        wait_intact(sim)
        assert sim.call("a", "GET key") == b"value"
        assert not sim.events("snapshot_installed")


@pytest.mark.slow
@finds("empty_replica_hides_condition")
def test_an_empty_replica_is_shown_as_a_learner_and_is_not_quarantined_again():
    with cluster() as sim:
        store(sim, KEYS)
        snapshots = sim.hold(SNAPSHOT_BEGIN)
        break_metadata(sim, "c")
        for _ in range(2):
            sim.start("c")
            sim.run(2)
            assert "role=learner" in sim.info("c", "raft")["shard0"]
            assert sim.replica("a").group.learners == {"c"}
            assert sim.call("c", ["GET", KEYS[0]]) == value_of(KEYS[0])
            sim.kill("c")
        snapshots.discard()
        sim.start("c")
        assert_all_values(sim)
        assert len(quarantines(sim, "c")) == 1


@pytest.mark.slow
@finds("empty_replica_rebuilds")
def test_a_shard_without_any_data_stops_and_names_the_remedy():
    with cluster() as sim:
        store(sim, KEYS)
        break_metadata(sim, "abc")
        sim.start("abc")
        sim.run_until("repair_impossible")
        assert "the command was not applied" in str(sim.call("a", ["GET", KEYS[0]]))
        assert sim.events("snapshot_sending") + sim.events("replica_rebuilding") == []
        assert all(has_intact_copy(sim, name, KEYS[0]) for name in "abc")
        term = sim.replica("a").group.term
        sim.run(10)
        assert sim.replica("a").group.term == term


@pytest.mark.slow
@on_both_engines
def test_two_corrupt_replicas_repair_each_other_and_then_refill_the_third(engine):
    with cluster(engine) as sim:
        store(sim, KEYS)
        corrupt_value(sim, "a", KEYS[0])
        corrupt_value(sim, "b", KEYS[1])
        break_metadata(sim, "c")
        sim.start("c")
        sim.run_until("replica_repaired", on="c", seconds=120)
        assert_all_values(sim)


@pytest.mark.slow
def test_a_node_without_space_for_an_empty_replica_is_refilled_once_there_is_some():
    with cluster() as sim:
        store(sim, KEYS)
        break_metadata(sim, "c")
        Capacity(sim["c"].disk, 0, is_contended=True)
        sim.start("c")
        sim.restart("c")
        assert (sim.replica("c").group.is_halted, len(quarantines(sim, "c"))) == (True, 1)
        remove_limit(sim["c"].disk)
        sim.run_until("replica_repaired", on="c")
        assert_all_values(sim)


@pytest.mark.slow
@pytest.mark.parametrize("is_trimmed", [True, False])
def test_a_replica_without_space_to_open_its_files_does_not_forget_the_password(is_trimmed, monkeypatch):
    with Sim() as sim:
        assert sim.call("a", "ACL SETUSER default resetpass >secret") == b"OK"
        sim.run(3)
        if is_trimmed:
            trim_logs(sim, force=True)
        sim.kill("abc")
        refuse_opening(sim["c"].disk, monkeypatch)
        sim.start("c")
        sim.run(5)
        assert sim.send("c", "CONFIG SET timeout 5").outcome() in ("NOAUTH", "LOADING")


@pytest.mark.slow
@pytest.mark.parametrize("is_trimmed", [True, False])
def test_an_empty_replica_does_not_forget_the_password(is_trimmed):
    with Sim(engine="bitcask") as sim:
        assert sim.call("a", "ACL SETUSER default resetpass >secret") == b"OK"
        sim.run(30)
        if is_trimmed:
            trim_logs(sim, force=True)
            sim.run(2)
        sim.kill("c")
        break_metadata(sim, "ab")
        sim.start("ab" if is_trimmed else "a")  # only the former has a leader
        sim.run(15)
        wire = sim.connect(sim.running[0])
        assert isinstance(wire("PING"), Exception)
        sim.rejoin("c" if is_trimmed else "bc")
        wait_intact(sim)
        assert "NOAUTH" in str(wire("SET key value"))


@pytest.mark.slow
def test_the_empty_replica_whose_log_continues_the_data_leads():
    with Sim(engine="bitcask") as sim:
        assert sim.call("a", "SET first 1") == b"OK"
        sim.run(30)
        trim_logs(sim, force=True)
        sim.kill("c")
        assert sim.call("a", "SET recent value") == b"OK"
        sim.run(30)
        trim_logs(sim, "a", force=True)
        sim.run(2)
        break_metadata(sim, "ab")
        sim.start("abc")
        wait_intact(sim)
        assert sim.call("c", "GET recent") == b"value"


@pytest.mark.slow
def test_a_repair_is_not_called_impossible_while_a_voter_is_down():
    with cluster() as sim:
        store(sim, KEYS)
        sim.kill("c")
        break_metadata(sim, "ab")
        sim.start("ab")
        sim.run(10)
        sim.start("c")
        assert_all_values(sim)
        assert not sim.events("repair_impossible")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["truncated", "deleted"])
def test_data_that_is_lost_while_the_disk_is_full_is_refilled(fault):
    with cluster() as sim:
        store(sim, KEYS)
        Capacity(sim["c"].disk, 0, is_contended=True, is_quota=True)
        assert sim.call("a", ["SET", "large", bytes(10000)]) == b"OK"
        sim.run_until(lambda: sim.replica("c").space.has_engine_failed)
        for file in sim["c"].disk.root.glob("shard-0/0*"):
            sim["c"].disk.unlink(file) if fault == "deleted" else os.truncate(file, 10)
        remove_limit(sim["c"].disk)
        sim.run_until("replica_repaired", on="c")
        sim.transfer(0, "c")
        assert_all_values(sim)
