"""Files without a replacement are given up only after a comparison has verified the other replicas."""

from __future__ import annotations

import pytest

from respkv.control.verification.messages import CHECKSUM_REQUEST, CHECKSUM_RESPONSE, START
from respkv.shard.replica.discard import Need
from respkv.shard.replica.quarantine import quarantines_of
from tests.sim.cluster import Sim
from tests.sim.faults.capacity import Capacity, refuse_opening
from tests.sim.faults.corruption import break_metadata, corrupt_value, has_intact_copy, store, wait_intact
from tests.sim.mutations import finds
from tests.sim.storage import SMALL_FILES, edited
from tests.support.alterations import alter, replacing

KEYS = [f"key:{number}" for number in range(100)]


def cluster():
    return Sim(read_cache_bytes=0, engine="bitcask", disk_headroom_bytes=1 << 16, **SMALL_FILES)


def fall_behind(sim):
    """Leaves c behind the start of the others' logs, with room for a snapshot only in place of its files."""
    store(sim, KEYS)
    sim.kill("c")
    store(sim, KEYS[:1])
    Capacity(sim["c"].disk, 150_000)
    sim.start("c")


def require_space(sim, names):
    for name in names:
        repair = sim.replica(name).repair
        repair._refused_index = 1 << 40
        repair.discard.require(Need.DELETE_ALL)


def make_differ(sim, name):
    """Changes a value on one node, and gives it a valid checksum."""
    assert sim.call("a", "SET plain value") == b"OK"
    store(sim, KEYS[:10])
    with edited(sim, name) as root:
        alter(root, lambda _engine: b"plain", replacing(b"value", b"wrong"))
    sim.rejoin(name)


def quarantines(sim, name):
    return quarantines_of(sim[name].disk.root / "shard-0")


@pytest.mark.slow
@finds("never_discards")
def test_a_follower_makes_room_for_a_snapshot_in_place_of_its_files():
    with cluster() as sim:
        fall_behind(sim)
        sim.run_until("snapshot_installed", on="c")
        wait_intact(sim)
        assert (len(sim.events("replica_files_removed", on="c")), quarantines(sim, "c")) == (1, [])
        assert not sim.events("damaged_files_kept") + sim.events("damaged_files_removed")


@pytest.mark.slow
@finds("discards_unverified")
def test_a_follower_without_room_keeps_the_last_intact_copy_of_a_record():
    with cluster() as sim:
        fall_behind(sim)
        requests = sim.hold(CHECKSUM_REQUEST)
        sim.run_until("snapshot_refused", on="c")
        corrupt_value(sim, "ab", KEYS[-1])
        requests.release()
        sim.run(10)
        assert has_intact_copy(sim, "c", KEYS[-1])
        assert sim.events("discard_postponed", on="c")


@pytest.mark.slow
@finds("discarding_replica_is_compared")
def test_two_followers_do_not_rely_on_each_other():
    with cluster() as sim:
        store(sim, KEYS[:10])
        require_space(sim, "bc")
        sim.run(10)
        assert not sim.events("replica_files_removed")


@finds("discards_after_old_comparison")
def test_a_comparison_that_began_before_the_need_permits_nothing():
    with cluster() as sim:
        store(sim, KEYS[:10])
        responses = sim.hold(CHECKSUM_RESPONSE)
        sim.replica("c").repair.discard.has_old_quarantines = True
        sim.run(1)
        corrupt_value(sim, "ab", KEYS[5])
        require_space(sim, "c")
        responses.release()
        sim.run(1)
        assert has_intact_copy(sim, "c", KEYS[5])


@pytest.mark.slow
@finds("quarantine_deletes_older", "quarantine_deleted_unverified")
def test_older_quarantines_stay_until_all_voters_have_been_verified():
    with cluster() as sim:
        store(sim, KEYS[:10])
        break_metadata(sim, "c")
        sim.start("c")
        sim.run_until("replica_repaired", on="c")
        starts = sim.hold(START)
        break_metadata(sim, "c")
        sim.start("c")
        sim.run_until("replica_repaired", on="c")
        sim.run(1)
        sim.kill("b")
        starts.release()
        sim.run(15)
        kept = quarantines(sim, "c")
        assert len(kept) == 2
        sim.rejoin("b")
        sim.run_until(lambda: quarantines(sim, "c") == kept[1:], "the older one is deleted", 120)


@pytest.mark.slow
@finds("discards_despite_mismatch")
def test_a_follower_keeps_its_files_while_the_other_replicas_differ():
    with cluster() as sim:
        make_differ(sim, "b")
        require_space(sim, "c")
        sim.run(10)
        assert not sim.events("replica_files_removed")
        assert sim.events("discard_postponed", on="c", verified=["a", "b"])


@pytest.mark.slow
@finds("quarantine_deleted_despite_mismatch")
def test_older_quarantines_stay_while_the_replicas_differ():
    with cluster() as sim:
        make_differ(sim, "b")
        for _ in range(2):
            break_metadata(sim, "c")
            sim.start("c")
            sim.run_until("replica_repaired", on="c")
        sim.run(15)
        assert len(quarantines(sim, "c")) == 2


@pytest.mark.slow
def test_files_that_cannot_be_opened_for_lack_of_space_make_room_for_a_snapshot(monkeypatch):
    with cluster() as sim:
        refuse_opening(sim["c"].disk, monkeypatch)
        fall_behind(sim)
        sim.run_until("replica_files_removed", on="c")
        sim.run_until("snapshot_installed", on="c")
