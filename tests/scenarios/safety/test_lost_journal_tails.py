"""Damage to the end of a journal is never taken for a torn write."""

import itertools

import pytest

from respkv.cli import check, recover
from respkv.cluster import map_store
from respkv.constants.tunables import Tunables
from respkv.raft import identity, receipt
from respkv.raft.segment import JournalCorrupt, intact_frames, list_segments
from respkv.shard.replica.errors import StartError
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.storage import edited, forget_history
from tests.support.damage import BLOCK_BYTES, Damage, read_errors

UNSYNCED_DATA = Tunables(data_sync_every_s=1e6)  # so that a power failure leaves the writes only in the journals
OPTIONS = {"tunables": UNSYNCED_DATA, "journal_segment_bytes": 1 << 20}
LAST = b"<the last write>"


@pytest.fixture(autouse=True)
def _unreadable_blocks():
    with read_errors():
        yield


def write_last(sim):
    """Writes `first`, and then `last` in a later block of the journal."""
    for key, value in (("first", b"1"), ("filler", b"x" * BLOCK_BYTES), ("last", LAST)):
        sim.run(0.1)
        assert sim.call("a", ["SET", key, value]) == b"OK"


def damage_last(sim, name, kind):
    (frame,) = (each for each in intact_frames(sim[name].disk.root / "journal") if LAST in each.body)
    sim[name].disk.damage(frame.file, kind, frame.offset)
    return frame.file


def assert_refused(sim, file):
    assert check.run(sim["a"].disk.root) == 1
    refusal = ""
    try:
        sim.start("a")
    except (JournalCorrupt, StartError) as error:
        refusal = str(error)
    assert str(file) in refusal
    sim.kill("a")


def lose_the_tail_of_one_of_two_copies(kind, engine):
    with Sim(engine=engine, **OPTIONS) as sim:
        sim.kill("c")
        write_last(sim)
        sim.run(1.5)
        for name in "ba":
            sim[name].kill(power=True, keeps_some=False)
        damage_last(sim, "b", kind)
        sim.start("bc")
        sim.run(5)
        assert sim.leaders == "-"
        sim.start("a")
        assert sim.call(sim.leader(), "GET last") == LAST
        sim.run_until(lambda: sim.replica("b").group.votes)
        sim.assert_replicas_equal()


@finds("receipt_not_updated", "receipt_not_synced")
def test_a_node_with_a_zeroed_tail_elects_no_leader_that_lacks_its_writes():
    lose_the_tail_of_one_of_two_copies(Damage.ZEROED, "bitcask")


@pytest.mark.campaign
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
@pytest.mark.parametrize("kind", Damage)
def test_the_same_holds_for_any_damage(kind, engine):
    lose_the_tail_of_one_of_two_copies(kind, engine)


@pytest.mark.slow
@pytest.mark.parametrize("kind", Damage)
def test_a_single_node_refuses_to_start_until_it_is_recovered(kind, monkeypatch):
    monkeypatch.setattr(recover.log, "setup", lambda _level: None)  # the simulation captures the log
    with Sim(nodes=1, **OPTIONS) as sim:
        write_last(sim)
        sim["a"].journal.receipt.sync()
        sim["a"].kill(power=True, keeps_some=False)
        assert_refused(sim, damage_last(sim, "a", kind))
        forget_history(sim)
        with edited(sim, "a") as root:
            flags = recover.Flags(
                save_summary=None, summaries=(), recreate_lost_shards=kind is Damage.DELETED, yes=True
            )
            assert recover.run([root], flags) == 0
            assert check.run(root) == 0
        sim.start("a")
        assert sim.call(sim.leader(), "MGET first last") == [None if kind is Damage.DELETED else b"1", None]


@finds("segment_files_not_checked", "hidden_frames_ignored")
def test_a_short_segment_is_corrupt_even_if_the_receipt_lags():
    with Sim(nodes=1, **OPTIONS) as sim:
        sim["a"].journal.receipt.sync = lambda: None
        write_last(sim)
        sim["a"].kill(power=True, keeps_some=False)
        assert_refused(sim, damage_last(sim, "a", Damage.TRUNCATED))


@finds("receipt_not_committed")
def test_a_power_failure_after_a_segment_was_freed_is_not_corruption():
    with Sim(nodes=1, journal_segment_bytes=4096, journal_keep_bytes=0) as sim:
        journal = sim["a"].journal
        journal.receipt.sync, oldest = lambda: None, journal.segments[0].path
        write_last(sim)
        sim.run_until(lambda: not oldest.exists())
        sim["a"].disk.sync_dir(journal.directory)
        sim["a"].kill(power=True, keeps_some=False)
        assert check.run(sim["a"].disk.root) == 0


def test_a_running_node_replaces_a_lost_receipt_and_a_short_segment():
    with Sim(nodes=1, verify_interval_s=1, **OPTIONS) as sim:
        disk, directory = sim["a"].disk, sim["a"].journal.directory
        disk.damage(directory / receipt.NAME, Damage.DELETED)
        sim.run_until(lambda: receipt.read_receipt(directory).salt)
        disk.damage(list_segments(directory)[-1][1], Damage.TRUNCATED, 1 << 19)
        sim.run_until("journal_rewritten")


@pytest.mark.slow
def test_power_failures_during_the_repair_keep_the_cluster_map():
    with Sim(**OPTIONS) as sim:
        sim.operate("ADD-SHARD 1")
        write_last(sim)
        sim.wait_caught_up()
        sim.run(1.5)  # the guarantee begins when the write and the receipt are synced
        node, incarnation = sim["c"], identity.read(sim["c"].journal.directory).incarnation
        sim.kill("c")
        damage_last(sim, "c", Damage.TRUNCATED)
        for calls in itertools.takewhile(lambda _: not node.up, itertools.count(1)):
            node.dies_by_power, node.disk.dies_in = True, calls
            node.start()
            assert map_store.read(node.disk.root) is not None
        node.disk.dies_in = 0
        assert identity.read(node.journal.directory).incarnation != incarnation
        sim.run_until(lambda: all(map(sim.world.is_at_target, sim.world.shards)))
        sim.assert_replicas_equal()
